//! The event handler's side of invocations.

use std::collections::BTreeSet;

use oncewire_core::hub::{CallId, Input, UserEvent};
use oncewire_core::log::EventId;
use oncewire_protocol::wire::ConnectionId;
use xxhash_rust::xxh3::xxh3_64;

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::world::{HubEvent, World};

/// The start of the invocation ids of honest clients. Their payloads equal their ids.
pub const INVOCATION_ID_PREFIX: &str = "call-";

/// The invocations that the handler was called for, by session and hash of the id.
pub type CalledInvocations = BTreeSet<(ConnectionId, u64)>;

impl World {
    /// Starts the handler call for an invocation, and checks that its response is not in the log already.
    pub(crate) fn invoke_handler(&mut self, at: HubLocation, call: CallId, event: &UserEvent) {
        self.check_event_state(at, event);
        let id = &event.subject.identity.connection_id;
        let payload = &event.payload.bytes;
        let is_honest = payload.starts_with(INVOCATION_ID_PREFIX.as_bytes());
        let hash = match event.id {
            EventId::FromInvocation(hash) if !is_honest || hash == xxh3_64(payload) => hash,
            other => {
                return self.fail(Failure::Handlers(format!(
                    "{id}: {payload:?} has the event id {other}"
                )));
            }
        };
        let session = self.hubs[at.hub].oracle.sessions.get(id);
        let is_stored = session.is_some_and(|session| session.invocations.contains_key(&hash));
        // A boot that is gone may not have read the record yet.
        if is_stored && !self.is_gone(at.hub, self.nodes[at].boot()) {
            return self.fail(Failure::Handlers(format!(
                "{id}: {payload:?} was invoked after its response"
            )));
        }
        if !self.called_invocations.insert((id.clone(), hash)) {
            self.cover(Path::InvocationCalledAgain);
        }
        self.schedule_for(
            at,
            self.profile.handler_ms,
            HubEvent::InvocationDone { call, is_honest },
        );
    }

    pub(crate) fn on_invocation_done(&mut self, at: HubLocation, call: CallId, is_honest: bool) {
        let mut response = self.draw_response();
        if let Ok(response) = &mut response {
            // The checker follows the state of the malicious client's session, but does not see invocations.
            response.state.take_if(|_| !is_honest);
        }
        self.send(at, Input::CallDone { call, response }, None);
    }
}
