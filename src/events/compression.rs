//! Decompresses the responses of event handlers. The gateway does not ask for compression, but some handlers
//! always use it.

use std::io::Read as _;

use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use flate2::read::MultiGzDecoder;

use super::exchange::{ExchangeError, HttpResponse};
use super::memory::{RESPONSE_BYTES_MAX, ResponseReservation};

/// The number of bytes decompressed between checks of the size limit and the memory budget.
const CHUNK_BYTES: u64 = 64 * 1024;

/// Returns the response with its body decompressed. Fails on an unknown encoding, so that encoded bytes are
/// never delivered as a message. Also fails if the body is corrupt, or expands beyond the size limit or the
/// memory budget.
pub(super) async fn decompress(mut response: HttpResponse) -> Result<HttpResponse, ExchangeError> {
    if response.body.is_empty() || !is_gzipped(&response.headers)? {
        return Ok(response);
    }
    // The output can reach 16 MiB, so keep this work off the threads that serve sockets.
    let task = tokio::task::spawn_blocking(move || {
        response.body = gunzip(&response.body, &mut response.reservation)?;
        Ok(response)
    });
    task.await.unwrap_or(Err(ExchangeError::BadEncoding))
}

/// Returns true if the body is gzipped, and false if it is not encoded. Fails for any other encoding.
fn is_gzipped(headers: &HeaderMap) -> Result<bool, ExchangeError> {
    let lines = headers
        .get_all(CONTENT_ENCODING)
        .iter()
        .map(HeaderValue::as_bytes);
    let names = lines
        .flat_map(|line| line.split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii);
    let mut names =
        names.filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case(b"identity"));
    match (names.next(), names.next()) {
        (None, _) => Ok(false),
        (Some(name), None) if matches!(&name.to_ascii_lowercase()[..], b"gzip" | b"x-gzip") => {
            Ok(true)
        }
        _ => Err(ExchangeError::UnknownEncoding),
    }
}

/// Decompresses `body` in chunks, and grows `reservation` to cover the output. Fails as soon as the output
/// exceeds the size limit or the memory budget, because a small body can expand to a huge one.
fn gunzip(body: &[u8], reservation: &mut ResponseReservation) -> Result<Bytes, ExchangeError> {
    let mut output = Vec::new();
    let mut reader = MultiGzDecoder::new(body);
    loop {
        let previous_len = output.len();
        let chunk = (&mut reader).take(CHUNK_BYTES).read_to_end(&mut output);
        chunk.map_err(|_| ExchangeError::BadEncoding)?;
        if output.len() > RESPONSE_BYTES_MAX {
            return Err(ExchangeError::TooLarge);
        }
        if output.len() == previous_len {
            return Ok(output.into());
        }
        // The compressed body is still in memory too.
        reservation.grow_to(body.len() + output.len())?;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use axum::http::StatusCode;
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::super::memory::test_reservation;
    use super::*;

    fn gzip(body: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(body).unwrap();
        encoder.finish().unwrap()
    }

    async fn read(encodings: &[&'static str], body: &[u8]) -> Result<Bytes, String> {
        let mut headers = HeaderMap::new();
        for encoding in encodings {
            headers.append(CONTENT_ENCODING, HeaderValue::from_static(encoding));
        }
        let response = HttpResponse {
            status: StatusCode::OK,
            headers,
            body: Bytes::copy_from_slice(body),
            reservation: test_reservation(),
        };
        decompress(response)
            .await
            .map(|response| response.body)
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_gzipped_response_is_decompressed() {
        let body = gzip(b"{\"n\": 1}");
        for encodings in [
            &["gzip"][..],
            &["GZIP"],
            &["x-gzip"],
            &["identity, gzip"],
            &["", "gzip"],
        ] {
            assert_eq!(
                read(encodings, &body).await,
                Ok(Bytes::from_static(b"{\"n\": 1}")),
                "{encodings:?}"
            );
        }
        let concatenated = [gzip(b"one "), gzip(b"two")].concat();
        assert_eq!(
            read(&["gzip"], &concatenated).await,
            Ok(Bytes::from_static(b"one two"))
        );
        for unencoded in [&[][..], &["identity"], &[""]] {
            assert_eq!(
                read(unencoded, &body).await,
                Ok(Bytes::from(body.clone())),
                "{unencoded:?}"
            );
        }
        assert_eq!(
            read(&["br"], b"").await,
            Ok(Bytes::new()),
            "nothing is nothing in any encoding"
        );
    }

    #[tokio::test]
    async fn an_unknown_encoding_or_corrupt_body_is_an_error() {
        let body = gzip(b"hello");
        for unsupported in [
            &["br"][..],
            &["deflate"],
            &["gzip, gzip"],
            &["gzip", "br"],
            &["zstd"],
        ] {
            let error = read(unsupported, &body).await.unwrap_err();
            assert!(error.contains("content encoding"), "{error}");
        }
        for broken in [
            &b"hello"[..],
            &body[..body.len() - 1],
            &[&body[..], b"x"].concat(),
        ] {
            let error = read(&["gzip"], broken).await.unwrap_err();
            assert!(
                error.contains("does not match its content encoding"),
                "{broken:?}: {error}"
            );
        }
    }

    #[tokio::test]
    async fn the_size_limit_applies_to_the_decompressed_body() {
        let largest = vec![0; RESPONSE_BYTES_MAX];
        let body = gzip(&largest);
        assert!(body.len() < RESPONSE_BYTES_MAX / 50);
        assert_eq!(
            read(&["gzip"], &body).await.map(|body| body.len()),
            Ok(RESPONSE_BYTES_MAX)
        );
        let error = read(&["gzip"], &gzip(&[&largest[..], b"\0"].concat()))
            .await
            .unwrap_err();
        assert!(error.contains("larger than"), "{error}");
    }
}
