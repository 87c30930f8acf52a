//! The keys by which the fold recognises duplicate records (R8).

use super::fields::{join_u128, split_u128};
use super::{Fingerprint, IdempotencyKey, RecordError};
use crate::log::{BootId, generated as stored};
use crate::wire::AckId;

/// Identifies a record, so that the fold can ignore duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// Identifies the record among those of the boot that appended it. It stays the same when the append is
    /// retried.
    pub append: AppendKey,
    /// Identifies the client's request, if it had an ack id. A resent request has the same value.
    pub ack: Option<AckKey>,
    /// Identifies the application's request, if it had an id. A retried request has the same value.
    pub request: Option<IdempotencyKey>,
}

/// Identifies a client request with an ack id. Unique within the record's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckKey {
    /// The id that the client gave the request.
    pub ack_id: AckId,
    /// Distinguishes a resent request from a different request with the same id.
    pub fingerprint: Fingerprint,
}

impl From<AckKey> for stored::AckKey {
    fn from(key: AckKey) -> Self {
        Self {
            ack_id: key.ack_id,
            fingerprint: key.fingerprint.to_stored(),
        }
    }
}

impl From<stored::AckKey> for AckKey {
    fn from(key: stored::AckKey) -> Self {
        Self {
            ack_id: key.ack_id,
            fingerprint: Fingerprint::from_stored(key.fingerprint),
        }
    }
}

/// Identifies a proposed record by boot and counter. Each record of an append has its own key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendKey {
    /// The proposing boot.
    pub boot: BootId,
    /// A counter that is unique within that boot.
    pub counter: u64,
    /// When this record was proposed, all appends of this boot with a counter below this value were resolved:
    /// they had been read back, or were definitely not stored. The value is at most `counter`.
    ///
    /// A record with a counter below this value that appears later in the log can therefore only be a
    /// duplicate. So the fold can ignore it without remembering those counters one by one.
    pub resolved_below: u64,
}

impl From<AppendKey> for stored::AppendKey {
    fn from(
        AppendKey {
            boot,
            counter,
            resolved_below,
        }: AppendKey,
    ) -> Self {
        let (boot_high, boot_low) = split_u128(boot.0);
        Self {
            boot_high,
            boot_low,
            counter,
            resolved_below,
        }
    }
}

impl TryFrom<stored::AppendKey> for AppendKey {
    type Error = RecordError;

    fn try_from(key: stored::AppendKey) -> Result<Self, RecordError> {
        let stored::AppendKey {
            boot_high,
            boot_low,
            counter,
            resolved_below,
        } = key;
        Ok(Self {
            boot: BootId(join_u128(boot_high, boot_low)),
            counter,
            resolved_below,
        })
    }
}
