//! Checks that no handler is shown connection state from before a revocation (R16).
//!
//! The `connect` handler gives each session with a dated token a state that says when it was set. In a renewal, it repeats
//! the state that it is shown, as a handler does that keeps `admin: true`.

use oncewire_core::hub::{NewToken, UserEvent};
use oncewire_core::log::{HandlerState, IssueTime, Offset};
use oncewire_protocol::wire::ConnectionId;

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::world::World;

/// The start of a dated state. The world's time in microseconds follows.
const PREFIX: &str = "set-at-";

impl World {
    pub(crate) fn dated_state(&self) -> HandlerState {
        HandlerState(format!("{PREFIX}{}", self.now_us).into())
    }

    /// Runs the `connect` handler for a resume that names `new`. The gateway does not catch up first, so the fold alone must
    /// stop a renewal that rests on an old state.
    pub(crate) fn accept_renewal(
        &mut self,
        at: HubLocation,
        id: &ConnectionId,
        new: &mut NewToken,
    ) {
        let Some(hub) = self.nodes[at].hub() else {
            return;
        };
        if new.token.issued_at.is_none() {
            return;
        }
        let Some((state, state_renewals)) = hub.connection_state(id) else {
            new.state = Some(self.dated_state());
            return;
        };
        let applied = hub.applied_offset();
        self.check_state(at, id, &state, applied);
        new.state = Some(state);
        new.state_renewals = Some(state_renewals);
    }

    /// Checks the state of a user event or an invocation that a gateway has begun.
    pub(crate) fn check_event_state(&mut self, at: HubLocation, event: &UserEvent) {
        let Some(state) = &event.subject.state else {
            return;
        };
        // The hub may have applied further records since it began the event.
        let applied = self.nodes[at].task().applied_at_last_outputs;
        self.check_state(at, &event.subject.identity.connection_id, state, applied);
    }

    fn check_state(
        &mut self,
        at: HubLocation,
        id: &ConnectionId,
        state: &HandlerState,
        applied: Option<Offset>,
    ) {
        let (Some(set_at), Some(applied)) = (date_of(state), applied) else {
            return;
        };
        let tokens = &self.hubs[at.hub].oracle.tokens;
        let Some(issued_before) = tokens.issued_before(id, applied) else {
            return;
        };
        self.cover(Path::StateShownAfterRevocation);
        if set_at < issued_before {
            self.fail(Failure::Handlers(format!(
                "{id}: {at} shows state from {set_at:?} after a revocation of {issued_before:?}"
            )));
        }
    }
}

fn date_of(state: &HandlerState) -> Option<IssueTime> {
    let text = str::from_utf8(&state.0).ok()?;
    let microseconds = text.strip_prefix(PREFIX)?.parse().ok()?;
    Some(IssueTime(microseconds))
}
