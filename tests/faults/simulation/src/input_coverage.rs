//! Coverage counting for hub inputs and their results.

use oncewire_core::hub::{Attachment, Input, OpenError};
use oncewire_core::log::Record;
use oncewire_core::session::SharedOutbox;

use crate::coverage::Path;
use crate::node::HubLocation;
use crate::world::World;

impl World {
    pub(crate) fn count_opened(
        &mut self,
        is_live: bool,
        is_resume: bool,
        outcome: &Result<Attachment, OpenError>,
    ) {
        self.cover(match (outcome, is_resume) {
            (Ok(_), true) => Path::Resumed,
            (Ok(_), false) => Path::Opened,
            (Err(OpenError::Refused), _) => Path::ResumeRefused,
            (Err(OpenError::Token(_)), true) => Path::ResumeTokenRefused,
            (Err(OpenError::Token(_)), false) => Path::OpenTokenRefused,
            (Err(_), true) if is_live => Path::ResumeUnavailable,
            (Err(_), true) => Path::ResumeNotLive,
            (Err(_), false) => Path::OpenUnavailable,
        });
    }

    /// Counts the rare paths that an input is about to take.
    pub(crate) fn count_input(
        &mut self,
        at: HubLocation,
        input: &Input,
        outbox: Option<&SharedOutbox>,
    ) {
        let is_stale = |epoch| outbox.is_some_and(|outbox| !outbox.lock().is_current(epoch));
        match input {
            Input::Requests { session, requests } => {
                if is_stale(session.attach_id) {
                    self.cover(Path::StaleRequests);
                }
                let mut ids: Vec<_> = requests
                    .iter()
                    .filter_map(|request| request.message.ack_id())
                    .collect();
                ids.sort_unstable();
                if ids.windows(2).any(|pair| pair[0] == pair[1]) {
                    self.cover(Path::DuplicateInRead);
                }
            }
            Input::SocketClosed { session, .. } if is_stale(session.attach_id) => {
                self.cover(Path::StaleClose)
            }
            Input::Resume(resuming) => {
                if !self.is_attached(at, &resuming.connection_id) {
                    return;
                }
                self.cover(Path::Takeover);
                let is_its_request = |record: &Record| {
                    record.key.ack.is_some()
                        && record.body.connection_id() == Some(&resuming.connection_id)
                };
                let mut in_flight = self.nodes[at]
                    .appends
                    .iter()
                    .flat_map(|append| &append.records);
                if in_flight.any(|record| is_its_request(record)) {
                    self.cover(Path::TakeoverWithRequests);
                }
            }
            _ => {}
        }
    }
}
