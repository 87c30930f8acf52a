//! Deduplication (R8): of records whose append was retried, and of requests that the application repeats.

mod appends;
mod index;
pub mod pages;
pub mod pending;
pub mod requests;
pub mod window;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::hub::IgnoreReason;
use crate::log::{
    AppliedAppends, BootId, HubCheckpoint, Offset, Record, RememberedRequest, RequestPage,
    RequestsCheckpoint, Time,
};
use appends::AppendDedup;
use requests::{Lookup, RequestWindow};

/// The application requests and message ids that a checkpoint remembers for deduplication. They are stored in
/// runs of consecutive entries, called *pages*.
pub type StoredPages = BTreeMap<RequestPage, Arc<Vec<RememberedRequest>>>;

/// The appends that the fold has seen recently, and the application requests that have taken effect recently.
/// This is hub-wide state.
#[derive(Debug, Default)]
pub struct Dedup {
    appends: AppendDedup,
    requests: RequestWindow,
}

impl Dedup {
    /// Returns the state before the first record. `boot` only seeds a hash function.
    pub fn new(boot: BootId) -> Self {
        Self {
            appends: AppendDedup::default(),
            requests: RequestWindow::new(boot),
        }
    }

    /// Restores the state from a checkpoint. Returns `None` if a page of requests is missing or too short.
    pub fn restore(stored: &HubCheckpoint, pages: &StoredPages, boot: BootId) -> Option<Self> {
        let requests =
            RequestWindow::restore(&stored.requests, |page| pages.get(&page).cloned(), boot)?;
        Some(Self {
            appends: AppendDedup::restore(&stored.proposers),
            requests,
        })
    }

    /// Returns the state in checkpoint form, without the pages of requests.
    pub fn to_checkpoint(&self) -> (Vec<AppliedAppends>, RequestsCheckpoint) {
        (self.appends.to_checkpoint(), self.requests.to_checkpoint())
    }

    /// Returns the application requests that are remembered.
    pub fn requests(&self) -> &RequestWindow {
        &self.requests
    }

    /// Checks whether a record is a duplicate as of the fold's `time`, and returns the reason to ignore it,
    /// if any. The record's *append key* identifies the append, and this call remembers it. Its *idempotency
    /// key*, if it has one, identifies the application's request.
    pub fn validate(
        &mut self,
        record: &Record,
        time: Time,
        is_shared_log: bool,
    ) -> Result<(), IgnoreReason> {
        if !self.appends.insert(&record.key.append) {
            return Err(IgnoreReason::DuplicateAppend);
        }
        let Some(request) = &record.key.request else {
            return Ok(());
        };
        match self.requests.look_up(request, time) {
            Lookup::Duplicate(refusal) => return Err(IgnoreReason::DuplicateRequest(refusal)),
            // The checks below catch a request that reuses another's id, or that is too old to be remembered.
            // A single gateway refuses those before the append (R4), so only a shared log needs the checks.
            _ if !is_shared_log => {}
            Lookup::IdConflict if request.is_strict || request.is_repeatable() => {
                return Err(IgnoreReason::IdConflict);
            }
            Lookup::OutcomeUnknown => return Err(IgnoreReason::OutcomeUnknown),
            Lookup::New | Lookup::IdConflict => {}
        }
        Ok(())
    }

    /// Remembers the idempotency key of a record that takes effect. The key of an ignored record must not be
    /// remembered, or a retry of the request would be reported as executed.
    pub fn remember_request(&mut self, record: &Record, offset: Offset, time: Time) {
        if let Some(request) = &record.key.request {
            self.requests
                .insert(request, offset, time, record.body.refusal());
        }
    }

    /// Excludes a downtime from the age of all remembered requests, so that they expire that much later.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        self.requests.add_downtime(downtime_ms);
    }

    /// Forgets the appends of a boot that is gone. Its late records are ignored anyway.
    pub fn remove_boot(&mut self, gone_boot: BootId) {
        self.appends.retain_boots(|boot| boot != gone_boot);
    }

    /// Forgets the appends of earlier boots after `new_boot` has taken over the log. No record of those boots
    /// can still arrive.
    pub fn retain_boot(&mut self, new_boot: BootId) {
        self.appends.retain_boots(|boot| boot == new_boot);
    }
}
