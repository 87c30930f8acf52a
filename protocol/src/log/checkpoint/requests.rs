//! The stable encoding of request pages in checkpoints. See
//! [`checkpoint_encoding`](super::checkpoint_encoding).

use bytes::{Buf, BufMut, Bytes};

use super::checkpoint_encoding::{CheckpointError, decode, delta_decode, delta_encode, encode};
use super::enum_encoding::{refusal_number, refusal_of};
use super::{REQUESTS_PER_PAGE, RememberedRequest, RequestDigest, RequestKind, Time};

/// The encoded size of a `RequestDigest`, in bytes.
const REQUEST_DIGEST_BYTES: usize = 32;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredRequests {
    /// The id and fingerprint of each request, 16 bytes each, big-endian.
    #[prost(bytes = "bytes", tag = "1")]
    pub digests: Bytes,
    #[prost(uint64, repeated, tag = "2")]
    pub times: Vec<u64>,
    /// Delta-encoded. Empty in a page of plain requests.
    #[prost(uint64, repeated, tag = "3")]
    pub first_sent_at: Vec<u64>,
    /// The refusal of each request, or 0 if it was executed. Empty if all were executed.
    #[prost(uint32, repeated, tag = "4")]
    pub refusals: Vec<u32>,
}

/// Encodes a page of requests.
pub fn encode_requests(requests: &[RememberedRequest]) -> Bytes {
    let mut digests = Vec::with_capacity(requests.len() * REQUEST_DIGEST_BYTES);
    for RememberedRequest { digest, .. } in requests {
        digests.put_u128(digest.id);
        digests.put_u128(digest.fingerprint);
    }
    let has_refusals = requests.iter().any(|request| request.refusal.is_some());
    let refusals = requests.iter().map(|request| request.refusal.map_or(0, refusal_number));
    encode(&StoredRequests {
        digests: digests.into(),
        times: delta_encode(requests.iter().map(|request| request.time.0)),
        first_sent_at: delta_encode(requests.iter().filter_map(|request| request.first_sent_at)),
        refusals: refusals.filter(|_| has_refusals).collect(),
    })
}

