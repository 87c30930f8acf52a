//! The checkpoint parts that hold pages of remembered application requests, which are used to detect retries.
//! A *page* is a run of consecutive requests that is stored as one part.

use bytes::{Buf, BufMut, Bytes};

use super::{CheckpointError, decode_part, encode_part};
use crate::log::records::fields::{StoredEnum, delta_decode, delta_encode};
use crate::log::{Offset, Refusal, RequestDigest, Time, generated as stored};

/// A remembered request: one that was executed, or a repeatable one that was refused. Message ids are
/// remembered in the same form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RememberedRequest {
    /// The hashes that identify the request.
    pub digest: RequestDigest,
    /// The fold's time when the request's record was applied, minus the sum of the hub's downtimes until
    /// then. Downtime thus does not count towards the request's age.
    pub time: Time,
    /// The time at which the application first sent a repeatable request, in Unix seconds. `None` for a
    /// *plain* request, one that is not repeatable. See
    /// [`first_sent_at`](crate::log::IdempotencyKey::first_sent_at).
    pub first_sent_at: Option<u64>,
    /// The reason for the refusal, or `None` if the request was executed.
    pub refusal: Option<Refusal>,
    /// The offset of the request's record, or 0 if it was applied below feature level 3.
    pub offset: Offset,
}

/// The number of requests in a full checkpoint page. Part of the checkpoint format. This crate's tests use
/// small pages, so that pages fill up and are deleted.
pub const REQUESTS_PER_PAGE: u64 = if cfg!(test) { 4 } else { 1024 };

/// The range of remembered requests of one kind. The requests of each kind are numbered consecutively, in log
/// order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestRange {
    /// The number of the oldest request.
    pub first: u64,
    /// The number that the next request will get.
    pub next: u64,
}

impl RequestRange {
    /// Returns the numbers of the pages that contain these requests.
    pub fn pages(self) -> std::ops::Range<u64> {
        self.first / REQUESTS_PER_PAGE..self.next.div_ceil(REQUESTS_PER_PAGE)
    }
}

/// The kind of a remembered request. Each kind has its own limits on how many requests are remembered, and
/// for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    /// A request that is not repeatable.
    Plain,
    /// A request that carries the time at which it was first sent. The application thereby asks that every
    /// retry get the same response.
    Repeatable,
    /// A publish, from a client or the application, whose message has an id.
    MessageId,
}

impl RequestKind {
    /// All kinds, in the order of their discriminants.
    pub const ALL: [Self; 3] = [Self::Plain, Self::Repeatable, Self::MessageId];

    /// Returns the kind's name in checkpoint keys.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Repeatable => "repeatable",
            Self::MessageId => "message-id",
        }
    }
}

/// Identifies a page of requests in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestPage {
    /// The kind of the requests in the page.
    pub kind: RequestKind,
    /// The page number: a request's number divided by [`REQUESTS_PER_PAGE`].
    pub number: u64,
}

/// The ranges of the application requests and message ids that a hub remembers. The requests themselves are
/// stored in pages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestsCheckpoint {
    /// The range of plain requests.
    pub plain: RequestRange,
    /// The range of repeatable requests.
    pub repeatable: RequestRange,
    /// The range of message ids.
    pub message_ids: RequestRange,
    /// The latest [`first_sent_at`](crate::log::IdempotencyKey::first_sent_at) of any repeatable request that
    /// the hub has forgotten. If a request that the hub does not remember was first sent no later than this,
    /// the hub can't tell whether it has been executed already.
    pub evicted_first_sent_at: Option<u64>,
    /// The sum of the hub's downtimes, in milliseconds. Downtime does not count towards the age of remembered
    /// requests and message ids. So each is stored with the fold's time minus the value that this sum had
    /// then.
    pub downtime_ms: u64,
}

/// The encoded size of a `RequestDigest`, in bytes.
const REQUEST_DIGEST_BYTES: usize = 32;

/// Encodes a page of requests.
pub fn encode_requests(requests: &[RememberedRequest]) -> Bytes {
    let mut digests = Vec::with_capacity(requests.len() * REQUEST_DIGEST_BYTES);
    for RememberedRequest { digest, .. } in requests {
        digests.put_u128(digest.id);
        digests.put_u128(digest.fingerprint);
    }
    let has_refusals = requests.iter().any(|request| request.refusal.is_some());
    let has_offsets = requests.iter().any(|request| request.offset.0 > 0);
    let refusals = requests
        .iter()
        .map(|request| request.refusal.map_or(0, Refusal::to_stored));
    encode_part(
        1,
        &stored::RequestsPart {
            digests: digests.into(),
            times: delta_encode(requests.iter().map(|request| request.time.0)),
            first_sent_at: delta_encode(
                requests.iter().filter_map(|request| request.first_sent_at),
            ),
            refusals: refusals.filter(|_| has_refusals).collect(),
            offsets: delta_encode(
                requests
                    .iter()
                    .map(|request| request.offset.0)
                    .filter(|_| has_offsets),
            ),
        },
    )
}

