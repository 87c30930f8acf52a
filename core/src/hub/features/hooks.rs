//! The hooks by which a feature follows the fold on this gateway. Other events reach it through `routes`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Features, each_feature};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::log::{ChunkCheckpoint, Offset};
use crate::session::MemoryBudget;

/// The part of a feature that is not hub-wide.
///
/// A hook that takes an `ApplyContext` is part of the fold, and must have the same result on every gateway
/// (R5). What it stores must belong to one chunk, and be saved with that chunk. The hooks that take a
/// `LiveContext` may change shared state only by proposing records. For one record, the hooks from
/// `on_validated` to `after_record` run in the order below.
pub trait Feature {
    fn new(budget: &Arc<MemoryBudget>) -> Self;

    /// Returns false while the feature has work that prevents closing the hub.
    fn is_idle(&self) -> bool {
        true
    }

    /// Called after a record, or a batch of a bulk record, has been applied, while `ctx` still lists the
    /// sessions that it has opened, ended or moved between groups.
    fn apply_session_changes(&mut self, _ctx: &mut ApplyContext) {}

    /// Called once a record that takes effect has been applied completely.
    fn finish_record(&mut self, _ctx: &mut ApplyContext) {}

    /// Adds the chunks in which the feature has state.
    fn add_chunks(&self, _chunks: &mut BTreeSet<u16>) {}

    /// Adds the feature's state in `chunk` to that chunk's checkpoint.
    fn save_chunk(&self, _chunk: u16, _checkpoint: &mut ChunkCheckpoint) {}

    /// Takes the feature's state out of a chunk's checkpoint.
    fn restore_chunk(&mut self, _chunk: u16, _checkpoint: &mut ChunkCheckpoint) {}

    /// Called when a record has its verdict. The hub-wide state includes the record, and the sessions
    /// don't yet.
    fn on_validated(&mut self, _ctx: &mut LiveContext, _validated: &ValidatedRecord) {}

    /// Called for each change that applying a record has reported.
    fn on_change(&mut self, _ctx: &mut LiveContext, _change: &Change) {}

    /// Called when a record has been applied or ignored, before its request is answered.
    fn on_applied(&mut self, _ctx: &mut LiveContext, _validated: &ValidatedRecord) {}

    /// Follows `on_applied` if this gateway appended the record. If a retry stored the record twice, it
    /// is called only for the first copy.
    fn on_resolved(&mut self, _ctx: &mut LiveContext, _validated: &ValidatedRecord) {}

    /// Called last for each record, after its request has been answered.
    fn after_record(&mut self, _ctx: &mut LiveContext, _validated: &ValidatedRecord) {}

    /// Called after a batch of records has been applied.
    fn after_batch(&mut self, _ctx: &mut LiveContext, _batch: AppliedBatch) {}

    /// Called after every input.
    fn after_input(&mut self, _ctx: &mut LiveContext) {}
}

/// A batch of records that has been applied.
#[derive(Debug, Clone, Copy)]
pub struct AppliedBatch {
    /// False if the records were replayed at startup.
    pub was_live: bool,
    /// The offset of the last record that has been applied completely.
    pub applied: Option<Offset>,
}

/// Each method calls the hook of the same name for all features.
impl Features {
    pub fn is_idle(&self) -> bool {
        let mut is_idle = true;
        each_feature!(feature in &self => is_idle &= feature.is_idle());
        is_idle
    }

    pub fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        each_feature!(feature in &mut self => feature.apply_session_changes(ctx));
    }

    pub fn finish_record(&mut self, ctx: &mut ApplyContext) {
        each_feature!(feature in &mut self => feature.finish_record(ctx));
    }

    pub fn add_chunks(&self, chunks: &mut BTreeSet<u16>) {
        each_feature!(feature in &self => feature.add_chunks(chunks));
    }

    pub fn save_chunk(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        each_feature!(feature in &self => feature.save_chunk(chunk, checkpoint));
    }

    pub fn restore_chunk(&mut self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        each_feature!(feature in &mut self => feature.restore_chunk(chunk, checkpoint));
    }

    pub fn on_validated(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        each_feature!(feature in &mut self => feature.on_validated(ctx, validated));
    }

    pub fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        each_feature!(feature in &mut self => feature.on_change(ctx, change));
    }

    pub fn on_applied(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        each_feature!(feature in &mut self => feature.on_applied(ctx, validated));
    }

    pub fn on_resolved(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        each_feature!(feature in &mut self => feature.on_resolved(ctx, validated));
    }

    pub fn after_record(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        each_feature!(feature in &mut self => feature.after_record(ctx, validated));
    }

    pub fn after_batch(&mut self, ctx: &mut LiveContext, batch: AppliedBatch) {
        each_feature!(feature in &mut self => feature.after_batch(ctx, batch));
        self.history.update(ctx, batch, self.ack_floor.queue());
    }

    pub fn after_input(&mut self, ctx: &mut LiveContext) {
        each_feature!(feature in &mut self => feature.after_input(ctx));
    }
}
