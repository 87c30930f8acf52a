//! Answers the pulls of subscriptions, and compares the gateways' subscriptions with the oracle's.

use oncewire_core::hub::ListedMessage;
use oncewire_core::log::{MessageRef, MessageState};
use oncewire_protocol::wire::SubscriptionName;

use crate::Failure;
use crate::actor::Actor;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::workloads::{PullResult, UNREAD};
use crate::world::World;

impl World {
    /// Passes the answer to a pull to its consumer.
    pub(crate) fn on_pulled(&mut self, pull: u64, outcome: PullResult) {
        self.commands.remove(&pull);
        let Some(actor) = self.workload_commands.remove(&pull) else {
            return self.fail(Failure::Driver(format!("pull {pull} was answered twice")));
        };
        self.with_actor(actor, |actor, world| {
            if let Actor::Workload(client) = actor {
                client.on_pulled(world, outcome);
            }
        });
    }

    /// Returns true if a hub has applied the same records as the oracle.
    pub(crate) fn is_caught_up(&self, at: HubLocation) -> bool {
        let hub = self.nodes[at].task().hub();
        hub.is_live()
            && hub.applied_offset() == Some(self.hubs[at.hub].oracle.last_offset)
            && !hub.has_pending_records()
    }

    /// Compares a hub's subscriptions with the oracle's, if both have applied the same records.
    pub(crate) fn compare_subscriptions(&mut self, at: HubLocation) {
        if !self.is_caught_up(at) {
            return;
        }
        let hub = self.nodes[at].task().hub();
        match self.hubs[at.hub].oracle.subscriptions.compare(hub) {
            Ok(()) => self.coverage.increment(Path::SubscriptionsCompared),
            Err(what) => self.fail(Failure::Oracle(format!("{at}: {what}"))),
        }
    }

    /// Lists a subscription's messages in `state` at a live hub. Compares them with the oracle's, if both have
    /// applied the same records.
    pub(crate) fn check_listing(
        &mut self,
        at: HubLocation,
        name: &SubscriptionName,
        state: MessageState,
    ) {
        let listed = self.list_messages(at, name, state);
        if !self.is_caught_up(at) {
            return;
        }
        let expected = self.hubs[at.hub].oracle.subscriptions.list(name, state);
        if listed.as_ref() != Some(&expected) {
            let what = format!("{at}: {name} lists {listed:?} as {state:?},\nnot {expected:?}");
            return self.fail(Failure::Oracle(what));
        }
        for message in &expected {
            self.coverage.increment(match message.reason {
                Some(_) => Path::ListedWithReason,
                None => Path::Listed,
            });
        }
    }

    /// Lists messages in steps of a random size. Returns `None` if a step fails.
    fn list_messages(
        &mut self,
        at: HubLocation,
        name: &SubscriptionName,
        state: MessageState,
    ) -> Option<Vec<ListedMessage>> {
        let mut messages = Vec::new();
        let mut next = Some(MessageRef::default());
        while let Some(from) = next {
            let count_max = self.random.pick(&[1, 3, 100]);
            let hub = self.nodes[at].task().hub();
            let mut listing = hub
                .backlogs()
                .list_messages(name, state, from, count_max)
                .ok()?;
            self.serve_read(at, &mut listing.read, usize::MAX);
            let list = listing.finish().ok()?;
            messages.extend(list.messages);
            next = list.next;
        }
        Some(messages)
    }

    /// Checks that every gateway can list every stored message. Call it once the world is idle.
    pub(crate) fn check_all_listings(&mut self) {
        for at in HubLocation::all(self.nodes.len()) {
            let names: Vec<_> = self.hubs[at.hub]
                .oracle
                .subscriptions
                .names()
                .cloned()
                .collect();
            for name in &names {
                for state in MessageState::ALL {
                    self.check_listing(at, name, state);
                }
            }
        }
    }

    /// Describes a subscription with a message for its workers, if any.
    pub(crate) fn pending_subscription_work(&self) -> Option<String> {
        self.hubs
            .iter()
            .find_map(|hub| hub.oracle.subscriptions.describe_backlog(UNREAD))
    }

    /// Describes a worker that counts as silent, if any. In a healed world, every client is heard again.
    pub(crate) fn pending_silence(&self) -> Option<String> {
        let hubs = self.hubs.iter();
        let mut workers = hubs.flat_map(|hub| hub.oracle.subscriptions.workers());
        let silent = workers.find(|worker| worker.is_silent)?;
        Some(format!("{silent:?} has not been heard again"))
    }

    /// Checks that the running gateways have handed all leases of their pulls to the callers, and that no
    /// pull has left its worker behind. Call it once the world is idle.
    pub(crate) fn check_pulls_answered(&mut self) {
        for at in HubLocation::all(self.nodes.len()) {
            if let Err(what) = self.hubs[at.hub]
                .oracle
                .subscriptions
                .check_pulls_answered(self.nodes[at].boot())
            {
                self.fail(Failure::Oracle(format!("{at}: {what}")));
            }
        }
    }
}
