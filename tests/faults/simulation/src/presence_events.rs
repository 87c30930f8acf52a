//! The application's handler for `joined` and `left` events. It must get each change of a membership at least
//! once, always under the same id, and first in the order of its session.

use std::collections::BTreeMap;

use oncewire_core::log::PresenceNotification;

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::oracle::presence::MembershipChange;
use crate::world::{HubEvent, World};

/// The changes that the handler has received, each with the id of its event.
pub type ReceivedEvents = BTreeMap<MembershipChange, String>;

impl World {
    /// Checks an event from a hub, and schedules the handler's response.
    pub(crate) fn on_presence_event(&mut self, at: HubLocation, event: &PresenceNotification) {
        let session = &event.subject.identity.connection_id;
        let id = event.event_id().to_string();
        let change = (
            session.clone(),
            event.offset,
            event.group.clone(),
            event.kind.name(),
        );
        let expected = &self.hubs[at.hub].oracle.presence.events;
        let received = &mut self.presence_events;
        let is_repeated = received.contains_key(&change);
        let mut earlier = expected
            .range(..change.clone())
            .rev()
            .take_while(|(other, ..)| other == session);
        let has_overtaken =
            earlier.any(|other| other.1 < event.offset && !received.contains_key(other));
        let has_id_of_other = received.iter().any(|(other, other_id)| {
            other.0 == *session && (*other == change) != (*other_id == id)
        });
        if !expected.contains(&change)
            || has_id_of_other
            || (has_overtaken && self.profile.has_memory())
        {
            return self.fail(Failure::Handlers(format!(
                "{change:?} is made up, early, or has the wrong id"
            )));
        }
        received.insert(change, id);
        self.cover(if is_repeated {
            Path::PresenceEventRepeated
        } else {
            Path::PresenceEventSent
        });
        let delay_ms = (0, self.profile.handler_ms.1);
        self.schedule_for(
            at,
            delay_ms,
            HubEvent::PresenceEventDone { key: event.key() },
        );
    }

    /// Describes a change that the watchers or the handler have not been told of, if any.
    pub(crate) fn pending_presence_work(&self) -> Option<String> {
        let change = self.hubs.iter().find_map(|hub| {
            // Events are dropped when their memory is full.
            let mut events = hub
                .oracle
                .presence
                .events
                .iter()
                .filter(|_| self.profile.has_memory());
            let event = events.find(|change| !self.presence_events.contains_key(change));
            event.or_else(|| hub.oracle.presence.first_unsent())
        })?;
        Some(format!("presence has not reported {change:?}"))
    }
}
