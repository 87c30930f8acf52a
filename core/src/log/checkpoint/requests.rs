//! The checkpoint parts that hold pages of remembered application requests, which are used to detect retries.
//! A page is a run of consecutive requests that is stored as one part.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{CheckpointError, decode_part, encode_part};
use crate::cbor;
use crate::log::{CommandRefusal, Offset, RequestDigest, Time};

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
    /// plain request, one that is not repeatable. See
    /// [`first_sent_at`](crate::log::IdempotencyKey::first_sent_at).
    pub first_sent_at: Option<u64>,
    /// The reason for the refusal, or `None` if the request was executed.
    pub refusal: Option<CommandRefusal>,
    /// The offset of the request's record.
    pub offset: Offset,
    /// For a message id, the hash of the principal that published the message. Otherwise 0.
    pub holder: u64,
}

/// The number of requests in a full checkpoint page. Part of the checkpoint format. This crate's tests use
/// small pages, so that pages fill up and are deleted.
pub const REQUESTS_PER_PAGE: u64 = if cfg!(test) { 4 } else { 1024 };

/// The range of remembered requests of one kind. The requests of each kind are numbered consecutively, in log
/// order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequestRange {
    /// The number of the oldest request.
    #[n(0)]
    pub first: u64,
    /// The number that the next request will get.
    #[n(1)]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequestsCheckpoint {
    /// The range of plain requests.
    #[n(0)]
    pub plain: RequestRange,
    /// The range of repeatable requests.
    #[n(1)]
    pub repeatable: RequestRange,
    /// The range of message ids.
    #[n(2)]
    pub message_ids: RequestRange,
    /// The latest [`first_sent_at`](crate::log::IdempotencyKey::first_sent_at) of any repeatable request that
    /// the hub has forgotten. If a request that the hub does not remember was first sent no later than this,
    /// the hub can't tell whether it has been executed already.
    #[n(3)]
    pub evicted_first_sent_at: Option<u64>,
    /// The sum of the hub's downtimes, in milliseconds. Downtime does not count towards the age of remembered
    /// requests and message ids. So each is stored with the fold's time minus the value that this sum had
    /// then.
    #[n(4)]
    pub downtime_ms: u64,
}

/// A page as it is stored. A request takes about 40 bytes, of which 32 are its hashes.
#[derive(Encode, Decode)]
struct StoredRequestPage {
    /// The requests, without the fields that are in `repeatable`.
    #[cbor(n(0), with = "cbor::deltas")]
    requests: Vec<RememberedRequest>,
    /// The `first_sent_at` and `refusal` of each request. Empty if no request has either.
    #[n(1)]
    repeatable: Vec<(Option<u64>, Option<CommandRefusal>)>,
}

impl cbor::deltas::Row<7> for RememberedRequest {
    fn to_row(&self) -> [u64; 7] {
        let RequestDigest { id, fingerprint } = self.digest;
        [
            (id >> 64) as u64,
            id as u64,
            (fingerprint >> 64) as u64,
            fingerprint as u64,
            self.time.0,
            self.offset.0,
            self.holder,
        ]
    }

    fn from_row(row: [u64; 7]) -> Option<Self> {
        let [id_high, id_low, high, low, time, offset, holder] = row;
        let digest = RequestDigest {
            id: u128::from(id_high) << 64 | u128::from(id_low),
            fingerprint: u128::from(high) << 64 | u128::from(low),
        };
        Some(Self {
            digest,
            time: Time(time),
            first_sent_at: None,
            refusal: None,
            offset: Offset(offset),
            holder,
        })
    }
}

/// Encodes a page of requests.
pub fn encode_requests(requests: &[RememberedRequest]) -> Bytes {
    let mut repeatable = Vec::new();
    for request in requests {
        repeatable.push((request.first_sent_at, request.refusal));
    }
    if repeatable.iter().all(|fields| *fields == (None, None)) {
        repeatable.clear();
    }
    encode_part(&StoredRequestPage {
        requests: requests.to_vec(),
        repeatable,
    })
}

/// Decodes a page of requests.
///
/// # Errors
/// Fails if the bytes are not a valid page of this `kind`.
pub fn decode_requests(
    kind: RequestKind,
    bytes: Bytes,
) -> Result<Vec<RememberedRequest>, CheckpointError> {
    let page: StoredRequestPage = decode_part(&bytes)?;
    let mut requests = page.requests;
    if ![0, requests.len()].contains(&page.repeatable.len()) {
        return Err(CheckpointError::Invalid("list of requests"));
    }
    for (request, (first_sent_at, refusal)) in requests.iter_mut().zip(page.repeatable) {
        request.first_sent_at = first_sent_at;
        request.refusal = refusal;
    }
    let is_repeatable = kind == RequestKind::Repeatable;
    let is_of_kind = |request: &RememberedRequest| request.first_sent_at.is_some() == is_repeatable;
    if requests.len() as u64 > REQUESTS_PER_PAGE || !requests.iter().all(is_of_kind) {
        return Err(CheckpointError::Invalid("list of requests"));
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn request(is_repeatable: bool) -> impl Strategy<Value = RememberedRequest> {
        let refusals = vec![
            CommandRefusal::UnknownConnection,
            CommandRefusal::UnknownUser,
            CommandRefusal::TooManyPermissionEntries,
            CommandRefusal::TooManyGroups,
        ];
        let refusal = proptest::option::of(select(refusals));
        let parts = (
            any::<u128>(),
            any::<u128>(),
            any::<u64>(),
            any::<u64>(),
            refusal,
            any::<u64>(),
        );
        parts.prop_map(
            move |(id, fingerprint, time, first_sent_at, refusal, holder)| RememberedRequest {
                digest: RequestDigest { id, fingerprint },
                time: Time(time),
                first_sent_at: is_repeatable.then_some(first_sent_at),
                refusal: if is_repeatable { refusal } else { None },
                offset: Default::default(),
                holder,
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
    fn an_inconsistent_page_is_rejected() {
        let plain = RememberedRequest {
            digest: RequestDigest {
                id: 1,
                fingerprint: 2,
            },
            time: Time(1),
            first_sent_at: None,
            refusal: None,
            offset: Offset(1),
            holder: 0,
        };
        let repeatable = RememberedRequest {
            first_sent_at: Some(1),
            ..plain
        };
        let uneven = encode_part(&StoredRequestPage {
            requests: vec![plain],
            repeatable: vec![(None, None); 2],
        });
        assert_eq!(
            decode_requests(RequestKind::Plain, uneven),
            Err(CheckpointError::Invalid("list of requests"))
        );
        let full = [plain; REQUESTS_PER_PAGE as usize];
        assert!(decode_requests(RequestKind::Plain, encode_requests(&full)).is_ok());
        for (kind, page) in [
            (RequestKind::Plain, &[repeatable][..]),
            (RequestKind::MessageId, &[repeatable]),
            (RequestKind::Repeatable, &[repeatable, plain]),
            (RequestKind::Plain, &[plain; REQUESTS_PER_PAGE as usize + 1]),
        ] {
            assert_eq!(
                decode_requests(kind, encode_requests(page)),
                Err(CheckpointError::Invalid("list of requests"))
            );
        }
    }
}