/// Decodes a page of requests.
///
/// # Errors
/// Fails if the bytes are not a valid page of this `kind`.
pub fn decode_requests(kind: RequestKind, stored: Bytes) -> Result<Vec<RememberedRequest>, CheckpointError> {
    let StoredRequests { mut digests, times, first_sent_at, refusals } = decode(stored)?;
    let expected_len = if kind == RequestKind::Repeatable { times.len() } else { 0 };
    if digests.len() != times.len() * REQUEST_DIGEST_BYTES
        || times.len() as u64 > REQUESTS_PER_PAGE
        || first_sent_at.len() != expected_len
        || (!refusals.is_empty() && refusals.len() != times.len())
    {
        return Err(CheckpointError::Invalid("list of requests"));
    }
    let first_sent_times = delta_decode(&first_sent_at).map(Some).chain(std::iter::repeat(None));
    let refusals = refusals.into_iter().chain(std::iter::repeat(0));
    let requests =
        delta_decode(&times).zip(first_sent_times).zip(refusals).map(|((time, first_sent_at), refusal)| {
            let digest = RequestDigest { id: digests.get_u128(), fingerprint: digests.get_u128() };
            let refusal = match refusal {
                0 => None,
                number => Some(refusal_of(number).ok_or(CheckpointError::Invalid("refusal"))?),
            };
            Ok(RememberedRequest { digest, time: Time(time), first_sent_at, refusal })
        });
    requests.collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::log::Refusal;

    fn request(is_repeatable: bool) -> impl Strategy<Value = RememberedRequest> {
        let refusals = vec![
            Refusal::UnknownConnection,
            Refusal::UnknownUser,
            Refusal::TooManyRules,
            Refusal::TooManyGroups,
        ];
        let refusal = proptest::option::of(select(refusals));
        let parts = (any::<u128>(), any::<u128>(), any::<u64>(), any::<u64>(), refusal);
        parts.prop_map(move |(id, fingerprint, time, first_sent_at, refusal)| RememberedRequest {
            digest: RequestDigest { id, fingerprint },
            time: Time(time),
            first_sent_at: is_repeatable.then_some(first_sent_at),
            refusal: refusal.filter(|_| is_repeatable),
        })
    }

    proptest! {
        #[test]
        fn pages_round_trip(plain in vec(request(false), 0..5), repeatable in vec(request(true), 0..5)) {
            for (kind, page) in [(RequestKind::Plain, plain), (RequestKind::Repeatable, repeatable)] {
                prop_assert_eq!(decode_requests(kind, encode_requests(&page)), Ok(page));
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in vec(any::<u8>(), 0..200)) {
            let stored = Bytes::from([&[1][..], &bytes].concat());
            for kind in [RequestKind::Plain, RequestKind::Repeatable] {
                if let Ok(page) = decode_requests(kind, stored.clone()) {
                    prop_assert_eq!(decode_requests(kind, encode_requests(&page)), Ok(page));
                }
            }
        }
    }

    #[test]
    fn page_encoding_is_stable() {
        let request = |id, time, first_sent_at, refusal| RememberedRequest {
            digest: RequestDigest { id, fingerprint: 2 },
            time: Time(time),
            first_sent_at,
            refusal,
        };
        let digest = |id: u128| [id.to_be_bytes(), 2u128.to_be_bytes()].concat();
        let plain = [&[1, 0x0a, 64][..], &digest(1), &digest(1 << 120), &[0x12, 3, 0xac, 0x02, 1]];
        let page = [request(1, 300, None, None), request(1 << 120, 301, None, None)];
        assert_eq!(encode_requests(&page), plain.concat());
        let difference = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        let repeatable = [
            &[1, 0x0a, 64][..],
            &digest(1),
            &digest(3),
            &[0x12, 3, 0xac, 0x02, 1],
            &[0x1a, 12, 0x84, 0x07],
            &difference,
            &[0x22, 2, 0, 3],
        ];
        let page =
            [request(1, 300, Some(900), None), request(3, 301, Some(899), Some(Refusal::TooManyRules))];
        assert_eq!(encode_requests(&page), repeatable.concat());
    }

    #[test]
    fn an_inconsistent_page_is_rejected() {
        let digests = || Bytes::from(vec![0; REQUEST_DIGEST_BYTES]);
        let valid =
            StoredRequests { digests: digests(), times: vec![1], first_sent_at: vec![1], refusals: vec![] };
        let read = |page: &StoredRequests| decode_requests(RequestKind::Repeatable, encode(page));
        assert!(read(&valid).is_ok());
        assert!(decode_requests(RequestKind::Plain, encode(&valid)).is_err());
        for (broken, field) in [
            (StoredRequests { digests: Bytes::new(), ..valid.clone() }, "list of requests"),
            (StoredRequests { digests: digests().slice(1..), ..valid.clone() }, "list of requests"),
            (StoredRequests { first_sent_at: vec![], ..valid.clone() }, "list of requests"),
            (StoredRequests { refusals: vec![0, 0], ..valid.clone() }, "list of requests"),
            (StoredRequests { refusals: vec![9], ..valid.clone() }, "refusal"),
        ] {
            assert_eq!(read(&broken), Err(CheckpointError::Invalid(field)));
        }
        let count = REQUESTS_PER_PAGE as usize + 1;
        let digests = vec![0; count * REQUEST_DIGEST_BYTES].into();
        let long = StoredRequests {
            digests,
            times: vec![0; count],
            first_sent_at: vec![0; count],
            refusals: vec![],
        };
        assert_eq!(read(&long), Err(CheckpointError::Invalid("list of requests")));
    }
}
