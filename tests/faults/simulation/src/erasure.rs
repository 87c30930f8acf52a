//! Starts erasures at any moment, and checks what they leave in the store. The other checks show that they lose nothing.

use std::collections::BTreeMap;

use oncewire_core::hub::{Hub, Input};
use oncewire_core::log::{HistoryItem, MessageRef, Offset, Time, decode_history_page};
use oncewire_protocol::wire::{GroupName, Sender};

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::world::World;

/// What an erasure must remove.
pub struct Erasure {
    /// The last record that was applied at its start.
    last_record: Option<Offset>,
    /// The messages that the stored history had then, and the hub's history did not.
    pruned: Vec<MessageRef>,
}

impl World {
    pub(crate) fn start_erasures(&mut self) {
        for at in HubLocation::all(self.nodes.len()) {
            let task = self.nodes[at].task.as_ref();
            if task.is_some_and(|task| task.hub().leads() && !task.driver.is_draining()) {
                self.start_erasure(at);
            }
        }
    }

    fn start_erasure(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let stored = self.stored_history(at.hub);
        let task = self.nodes[at].task_mut();
        let hub = task.driver.hub();
        let last_record = hub.applied_offset();
        let mut pruned = Vec::new();
        for (place, group) in stored {
            if Some(place.offset) <= last_record && !is_in_history(hub, &group, place) {
                pruned.push(place);
            }
        }
        task.checkpointer.erase(hub);
        task.driver.handle(now, Input::Erase);
        task.erasure = Some(Erasure {
            last_record,
            pruned,
        });
        self.schedule_run(at);
    }

    /// Checks the store after the last round of an erasure.
    pub(crate) fn check_erasure(&mut self, at: HubLocation) {
        let task = self.nodes[at].task_mut();
        let Some(erasure) = task.erasure.take() else {
            return;
        };
        if Some(task.trimmable) <= erasure.last_record {
            return self.fail(Failure::Leak("an erasure keeps old records".to_owned()));
        }
        self.cover(Path::Erased);
        let stored = self.stored_history(at.hub);
        for place in erasure.pruned {
            if stored.contains_key(&place) {
                let what = format!("an erasure keeps the pruned message {place:?}");
                return self.fail(Failure::Leak(what));
            }
            self.cover(Path::PrunedMessageErased);
        }
    }

    /// Returns the place and the group of each message in the pages of a hub's checkpoint.
    fn stored_history(&self, hub: usize) -> BTreeMap<MessageRef, GroupName> {
        let mut messages = BTreeMap::new();
        for (key, _, bytes) in self.hubs[hub].log.checkpoints(self.profile.is_cluster) {
            if !key.starts_with("history/") {
                continue;
            }
            // A page that can't be decoded fails the next restore.
            let items = decode_history_page(bytes).unwrap_or_default();
            for item in items.into_iter().flatten() {
                if let HistoryItem::Message(kept) = item
                    && let Sender::Group { group, .. } = &kept.message.sender
                {
                    messages.insert(kept.message_ref, group.clone());
                }
            }
        }
        messages
    }
}

fn is_in_history(hub: &Hub, group: &GroupName, place: MessageRef) -> bool {
    let Some(view) = hub.history(group, Time(0)) else {
        return false;
    };
    view.messages().any(|kept| kept.message_ref == place)
}
