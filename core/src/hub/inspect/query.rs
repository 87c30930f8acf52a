//! Answers the driver's and the application's questions about a hub's current state.

use std::ops::ControlFlow;

use crate::hub::base::holder_counts::HolderCounts;
use crate::hub::base::ids::{CommandId, SessionKey};
use crate::hub::base::proposals::Purpose;
use crate::hub::base::token_refusal::TokenRefusal;
use crate::hub::base::verdict::Condition;
use crate::hub::features::audit;
use crate::hub::features::dedup::requests::Lookup;
use crate::hub::features::history::buffers::{HistorySize, HistoryView};
use crate::hub::features::history::listing::{PageError, PageReader};
use crate::hub::features::history::losses::LossSearch;
use crate::hub::features::history::reader::{self, ReaderStart};
use crate::hub::features::rules::RulesStatus;
use crate::hub::features::streams::append::{AppendError, AppendStep, StreamAppend};
use crate::hub::features::subscriptions::listing::Backlogs;
use crate::hub::features::subscriptions::queue::Subscription;
use crate::hub::features::subscriptions::status::{
    DegradedSubscription, SubscriptionDetails, SubscriptionStatus, blocking_group, is_degraded,
    is_stalled,
};
use crate::hub::features::tokens::renewal;
use crate::hub::features::tombstones::TombstoneLookup;
use crate::hub::input::SessionHandle;
use crate::hub::machine::Hub;
use crate::hub::output::CommandResult;
use crate::hub::sessions::expiry;
use crate::log::{
    AddressTag, AppendKey, Audience, BootId, DeliveryCounts, HandlerState, IdempotencyKey,
    MessageRef, NodeCheckpoint, Offset, Permission, Position, PublishCounts, SessionToken, Time,
};
use crate::wire::{ConnectionId, GroupName, SequenceId, Subprotocol, SubscriptionName, UserId};

impl Hub {
    /// Returns true if the hub accepts sockets: this boot's start record has taken effect, and the log has
    /// not declared the boot gone.
    pub fn is_live(&self) -> bool {
        self.role.is_live()
    }

    /// Returns true if this boot leads the hub, as a single gateway always does once it is live.
    pub fn leads(&self) -> bool {
        self.role.leads(&self.state)
    }

    /// Returns the number of requests for an immediate erasure since the restore. Each of these makes one:
    ///
    /// * A record that empties the hub.
    /// * A later record with content, if it was proposed before its gateway had applied that one.
    /// * The removal of a notification for an event handler that has outlived the emptying.
    pub fn erasure_requests(&self) -> u64 {
        self.state.erasure_requests()
            + self.features.webhooks.erasure_requests()
            + self.features.presence.erasure_requests()
    }

    /// Returns true if the hub accepts sockets, and has no sessions and no pending work. An idle hub may
    /// be closed and later restored from its log.
    pub fn is_idle(&self) -> bool {
        let has_no_work = self.features.is_idle()
            && self.shared.reports.is_empty()
            && self.proposals.is_empty()
            && !self.has_pending_records();
        self.is_live() && self.session_count() == 0 && has_no_work
    }

    /// Returns true if the hub has producers, subscriptions or revocations, or has message ids, streams, history or retained
    /// messages that have not expired by `now`. Its log must not be removed then, even if it has no sessions.
    pub fn has_lasting_state(&self, now: Time) -> bool {
        let last_expiry = self
            .state
            .rules
            .message_ids()
            .and_then(|rules| self.state.message_ids.last_expiry(rules));
        self.producer_count() > 0
            || self.subscription_count() > 0
            || self.state.tokens.len() > 0
            || last_expiry > Some(now)
            || self.state.history.outlasts(now)
            || self.state.streams.outlasts(now)
            || self
                .state
                .retained_log()
                .is_some_and(|(log, rule)| log.has_messages(rule, now))
    }

    /// Returns true if the hub has a tombstone that has not expired by `now`.
    pub fn has_tombstones(&self, now: Time) -> bool {
        self.features.tombstones.outlasts(now)
    }

    /// Returns the number of tombstones, which may include some that have expired.
    pub fn tombstone_count(&self) -> usize {
        self.features.tombstones.len()
    }

