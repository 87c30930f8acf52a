//! Tracks a partly applied bulk record. A bulk record may change very many sessions or deliver many
//! messages, so it is applied in batches, and other work is served in between (R15).

use super::bulk::BulkProgress;
use crate::hub::base::class::RecordClass;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::features::{Features, routes};
use crate::hub::state::context::ApplyContext;
use crate::log::Offset;

/// A partially applied bulk record.
#[derive(Debug)]
pub struct BulkApply {
    /// The record, with the sessions that it selects.
    pub validated: ValidatedRecord,
    /// The offset of the last record applied before this one.
    pub previous_offset: Option<Offset>,
    pub progress: Progress,
    /// The work done for the record so far, in steps.
    pub steps: usize,
}

/// The part of a bulk record that has yet to be applied.
#[derive(Debug)]
pub enum Progress {
    /// The record makes one change to each selected session.
    Selection(BulkProgress),
    /// The record has several messages, and this is the index of the next one to deliver.
    Messages(u32),
    /// The record revokes tokens, and this is the index of the next selected session.
    Revocation(usize),
}

impl Progress {
    /// Returns the initial progress of a record, or `None` if it is not a bulk record.
    pub fn start(class: RecordClass<'_>) -> Option<Self> {
        match class {
            RecordClass::Bulk(_, change) => Some(Self::Selection(change.start())),
            RecordClass::Revocation(_) => Some(Self::Revocation(0)),
            RecordClass::Delivery(
                MessageSource::Transaction(_)
                | MessageSource::Presence(_)
                | MessageSource::GroupStates(_),
            ) => Some(Self::Messages(0)),
            RecordClass::Delivery(MessageSource::Streamed(streamed))
                if streamed.parts().len() > 1 =>
            {
                Some(Self::Messages(0))
            }
            RecordClass::Plain | RecordClass::Conditional(_) | RecordClass::Delivery(_) => None,
        }
    }

    /// Continues applying the record until the batch has no steps left. Returns true when it is complete.
    pub fn advance(&mut self, ctx: &mut ApplyContext, features: &mut Features) -> bool {
        match self {
            Self::Selection(progress) => progress.advance(ctx, features),
            Self::Messages(next_part) => routes::deliver_messages(ctx, next_part),
            Self::Revocation(next) => routes::apply_revocation(ctx, next),
        }
    }
}
