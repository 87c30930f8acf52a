//! Records about acks: how far clients have acknowledged their messages (R14), and which acks have reached
//! them.

use minicbor::{Decode, Decoder, Encode, decode};

use super::ReserveClass::{Essential, Ordinary};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{BodyInfo, Report};
use crate::cbor;
use crate::log::Offset;
use crate::wire::{ConnectionId, SequenceId, allocation_bytes};

/// A record about the acks that clients have sent or received.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum AckRecord {
    /// The ack floors of sessions advance (R14).
    #[n(0)]
    Acked {
        /// The new ack floors, at least one, sorted by session.
        #[n(0)]
        #[cbor(encode_with = "cbor::deltas::encode")]
        #[cbor(decode_with = "decode_list")]
        ack_floors: Vec<AckFloor>,
    },
    /// A gateway logs facts that only it has seen: the requests whose acks have reached their clients, the
    /// fingerprints that have expired, and the number of duplicate requests that it has answered without a record.
    #[n(1)]
    Report(#[n(0)] Report),
    /// The retry guard has recognised a request as a retry under a new ack id. The request is not executed
    /// again.
    #[n(2)]
    RetrySuppressed {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The offset of the original request's record.
        #[n(1)]
        original: Offset,
    },
}

impl AckRecord {
    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Acked { .. } => BodyInfo::new("sequence acks", Essential),
            Self::Report(_) => BodyInfo::new("reports", Essential),
            Self::RetrySuppressed { connection_id, .. } => {
                BodyInfo::new("retries suppressed", Ordinary).of(connection_id)
            }
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Acked { ack_floors } => ack_floors_size(ack_floors),
            Self::Report(report) => report.size(),
            Self::RetrySuppressed { connection_id, .. } => Size::of(connection_id.as_str()),
        }
    }
}

/// A session's ack floor: every message up to this sequence id was acknowledged, or expired before it was
/// sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AckFloor {
    /// The session, identified by the offset of its `Opened` record.
    pub session: Offset,
    /// The sequence id up to which the client needs no message any more.
    pub sequence_id: SequenceId,
    /// The total number of the session's messages so far whose time-to-live passed before they were sent.
    /// Only the session's holder sees that happen. It logs the total because the other gateways need it for
    /// their delivery audit.
    pub expired: u64,
}

fn ack_floors_size(ack_floors: &[AckFloor]) -> Size {
    let memory = allocation_bytes(size_of_val(ack_floors));
    Size {
        encoded: ack_floors.len() * ENCODED_NUMBERS_BYTES,
        memory,
    }
}

impl cbor::deltas::Row<3> for AckFloor {
    fn to_row(&self) -> [u64; 3] {
        [self.session.0, self.sequence_id, self.expired]
    }

    fn from_row([session, sequence_id, expired]: [u64; 3]) -> Option<Self> {
        Some(Self {
            session: Offset(session),
            sequence_id,
            expired,
        })
    }
}

fn decode_list<C>(d: &mut Decoder<'_>, ctx: &mut C) -> Result<Vec<AckFloor>, decode::Error> {
    let ack_floors = cbor::deltas::decode(d, ctx)?;
    if ack_floors.is_empty() {
        return Err(cbor::invalid("list of ack floors"));
    }
    Ok(ack_floors)
}
