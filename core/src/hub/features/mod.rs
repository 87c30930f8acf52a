//! The hub's features, and the one list of them.
//!
//! A feature is a module with up to two parts, each of which implements only the hooks that it needs:
//!
//! * A [`State`](state::State) is hub-wide. It depends only on records, never on sessions, so it is the
//!   same on every gateway. It decides whether a record takes effect, and is part of the checkpoint.
//! * A [`Feature`] reacts to records, changes and timers on this gateway, and proposes records. It may
//!   also keep shared state that belongs to a chunk of sessions.
//!
//! Its own records, inputs and timers, and the events of sockets and requests, reach it through [`routes`].
//! Its state for one session is a field of [`SessionFeatures`](session::SessionFeatures). It refuses a request in
//! `State::admit`, or in a check that `hub::requests::validation` calls. Neither sees the `Feature`.
//!
//! A feature never sees the whole hub, only `HubState`, an `ApplyContext`, a `LiveContext` or a `Batch`.

pub mod ack_floor;
pub mod audit;
pub mod dedup;
mod definitions;
pub mod exports;
pub mod fingerprints;
pub mod group_states;
pub mod history;
pub mod hooks;
pub mod invocations;
pub mod message_ids;
pub mod overtaken;
pub mod pages;
pub mod presence;
pub mod producers;
pub mod reports;
pub mod retention;
pub mod retry_guard;
pub mod routes;
pub mod rules;
pub mod session;
pub mod starts;
pub mod state;
pub mod streams;
pub mod subscriptions;
pub mod tokens;
pub mod tombstones;
pub mod transactions;
pub mod webhooks;

pub use rules::HubRules;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::base::config::HubConfig;
use super::base::ids::SessionKey;
use super::base::log_state::LogState;
use crate::log::{ClockOffset, Proposer};
use crate::session::MemoryBudget;
use hooks::Feature;
use reports::pending::Reports;
use streams::end_queue::EndQueue;
use subscriptions::backpressure::Backpressure;

/// The local state that several features use, and that is therefore in the `LiveContext`.
#[derive(Debug)]
pub struct Shared {
    /// The contents of the hub's next `Report` record.
    pub reports: Reports,
    /// Checks publishes against the backlog limits of subscriptions.
    pub backpressure: Backpressure,
    pub stream_ends: EndQueue,
    /// The reasons in clients' close frames, until their sessions' ends are proposed. They are here so that an idle
    /// session needs no room for one.
    pub close_reasons: BTreeMap<SessionKey, Box<str>>,
    /// Converts the expiry of access tokens to the hub's time.
    pub clock_offset: ClockOffset,
}

impl Shared {
    pub fn new(config: &HubConfig, budget: &MemoryBudget) -> Self {
        Self {
            reports: Reports::default(),
            stream_ends: EndQueue::default(),
            close_reasons: BTreeMap::new(),
            clock_offset: ClockOffset::default(),
            backpressure: Backpressure::new(config, budget),
        }
    }

    /// Called when the append of a batch begins. `last_counter` is the `AppendKey::counter` of its last record.
    #[inline]
    pub fn on_append(&mut self, last_counter: u64) {
        self.backpressure.on_append(last_counter);
    }

    /// Called after records have been applied, and after an append has failed.
    #[inline]
    pub fn update_charges(&mut self, state: &HubState, proposer: &Proposer) {
        self.backpressure.update_charge(state, proposer);
    }
}

/// Defines `HubState` and `Features` with one field for each feature, and two macros that repeat a
/// statement for each of those fields, or for each field's type.
macro_rules! features {
    ($($name:ident { $(state: $state:ident,)? $(live: $live:ident,)? })*) => {
        /// The hub-wide part of the fold: the state of the log itself, and each feature's `State`.
        #[derive(Debug, Default)]
        pub struct HubState {
            log: LogState,
            $($(pub $name: $name::$state,)?)*
        }

        /// Each feature's `Feature`.
        #[derive(Debug)]
        pub struct Features {
            $($(pub $name: $name::$live,)?)*
        }

        impl Features {
            pub fn new(budget: &Arc<MemoryBudget>) -> Self {
                Self { $($($name: $name::$live::new(budget),)?)* }
            }
        }

        macro_rules! each_state {
            (type $type:ident => $call:expr) => {
                $($({ type $type = $crate::hub::features::$name::$state; $call; })?)*
            };
            ($field:ident in &mut $all:expr => $call:expr) => {
                $($({ let $field: &mut $crate::hub::features::$name::$state = &mut $all.$name; $call; })?)*
            };
            ($field:ident in &$all:expr => $call:expr) => {
                $($({ let $field: &$crate::hub::features::$name::$state = &$all.$name; $call; })?)*
            };
        }

        macro_rules! each_feature {
            (type $type:ident => $call:expr) => {
                $($({ type $type = $crate::hub::features::$name::$live; $call; })?)*
            };
            ($field:ident in &mut $all:expr => $call:expr) => {
                $($({ let $field: &mut $crate::hub::features::$name::$live = &mut $all.$name; $call; })?)*
            };
            ($field:ident in &$all:expr => $call:expr) => {
                $($({ let $field: &$crate::hub::features::$name::$live = &$all.$name; $call; })?)*
            };
        }

        use {each_feature, each_state};
    };
}

// Every hook runs in this order, and the first check that fails gives the answer. So:
//
// * `tokens` precedes the other checks, whose answers would tell a revoked client about the hub.
// * `dedup` and `message_ids` precede `producers`. The retry of a successful publish is then a duplicate,
//   even if its producer has been fenced since.
// * `group_states` precedes `presence`, which takes the changes of memberships away.
// * `rules` and `subscriptions` precede `retention`, because they decide whether the log is retained.
// * `streams` follows `history`, which looks up the stream that a record ends, and `subscriptions`, whose ended
//   leases close streams.
features! {
    rules { state: HubRules, }
    starts { state: Starts, }
    tokens { state: Revocations, }
    dedup { state: RequestWindow, live: PendingRequests, }
    ack_floor { live: AckFloors, }
    webhooks { live: Notifications, }
    tombstones { live: Tombstones, }
    group_states { live: GroupStates, }
    presence { state: SuspendedGroups, live: Presence, }
    subscriptions { state: Subscriptions, live: SubscriptionUpkeep, }
    retention { state: Retention, live: RetentionUpkeep, }
    message_ids { state: MessageIds, live: MessageIdUpkeep, }
    history { state: History, live: HistoryUpkeep, }
    producers { state: Producers, }
    retry_guard { live: GuardUpkeep, }
    overtaken { live: OvertakenUpkeep, }
    fingerprints { live: FingerprintUpkeep, }
    streams { state: OpenStreams, live: StreamEnds, }
    invocations {}
    transactions {}
    reports {}
    audit { state: PublishCounts, live: EndedCounts, }
}