    /// Returns the answer to a client whose session can't be resumed. Call it after a resume has got
    /// [`OpenError::Refused`](crate::hub::OpenError::Refused), or once the hub has caught up with the log. The caller must
    /// have verified the reconnection token. `last_seen` is
    /// [`ResumeOptions::last_seen`](crate::hub::ResumeOptions::last_seen), and `now` the hub's time.
    pub fn tombstone(
        &self,
        id: &ConnectionId,
        subprotocol: Subprotocol,
        last_seen: Option<SequenceId>,
        now: Time,
    ) -> TombstoneLookup {
        let Some(key) = self.sessions.key_of(id) else {
            return self.features.tombstones.look_up(id, last_seen, now);
        };
        let session = &self.sessions[key];
        if session.features.gets_tombstone && session.meets(Condition::ResumableWith(subprotocol)) {
            return TombstoneLookup::Pending;
        }
        TombstoneLookup::Absent
    }

    /// Returns a group's history without the messages that have expired by `now`, or `None` if the group has
    /// no history rule.
    pub fn history(&self, group: &GroupName, now: Time) -> Option<HistoryView<'_>> {
        self.state.history_view(group, now.max(self.state.time()))
    }

    /// Returns the start of a new session with one group, or `None` if it has ended. Call it before anything is taken
    /// from the session's outbox.
    pub fn reader_start(&self, key: SessionKey) -> Option<ReaderStart> {
        Some(reader::start_of(
            self.sessions.get(key)?,
            &self.state,
            self.epoch,
        ))
    }

    /// Returns the next step of the application's request to append to a stream. `now` is the hub's time.
    ///
    /// # Errors
    /// Fails if the request does not fit the stream as this gateway has read it so far.
    pub fn plan_append(&self, append: &StreamAppend, now: Time) -> Result<AppendStep, AppendError> {
        append.plan(&self.state, now.max(self.state.time()))
    }

    /// Returns the size of the hub's history.
    pub fn history_size(&self) -> HistorySize {
        self.state.history.size()
    }

    /// Continues `search` for one batch. Breaks with true if its rules would cost the history a message.
    pub fn search_history_loss(&self, search: LossSearch) -> ControlFlow<bool, LossSearch> {
        search.step(&self.state)
    }

    /// Returns true if a presence rule matches the group.
    pub fn has_presence_rule(&self, group: &GroupName) -> bool {
        self.state.rules.presence_rule(group.as_str()).is_some()
    }

    /// Returns the hub's rules.
    pub fn rules_status(&self) -> RulesStatus {
        self.state
            .rules
            .status(self.state.is_shared(), self.role.leads(&self.state))
    }

    /// Returns the log start, or `None` if the hub has neither log retention nor subscriptions. The log must
    /// not be trimmed past it (R13).
    ///
    /// The caller may trim up to this gateway's applied offset, or up to the log start if there is one and it
    /// is lower. Records that this gateway has not applied yet can't make that unsafe:
    ///
    /// * An existing log start never decreases.
    /// * If a later record gives the hub a log start, that start is not before the record.
    #[inline]
    pub fn log_start(&self) -> Option<Offset> {
        self.state.readable_log().map(|log| log.start())
    }

    /// Returns the approximate encoded size of the records from the log start on, in bytes.
    #[inline]
    pub fn retained_bytes(&self) -> u64 {
        self.state.readable_log().map_or(0, |log| log.bytes())
    }

    /// Continues the page of a group's history that `reader` is collecting. If the page's next messages are
    /// in the group's history buffer, adds them to the page. Then returns:
    ///
    /// * `None` if the page is complete.
    /// * An offset if the page needs messages from the log. The caller must pass the log's records from that
    ///   offset on to [`PageReader::read`] until that returns false, and then call this again.
    ///
    /// # Errors
    /// Fails if the group's messages are not kept, or do not reach back to the page's start.
    pub fn plan_page(&self, reader: &mut PageReader) -> Result<Option<Offset>, PageError> {
        let (group, now) = reader.group_and_time();
        let buffer = self.history(group, now);
        reader.plan(&self.state, buffer)
    }

    /// Returns the number of remembered message ids, which may include some that have just expired.
    pub fn message_id_count(&self) -> usize {
        self.state.message_ids.len()
    }

    /// Returns the number of producers.
    pub fn producer_count(&self) -> usize {
        self.state.producers.len()
    }

    /// Returns the number of subscriptions.
    pub fn subscription_count(&self) -> usize {
        self.state.subscriptions.len()
    }

    /// Returns the means to list, replay and check the subscriptions' messages.
    pub fn backlogs(&self) -> Backlogs<'_> {
        Backlogs {
            state: &self.state,
            config: &self.config,
            epoch: self.epoch,
        }
    }

    /// Returns true if a subscription with this name exists.
    pub fn has_subscription(&self, name: &SubscriptionName) -> bool {
        self.state.subscriptions.get(name).is_some()
    }

    /// Returns a subscription's settings and counts. `now` is the hub's time, which decides what is due.
    pub fn subscription(&self, name: &SubscriptionName, now: Time) -> Option<SubscriptionStatus> {
        Some(self.status_of(self.state.subscriptions()?.get(name)?, now))
    }

    /// Returns the subscriptions that need an operator.
    pub fn degraded_subscriptions(&self) -> Vec<DegradedSubscription> {
        let held_max = self.config.held_messages_max;
        let mut degraded = Vec::new();
        for subscription in self.state.subscriptions.iter() {
            if is_degraded(subscription, &self.budget, held_max) {
                degraded.push(DegradedSubscription {
                    name: subscription.name().clone(),
                    is_stalled: is_stalled(subscription, &self.budget, held_max),
                    blocking_group: blocking_group(subscription, &self.budget, held_max).cloned(),
                });
            }
        }
        degraded
    }

    /// Returns the name of the subscription that the record at `created` has created, if it still exists.
    pub fn subscription_name(&self, created: Offset) -> Option<SubscriptionName> {
        Some(self.state.subscriptions()?.by_id(created)?.name().clone())
    }

    /// Returns up to `count_max` subscriptions in the order of their names, starting after the name `after`.
    pub fn subscriptions(
        &self,
        after: Option<&SubscriptionName>,
        count_max: usize,
        now: Time,
    ) -> Vec<SubscriptionStatus> {
        self.state
            .subscriptions
            .named_after(after)
            .take(count_max)
            .map(|subscription| self.status_of(subscription, now))
            .collect()
    }

    /// Returns the same as [`Hub::subscription`], together with the leases and the workers.
    pub fn subscription_details(
        &self,
        name: &SubscriptionName,
        now: Time,
    ) -> Option<SubscriptionDetails> {
        let subscription = self.state.subscriptions()?.get(name)?;
        Some(SubscriptionDetails::new(
            subscription,
            self.status_of(subscription, now),
        ))
    }

    fn status_of(&self, subscription: &Subscription, now: Time) -> SubscriptionStatus {
        SubscriptionStatus::new(
            subscription,
            &self.state,
            self.epoch,
            &self.budget,
            self.config.held_messages_max,
            now,
        )
    }

    /// Returns true if a session, which may have ended, has an open stream.
    pub fn has_session_streams(&self) -> bool {
        self.state.streams.has_any_of_sessions()
    }

    /// Returns the number of open streams in the whole hub.
    pub fn open_stream_count(&self) -> usize {
        self.state.streams.len()
    }

    /// Returns the number of cancels that wait for their streams to open.
    pub fn pending_cancel_count(&self) -> usize {
        self.state.streams.cancels.pending_count()
    }

    /// Returns the delivery audit's counts of published messages and duplicate requests. They include the
    /// duplicates that this gateway has answered without a record, and has not yet logged in a `Report` record.
    pub fn audit_hub(&self) -> PublishCounts {
        let mut counts = self.state.audit;
        let unlogged = self.shared.reports.unlogged_duplicates(&self.proposals);
        counts.suppressed = counts.suppressed.saturating_add(unlogged);
        counts
    }

    /// Returns the delivery audit's counts for some of the live and ended sessions, and the `cursor` for the
    /// next call. Start with a `cursor` of 0, and add up the counts until the returned cursor is `None`.
    pub fn audit_sessions(&self, cursor: u16) -> (DeliveryCounts, Option<u16>) {
        self.features.audit.audit(&self.sessions, cursor)
    }

    /// Returns the delivery audit's counts for one session. Returns `None` if there is no such session.
    pub fn audit_session(&self, id: &ConnectionId) -> Option<DeliveryCounts> {
        let session = &self.sessions[self.sessions.key_of(id)?];
        Some(audit::balance(session, self.sessions.owed_to(session)))
    }

    /// Returns true if records are still waiting to be applied, or history to be pruned. The driver must then
    /// serve other work and call [`Hub::handle`] with [`Input::Continue`](crate::hub::Input::Continue), and
    /// must supply no new records meanwhile.
    pub fn has_pending_records(&self) -> bool {
        !self.scheduler.is_idle() || self.state.needs_pruning()
    }

    /// Returns the offset of the last fully applied record.
    pub fn applied_offset(&self) -> Option<Offset> {
        // A partly applied record does not count.
        self.scheduler
            .bulk
            .as_ref()
            .map_or(self.state.applied(), |bulk| bulk.previous_offset)
    }

    /// Returns the latest timestamp of the records applied so far.
    pub fn time(&self) -> Time {
        self.state.time()
    }

    /// Returns the approximate size of the records applied since the hub was created or restored, in bytes.
    pub fn applied_bytes(&self) -> u64 {
        self.state.applied_bytes()
    }

    /// Returns the number of sessions, including those without a socket.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns a session's user id, or `None` if the session has no user or does not exist.
    pub fn user_of(&self, session: SessionHandle) -> Option<UserId> {
        self.sessions.get(session.key)?.identity.user_id.clone()
    }

    /// Returns the address that a session was opened from, or `None` if the session has a user or does not exist.
    pub fn address_of(&self, session: SessionHandle) -> Option<AddressTag> {
        self.sessions.get(session.key)?.identity.address
    }

    /// Returns a session's user and access token, or `None` if it does not exist.
    pub fn token_of(&self, id: &ConnectionId) -> Option<(Option<UserId>, SessionToken)> {
        let session = &self.sessions[self.sessions.key_of(id)?];
        let token = *session.features.token.current();
        Some((session.identity.user_id.clone(), token))
    }

    /// Returns true if the session exists, and a resume that names the token `token_id` does not renew it. Such a resume
    /// needs no [`NewToken`](crate::hub::NewToken).
    pub fn keeps_token(&self, id: &ConnectionId, token_id: u64) -> bool {
        let Some(key) = self.sessions.key_of(id) else {
            return false;
        };
        !renewal::is_renewal(&self.state.tokens, &self.sessions[key], token_id)
    }

    /// Returns the connection state for the `connect` event of a session's renewal, and the number of renewals that have
    /// replaced the state. Returns `None` if the session has no state, does not exist, or is suspended by a revocation.
    pub fn connection_state(&self, id: &ConnectionId) -> Option<(HandlerState, u32)> {
        let session = &self.sessions[self.sessions.key_of(id)?];
        let token = &session.features.token;
        if token.is_suspended_by_revocation() {
            return None;
        }
        Some((session.events.state()?.clone(), token.state_renewals()))
    }

    /// Checks a token for a session of this user against the revocations that this gateway has read.
    ///
    /// # Errors
    /// Fails if the token has been revoked.
    pub fn check_token(
        &self,
        user_id: Option<&UserId>,
        token: &SessionToken,
    ) -> Result<(), TokenRefusal> {
        self.state.tokens.check_token(user_id, token)
    }

    /// Returns true if `audience` contains a session in `Phase::Live`, that is, one that is neither finishing
    /// its last requests nor ending. Sessions without a socket count.
    pub fn has_session_in(&self, audience: &Audience) -> bool {
        self.sessions.has_live_in(audience)
    }

    /// Returns true if the session exists, is neither finishing its last requests nor ending, and has
    /// `permission` for `group`.
    pub fn has_permission(
        &self,
        id: &ConnectionId,
        permission: Permission,
        group: &GroupName,
    ) -> bool {
        self.sessions
            .find_live(id)
            .is_some_and(|session| session.permissions.allows(permission, group))
    }

    /// Finds the user's oldest session that [`Input::Evict`](crate::hub::Input::Evict) would end.
    pub fn oldest_evictable(&self, user_id: &UserId) -> Option<ConnectionId> {
        let sessions = self
            .sessions
            .keys_of_user(user_id.as_str())
            .map(|key| &self.sessions[key]);
        let own_boot = self.proposer.boot();
        let evictable =
            sessions.filter(|session| expiry::is_evictable(session, own_boot, &self.handoffs));
        let oldest = evictable.min_by_key(|session| session.opened_offset)?;
        Some(oldest.identity.connection_id.clone())
    }

    /// Returns true if the hub remembers the request with this key at `now`, so that it would not be executed
    /// again.
    pub fn is_duplicate_request(&self, key: &IdempotencyKey, now: Time) -> bool {
        matches!(self.state.dedup.look_up(key, now), Lookup::Duplicate(_))
    }

    /// Returns the outcome that a command with this key would get at `now` without being executed, or `None` if
    /// it would be executed.
    pub fn known_outcome(&self, key: &IdempotencyKey, now: Time) -> Option<CommandResult> {
        self.features
            .dedup
            .known_outcome(key, self.state.dedup.look_up(key, now))
    }

    /// Returns the `AppendKey` that identifies the record which the hub has proposed for the command `id`.
    /// Call it right after passing the command to `handle`, because only the newest proposed record is
    /// examined. Returns `None` if the command has no record of its own: it was answered at once, or is a
    /// duplicate that waits for the original request's outcome.
    pub fn last_proposed_key(&self, id: CommandId) -> Option<AppendKey> {
        let (_, last) = self.proposals.last_key_value()?;
        matches!(last.purpose, Purpose::Command { command, .. } if command == id)
            .then_some(last.record.key.append)
    }

    /// Returns true if no ack floor update is queued or in flight.
    pub fn are_ack_floors_flushed(&self) -> bool {
        self.features.ack_floor.is_flushed()
    }

    /// Returns the number of pending `disconnected` notifications.
    pub fn pending_notifications(&self) -> usize {
        self.features.webhooks.len()
    }

    /// Returns the number of `joined` and `left` events for event handlers that the log does not record as
    /// sent or dropped yet.
    pub fn pending_presence_events(&self) -> usize {
        self.features.presence.pending_events()
    }

    /// Returns true if there is capacity for another `disconnected` notification.
    pub fn has_notification_capacity(&self) -> bool {
        let application = self.budget.application();
        self.budget.notifications().admits(application, 1)
    }

    /// Returns the gateways that share the log, including those that are gone.
    pub fn nodes(&self) -> Vec<NodeCheckpoint> {
        self.state.nodes().to_checkpoint()
    }

    /// Returns true if the history of `group` has all that a reader has missed after message `part` at `position`.
    pub fn can_continue(
        &self,
        group: &GroupName,
        position: Position,
        part: u32,
        now: Time,
    ) -> bool {
        let offset = position.offset_in(self.epoch);
        offset.is_some_and(|offset| {
            reader::can_continue(&self.state, group, MessageRef { offset, part }, now)
        })
    }

    /// Returns true if the log has had the record from [`Hub::upgraded_record`].
    pub fn is_upgraded(&self) -> bool {
        self.state.is_upgraded()
    }

    /// Returns true if several gateways may write to the log.
    pub fn is_shared(&self) -> bool {
        self.state.is_shared()
    }

    /// Returns the leader, or `None` if there is none, as in a single gateway's log.
    pub fn leader(&self) -> Option<BootId> {
        self.state.nodes().leader()
    }

    /// Returns the highest version of a record that this gateway may append now.
    pub fn record_version(&self) -> u8 {
        self.role.record_version(&self.state)
    }

    /// Returns the session counts by holder.
    pub fn holder_counts(&self) -> HolderCounts {
        self.sessions.ownership().counts()
    }

    /// Returns true if this boot is the session's holder. A resume can then usually be accepted without
    /// waiting for an append.
    pub fn is_holder_of(&self, connection_id: &ConnectionId) -> bool {
        self.sessions
            .key_if_held_by(connection_id, self.proposer.boot())
            .is_some()
    }

    /// Among the sessions that have moved here, finds the one that has waited longest for its previous owner
    /// to hand it off. Returns that owner, and the offset of the `Attached` record that started the wait.
    pub fn oldest_awaited_handoff(&self) -> Option<(BootId, Offset)> {
        self.sessions.ownership().oldest_awaited_handoff()
    }
}