/// Decodes a page of requests.
///
/// # Errors
/// Fails if the bytes are not a valid page of this `kind`.
pub fn decode_requests(
    kind: RequestKind,
    bytes: Bytes,
) -> Result<Vec<RememberedRequest>, CheckpointError> {
    let stored::RequestsPart {
        mut digests,
        times,
        first_sent_at,
        refusals,
        offsets,
    } = decode_part(bytes)?;
    let first_sent_len = if kind == RequestKind::Repeatable {
        times.len()
    } else {
        0
    };
    if digests.len() != times.len() * REQUEST_DIGEST_BYTES
        || times.len() as u64 > REQUESTS_PER_PAGE
        || first_sent_at.len() != first_sent_len
        || [refusals.len(), offsets.len()]
            .iter()
            .any(|len| ![0, times.len()].contains(len))
    {
        return Err(CheckpointError::Invalid("list of requests"));
    }
    let first_sent_times = delta_decode(&first_sent_at)
        .map(Some)
        .chain(std::iter::repeat(None));
    let refusals = refusals.into_iter().chain(std::iter::repeat(0));
    let mut offsets = delta_decode(&offsets).map(Offset);
    let requests = delta_decode(&times)
        .zip(first_sent_times)
        .zip(refusals)
        .map(|((time, first_sent_at), refusal)| {
            let digest = RequestDigest {
                id: digests.get_u128(),
                fingerprint: digests.get_u128(),
            };
            let refusal = Refusal::from_stored_optional(refusal)?;
            let offset = offsets.next().unwrap_or_default();
            Ok(RememberedRequest {
                digest,
                time: Time(time),
                first_sent_at,
                refusal,
                offset,
            })
        });
    requests.collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn request(is_repeatable: bool) -> impl Strategy<Value = RememberedRequest> {
        let refusals = vec![
            Refusal::UnknownConnection,
            Refusal::UnknownUser,
            Refusal::TooManyPermissionEntries,
            Refusal::TooManyGroups,
        ];
        let refusal = proptest::option::of(select(refusals));
        let parts = (
            any::<u128>(),
            any::<u128>(),
            any::<u64>(),
            any::<u64>(),
            refusal,
        );
        parts.prop_map(
            move |(id, fingerprint, time, first_sent_at, refusal)| RememberedRequest {
                digest: RequestDigest { id, fingerprint },
                time: Time(time),
                first_sent_at: is_repeatable.then_some(first_sent_at),
                refusal: refusal.filter(|_| is_repeatable),
                offset: Default::default(),
            },
        )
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
            offset: Default::default(),
        };
        let digest = |id: u128| [id.to_be_bytes(), 2u128.to_be_bytes()].concat();
        let plain = [
            &[1, 0x0a, 64][..],
            &digest(1),
            &digest(1 << 120),
            &[0x12, 3, 0xac, 0x02, 1],
        ];
        let page = [
            request(1, 300, None, None),
            request(1 << 120, 301, None, None),
        ];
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
        let page = [
            request(1, 300, Some(900), None),
            request(3, 301, Some(899), Some(Refusal::TooManyPermissionEntries)),
        ];
        assert_eq!(encode_requests(&page), repeatable.concat());
    }

    #[test]
    fn an_inconsistent_page_is_rejected() {
        let digests = || Bytes::from(vec![0; REQUEST_DIGEST_BYTES]);
        let valid = stored::RequestsPart {
            digests: digests(),
            times: vec![1],
            first_sent_at: vec![1],
            refusals: vec![],
            offsets: Default::default(),
        };
        let read = |page: &stored::RequestsPart| {
            decode_requests(RequestKind::Repeatable, encode_part(1, page))
        };
        assert!(read(&valid).is_ok());
        assert!(decode_requests(RequestKind::Plain, encode_part(1, &valid)).is_err());
        for (broken, field) in [
            (
                stored::RequestsPart {
                    digests: Bytes::new(),
                    ..valid.clone()
                },
                "list of requests",
            ),
            (
                stored::RequestsPart {
                    digests: digests().slice(1..),
                    ..valid.clone()
                },
                "list of requests",
            ),
            (
                stored::RequestsPart {
                    first_sent_at: vec![],
                    ..valid.clone()
                },
                "list of requests",
            ),
            (
                stored::RequestsPart {
                    refusals: vec![0, 0],
                    ..valid.clone()
                },
                "list of requests",
            ),
            (
                stored::RequestsPart {
                    refusals: vec![9],
                    ..valid.clone()
                },
                "refusal",
            ),
        ] {
            assert_eq!(read(&broken), Err(CheckpointError::Invalid(field)));
        }
        let count = REQUESTS_PER_PAGE as usize + 1;
        let digests = vec![0; count * REQUEST_DIGEST_BYTES].into();
        let long = stored::RequestsPart {
            digests,
            times: vec![0; count],
            first_sent_at: vec![0; count],
            refusals: vec![],
            offsets: Default::default(),
        };
        assert_eq!(
            read(&long),
            Err(CheckpointError::Invalid("list of requests"))
        );
    }
}
