//! The state that the features keep in each session, and in the batch that is being validated.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::fingerprints::session::FingerprintAges;
use super::history::receipts::Receipts;
use super::invocations::session::Invocations;
use super::overtaken::session::Refusals;
use super::retry_guard::session::RetryGuard;
use super::streams::pending::PendingStreams;
use super::streams::session::SessionStreams;
use super::subscriptions::backpressure::Admission;
use super::tokens::session::{TokenState, named_groups_bytes};
use super::{HubRules, HubState, Shared};
use crate::hub::base::config::HubConfig;
use crate::log::{ClientKey, MessageRef, Opened, Proposer, SessionCheckpoint, Time};
use crate::session::{AckWindow, Arrival, SessionGroupStates, SharedMessage};
use crate::wire::{ConnectionId, GroupName, ReconnectionToken, Upstream};

/// Each feature's state for one session. `save` decides which of it is stored.
#[derive(Debug, Default)]
pub struct SessionFeatures {
    /// The session's access token.
    pub token: Box<TokenState>,
    /// The offsets at which the session's joins and publishes took effect in groups with history, and the
    /// outcomes of its rewinds. They are kept to answer duplicates. `None` until there is one.
    pub receipts: Option<Box<Receipts>>,
    /// The session's invocations. Created by the first one.
    pub invocations: Option<Box<Invocations>>,
    /// The requests that the client may retry under a new ack id.
    pub retry_guard: RetryGuard,
    /// True while the hub has a timer set to send the retry guard's next ping.
    pub has_ping_timer: bool,
    /// Set while this gateway holds the session, and some fingerprints of its ack ids have yet to expire.
    pub fingerprint_ages: Option<Box<FingerprintAges>>,
    /// The session's state for its streams. Created by the first stream request.
    pub streams: Option<Box<SessionStreams>>,
    /// The token with which the current socket resumed the session, kept for a second `Connected` message.
    /// That message is sent if the session has an open stream from an earlier socket, or a stream whose end
    /// the client may have missed. The official JavaScript client waits for it before it continues its
    /// streams. `None` once the message is sent or can no longer be needed.
    pub resume_token: Option<Box<ReconnectionToken>>,
    /// The time from which the session counts as away. Set while it is unreachable and not away yet, if the
    /// hub has presence rules and this boot is responsible for the session (R5). Boxed, because that is rare.
    pub away_at: Option<Box<Time>>,
    /// True while this boot has an `Away` record in flight for the session.
    pub is_reporting_away: bool,
    /// True if a `subscribe` request on the current socket has made the session a worker. When that socket
    /// ends, the session must be removed from the workers of its subscriptions.
    pub has_workers: bool,
    /// True if the session is extended, and the hub had room for its tombstone when it opened.
    pub gets_tombstone: bool,
    /// The session's client, if the session is extended.
    pub client: Option<ClientKey>,
    /// The session's refused publishes. Created by the first one.
    pub refusals: Option<Box<Refusals>>,
    /// Created by the session's first request of group state. Change it through `SessionMut`.
    pub group_states: Option<Box<SessionGroupStates>>,
}

impl SessionFeatures {
    /// Returns the session's part in group state, if it has used that.
    pub fn states_in_groups(&self) -> Option<&SessionGroupStates> {
        self.group_states.as_deref()
    }

    /// Only for `SessionMut`, which keeps the hub's index in step.
    pub fn states_in_groups_mut(&mut self) -> &mut SessionGroupStates {
        self.group_states.get_or_insert_default()
    }

    pub fn new(opened: &Opened) -> Self {
        let mut features = Self::default();
        *features.token = TokenState::new(opened);
        features.gets_tombstone = opened.gets_tombstone;
        features.client = opened.client;
        features
    }

    /// Returns true if the session's URL had `oncewire_client`. Its client then retries each refused publish in order, and
    /// always under the same ack id.
    #[inline]
    pub fn is_extended(&self) -> bool {
        self.client.is_some()
    }

    /// Returns the groups that the session's token names, sorted, if the session is extended.
    pub fn named_groups_to_announce(&self) -> Option<Vec<GroupName>> {
        if !self.is_extended() {
            return None;
        }
        Some(self.token.named_groups().cloned().collect())
    }

    /// Returns the client to name in a message's record, so that its continuations leave the message out. Only a
    /// message with `noEcho` names one.
    pub fn unechoed_client(&self, no_echo: bool) -> Option<ClientKey> {
        if no_echo { self.client } else { None }
    }

    /// Returns the `memory_bytes` of the session that this record would open.
    pub fn initial_bytes(opened: &Opened) -> usize {
        named_groups_bytes(&opened.groups)
    }

