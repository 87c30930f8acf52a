//! The oracle's `latest` messages, or values. Nothing is removed from a session's deliveries: a value is only marked.

use std::collections::BTreeMap;

use oncewire_core::log::{Body, MessageRecord};
use oncewire_protocol::wire::{ConnectionId, GroupName};

use super::Session;
use crate::coverage::Path;

/// The publisher of a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Publisher {
    Application,
    Session(ConnectionId),
}

impl Publisher {
    /// Returns the publisher of a record's message, if that is a value.
    pub fn of_value(body: &Body) -> Option<Self> {
        match body {
            Body::Message(MessageRecord::Published(it)) if it.is_latest => {
                it.publisher.clone().map(Self::Session)
            }
            Body::Message(MessageRecord::Sent(it)) if it.is_latest => Some(Self::Application),
            _ => None,
        }
    }
}

#[derive(Default)]
pub struct Values {
    /// For each receiver, publisher and group, the index of the last value in the receiver's deliveries.
    newest: BTreeMap<(ConnectionId, Publisher, GroupName), usize>,
    /// The coverage paths that have been taken, and have not been counted yet.
    pub paths: Vec<Path>,
}

impl Values {
    /// Lets the session's last delivery, a value that was just published, replace the one before it.
    pub fn on_delivered(&mut self, session: &mut Session, publisher: &Publisher, is_shared: bool) {
        let index = session.deliveries.len() - 1;
        let offset = session.deliveries[index].offset;
        let Some(group) = session.deliveries[index].group.clone() else {
            return;
        };
        let key = (session.id.clone(), publisher.clone(), group);
        let Some(earlier) = self.newest.insert(key, index) else {
            return;
        };
        let earlier = &mut session.deliveries[earlier];
        earlier.replaced_at = Some(offset);
        self.paths.push(if is_shared {
            Path::ValueReplacedInCluster
        } else {
            Path::ValueReplaced
        });
        if *publisher == Publisher::Application {
            self.paths.push(Path::ValueReplacedByApplication);
        }
        if session.holders.iter().any(|(at, _)| *at > earlier.offset) {
            self.paths.push(Path::ValueReplacedAfterHandover);
        }
    }

    /// Notes that a member of `group` is not sent a value of `publisher`, and so keeps any earlier one.
    pub fn on_left_out(&mut self, session: &Session, publisher: &Publisher, group: &GroupName) {
        let key = (session.id.clone(), publisher.clone(), group.clone());
        if self.newest.contains_key(&key) {
            self.paths.push(Path::ValueKeptByExcluded);
        }
    }
}
