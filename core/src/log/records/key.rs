//! The keys by which the fold recognises duplicate records (R8).

use minicbor::{Decode, Encode};

use super::{Fingerprint, IdempotencyKey};
use crate::cbor;
use crate::log::{BootId, Offset};
use crate::wire::AckId;

/// Identifies a record, so that the fold can ignore duplicates and the late records of a former leader or an
/// emptied hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Key {
    /// Identifies the record among those of the boot that appended it. It stays the same when the append is
    /// retried.
    #[n(0)]
    pub append: AppendKey,
    /// Identifies the client's request, if it had an ack id. A resent request has the same value.
    #[n(1)]
    pub ack: Option<AckKey>,
    /// Identifies the application's request, if it had an id. A retried request has the same value.
    #[n(2)]
    pub request: Option<IdempotencyKey>,
    /// Set if the boot proposed the record as the leader of a shared log: the offset at which it had become
    /// the leader. The record is ignored if it has resigned since.
    #[n(3)]
    pub term: Option<Offset>,
    /// The offset of the last `Emptied` record that the boot had applied completely, if any. A session's record is
    /// ignored if the hub has been emptied since, because that has ended the session (R17).
    #[n(4)]
    pub emptied_at: Option<Offset>,
}

/// Identifies a client request with an ack id. Unique within the record's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AckKey {
    /// The id that the client gave the request.
    #[n(0)]
    pub ack_id: AckId,
    /// Distinguishes a resent request from a different request with the same id.
    #[n(1)]
    pub fingerprint: Fingerprint,
}

impl cbor::deltas::Row<2> for AckKey {
    fn to_row(&self) -> [u64; 2] {
        [self.ack_id, self.fingerprint.to_stored()]
    }

    fn from_row([ack_id, fingerprint]: [u64; 2]) -> Option<Self> {
        Some(Self {
            ack_id,
            fingerprint: Fingerprint::from_stored(fingerprint),
        })
    }
}

/// Identifies a proposed record by boot and counter. Each record of an append has its own key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AppendKey {
    /// The proposing boot.
    #[n(0)]
    pub boot: BootId,
    /// A counter that is unique within that boot.
    #[n(1)]
    pub counter: u64,
    /// When this record was proposed, all appends of this boot with a counter below this value were resolved:
    /// they had been read back, or were definitely not stored. The value is at most `counter`.
    ///
    /// A record with a counter below this value that appears later in the log can therefore only be a
    /// duplicate. So the fold can ignore it without remembering those counters one by one.
    #[n(2)]
    pub resolved_below: u64,
}