    /// Takes the features' state out of a session's checkpoint. `ack_window` has the session's executed ack ids,
    /// and `find` returns the messages that it refers to.
    pub fn restore(
        stored: &mut SessionCheckpoint,
        ack_window: &AckWindow,
        find: impl Fn(MessageRef) -> Option<Arc<SharedMessage>>,
    ) -> Self {
        let responses = stored
            .responses
            .iter()
            .map(|(id, body)| (*id, body.and_then(&find)))
            .collect();
        let has_invocations = !stored.invocations.is_empty();
        let token = TokenState::restore(&stored.identity, std::mem::take(&mut stored.token));
        Self {
            token: Box::new(token),
            receipts: Receipts::restore(std::mem::take(&mut stored.receipts), ack_window),
            invocations: has_invocations
                .then(|| Box::new(Invocations::restore(&stored.invocations, responses))),
            retry_guard: RetryGuard::restore(
                std::mem::take(&mut stored.unconfirmed),
                stored.receipts_confirmed,
            ),
            streams: SessionStreams::restore(std::mem::take(&mut stored.ended_streams)),
            gets_tombstone: stored.gets_tombstone,
            client: stored.client,
            refusals: Refusals::restore(&stored.overtaken),
            group_states: stored
                .group_states
                .take()
                .map(|states| Box::new(SessionGroupStates::restore(states))),
            ..Self::default()
        }
    }

    /// Adds the features' state to the checkpoint of a session whose executed ack ids are in `ack_window`. An
    /// unreliable session's invocations are omitted, because that session ends with the boot that holds it.
    pub fn save(&self, ack_window: &AckWindow, checkpoint: &mut SessionCheckpoint) {
        if let Some(receipts) = &self.receipts {
            checkpoint.receipts = receipts.to_checkpoint(ack_window);
        }
        if let Some(invocations) = &self.invocations
            && checkpoint.identity.subprotocol.is_reliable()
        {
            (checkpoint.invocations, checkpoint.responses) = invocations.to_checkpoint();
        }
        checkpoint.gets_tombstone = self.gets_tombstone;
        checkpoint.client = self.client;
        if let Some(refusals) = &self.refusals {
            checkpoint.overtaken = refusals.to_checkpoint();
        }
        checkpoint.group_states = self
            .group_states
            .as_deref()
            .map(SessionGroupStates::to_checkpoint);
        checkpoint.token = self.token.to_checkpoint();
        checkpoint.unconfirmed = self.retry_guard.to_checkpoint();
        checkpoint.receipts_confirmed = self.retry_guard.receipts_confirmed();
        if let Some(streams) = &self.streams {
            checkpoint.ended_streams = streams.to_checkpoint();
        }
    }

    /// Returns the approximate size in memory, in bytes, without `messages`.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        let mut bytes = self.token.memory_bytes() + self.retry_guard.memory_bytes();
        if let Some(receipts) = &self.receipts {
            bytes += receipts.memory_bytes();
        }
        if let Some(invocations) = &self.invocations {
            bytes += invocations.memory_bytes();
        }
        if let Some(ages) = &self.fingerprint_ages {
            bytes += ages.memory_bytes();
        }
        if let Some(streams) = &self.streams {
            bytes += streams.memory_bytes();
        }
        if let Some(refusals) = &self.refusals {
            bytes += refusals.memory_bytes();
        }
        if let Some(states) = &self.group_states {
            bytes += states.memory_bytes();
        }
        bytes
    }

    /// Iterates over the messages that the features keep outside the session's outbox, oldest first.
    pub fn messages(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        self.invocations
            .iter()
            .flat_map(|invocations| invocations.bodies())
    }

    /// Returns the size of the payloads and metadata of `messages`, in bytes.
    pub fn message_bytes(&self) -> usize {
        let invocations = self.invocations.as_ref();
        invocations.map_or(0, |invocations| invocations.response_bytes())
    }

    /// Returns a test that tells, for each of the session's delayed requests in order, if it is a retry that will not be
    /// executed. `next_arrival` is that of the first, if nothing is ahead of it.
    pub fn recognise_retries(
        &mut self,
        next_arrival: Option<Arrival>,
        rules: &HubRules,
    ) -> impl FnMut(&Upstream, Arrival) -> bool {
        // The guard takes a request for a retry only if it arrived on a newer socket than the original. Otherwise it
        // would learn of that socket only when the request is put into a batch.
        if let Some(arrival) = next_arrival {
            self.retry_guard.switch_socket(arrival.socket);
        }
        let period_ms = self.retry_guard.period_ms(rules);
        let mut claimed_ahead = BTreeSet::new();
        move |request, arrival| {
            self.retry_guard
                .will_claim(request, arrival, period_ms, &mut claimed_ahead)
        }
    }
}

/// Each feature's state for the batch that is being validated.
pub struct BatchFeatures<'a> {
    /// The session's open streams, with the records so far.
    pub streams: PendingStreams<'a>,
    /// The backlogs of the hub's subscriptions, with the messages so far. `None` if the hub has no subscriptions.
    pub backlogs: Option<Admission<'a, 'a>>,
}

impl<'a> BatchFeatures<'a> {
    #[inline]
    pub fn new(
        id: &ConnectionId,
        state: &'a HubState,
        shared: &'a mut Shared,
        proposer: &Proposer,
        config: &HubConfig,
    ) -> Self {
        Self {
            streams: PendingStreams::new(state.streams.of(id)),
            backlogs: shared.backpressure.admission(state, proposer, config),
        }
    }
}
