//! A session's state for the retry guard, which recognises a request that is retried under a new ack id.
//!
//! After a socket drops, the official clients repeat each request whose ack they missed, and give it a new
//! ack id. The guard therefore lists the executed requests whose ack may not have arrived. Such a request is
//! unconfirmed until a pong answers a ping that followed its ack. When the session gets a new socket, its
//! unconfirmed requests become suspects. During the guard period after the resume, each suspect can be
//! claimed by one request with the same fingerprint (a hash of its content). That request counts as a
//! retry, and is not executed.
//!
//! ```text
//! executed --> unconfirmed --pong--> forgotten
//!                  | new socket
//!                  v
//!               suspect --retry--> replaced by the retry, which is unconfirmed in turn
//!                  '--pong after the guard period--> forgotten
//! ```
//! A suspect is forgotten only on a pong, never by time alone: the retry may have gone into a dead socket,
//! and will then follow the next resume.
//!
//! The list of unconfirmed requests is part of the fold, so it survives a restart or a move to another
//! gateway. Only the session's holder knows which of them are suspects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use super::sdk_socket::SdkSocket;
use crate::hub::features::HubRules;
use crate::log::{AckKey, Fingerprint, Offset, Time};
use crate::session::{Arrival, AttachId, Ping};
use crate::wire::{AckId, Upstream};

/// The maximum number of suspects, and also of unconfirmed requests on the current socket. The oldest are
/// forgotten first. The limits are separate, so that a burst after a resume can't displace the suspects.
pub const UNCONFIRMED_MAX: usize = 10_000;

/// The guard period of a session with receipts, in milliseconds, and that for a client which retries late.
const RECEIPTS_PERIOD_MS: u64 = 10_000;
const RECEIPTS_LATE_PERIOD_MS: u64 = 60_000;

/// The approximate memory of a suspect and its index entry, in bytes.
const SUSPECT_BYTES: usize = 96;

/// The retry guard of one session.
#[derive(Debug, Default)]
pub struct RetryGuard {
    /// The socket whose requests are being executed.
    socket: AttachId,
    /// The unconfirmed requests, including the suspects. `None` while there are none, which is always the
    /// case in a hub that does not use the retry guard.
    list: Option<Box<Unconfirmed>>,
    /// `None` until the session resumes or gets receipts.
    client: Option<Box<GuardedClient>>,
}

/// What the guard knows of a session's client.
#[derive(Debug)]
struct GuardedClient {
    /// The start of the guard period. It is moved forward by the time for which the gateway had stopped
    /// reading the socket, so that this time does not count.
    period_start: Time,
    /// Set while the tracked requests have receipts: the offset up to which pongs have confirmed them. Part of the fold.
    receipts_confirmed: Option<Offset>,
    /// The offset in the receipt with which the client has last resumed, or 0.
    seen_through: Offset,
    /// See [`ResumeOptions::retries_late`](crate::hub::ResumeOptions::retries_late).
    retries_late: bool,
    /// The last socket on this gateway that was recognised as an SDK's.
    sdk: Option<Box<SdkSocket>>,
}

impl GuardedClient {
    const UNKNOWN: Self = Self {
        period_start: Time(0),
        receipts_confirmed: None,
        seen_through: Offset(0),
        retries_late: false,
        sdk: None,
    };
}

/// The unconfirmed requests of a session.
#[derive(Debug, Default)]
struct Unconfirmed {
    /// The requests of earlier sockets, by the offset of their record.
    suspects: BTreeMap<Offset, AckKey>,
    /// The suspects that no request has claimed yet. Maps a suspect's fingerprint and offset to its ack id.
    unclaimed: BTreeMap<(Fingerprint, Offset), AckId>,
    /// The requests of the current socket, oldest first.
    recent: VecDeque<(Offset, AckKey)>,
    /// The time at which the gateway stopped reading the socket because of backpressure, if that was during
    /// the guard period. `None` once it reads again.
    stopped_at: Option<Time>,
}

impl RetryGuard {
    /// Restores the unconfirmed requests from a checkpoint, all as suspects. Keeps the newest `2 *
    /// UNCONFIRMED_MAX`, because a checkpoint lists up to `UNCONFIRMED_MAX` suspects and as many requests of
    /// the last socket. None can be claimed until `switch_socket` has been called for a new socket.
    pub fn restore(requests: Vec<(Offset, AckKey)>, receipts_confirmed: Option<Offset>) -> Self {
        let suspects: BTreeMap<_, _> = requests
            .into_iter()
            .rev()
            .take(2 * UNCONFIRMED_MAX)
            .collect();
        let list = (!suspects.is_empty()).then(|| {
            Box::new(Unconfirmed {
                suspects,
                ..Unconfirmed::default()
            })
        });
        let client = receipts_confirmed.map(|_| {
            Box::new(GuardedClient {
                receipts_confirmed,
                ..GuardedClient::UNKNOWN
            })
        });
        Self {
            list,
            client,
            ..Self::default()
        }
    }

    #[inline]
    fn client(&self) -> &GuardedClient {
        self.client.as_deref().unwrap_or(&GuardedClient::UNKNOWN)
    }

    fn client_mut(&mut self) -> &mut GuardedClient {
        self.client
            .get_or_insert_with(|| Box::new(GuardedClient::UNKNOWN))
    }

    /// Returns the offset up to which pongs have confirmed the tracked requests, if those have receipts.
    pub fn receipts_confirmed(&self) -> Option<Offset> {
        self.client().receipts_confirmed
    }

    /// Returns the offset in the receipt with which the client has last resumed, or 0.
    pub(super) fn seen_through(&self) -> Offset {
        self.client().seen_through
    }

    /// Returns the last socket on this gateway that was recognised as an SDK's.
    #[inline]
    pub(super) fn sdk(&self) -> Option<&SdkSocket> {
        self.client.as_ref()?.sdk.as_deref()
    }

    /// See [`Self::sdk`].
    #[inline]
    pub(super) fn sdk_mut(&mut self) -> Option<&mut SdkSocket> {
        self.client.as_mut()?.sdk.as_deref_mut()
    }

    /// Replaces the recognised socket.
    pub(super) fn set_sdk(&mut self, sdk: SdkSocket) {
        self.client_mut().sdk = Some(Box::new(sdk));
    }

    /// Returns the unconfirmed requests, including the suspects, oldest first. Each has the offset of its
    /// record.
    pub fn to_checkpoint(&self) -> Vec<(Offset, AckKey)> {
        let Some(list) = &self.list else {
            return Vec::new();
        };
        list.suspects
            .iter()
            .map(|(offset, ack)| (*offset, *ack))
            .chain(list.recent.iter().copied())
            .collect()
    }

    /// Returns true if no request is unconfirmed or a suspect.
    pub fn is_empty(&self) -> bool {
        self.list.is_none()
    }

    /// Returns the approximate size in memory, in bytes. Each unconfirmed request counts as the suspect that a resume
    /// or a restore would make of it.
    pub fn memory_bytes(&self) -> usize {
        let sdk_bytes = self.sdk().map_or(0, SdkSocket::memory_bytes);
        let list_bytes = self.list.as_ref().map_or(0, |list| {
            let buffer_bytes = list.recent.capacity() * size_of::<(Offset, AckKey)>();
            let recent_bytes = buffer_bytes.max(list.recent.len() * SUSPECT_BYTES);
            list.suspects.len() * SUSPECT_BYTES + recent_bytes
        });
        sdk_bytes + list_bytes
    }

    /// Returns true if the tracked requests have receipts.
    #[inline]
    pub fn has_receipts(&self) -> bool {
        self.receipts_confirmed().is_some()
    }

    /// Says whether the next tracked request has a receipt. A change forgets the earlier ones, whose rules differ.
    pub fn set_has_receipts(&mut self, has_receipts: bool) {
        if has_receipts != self.has_receipts() {
            self.list = None;
            self.client_mut().receipts_confirmed = has_receipts.then_some(Offset(0));
        }
    }

    /// Returns true while the probe for receipts holds acks back.
    pub fn is_probing(&self) -> bool {
        self.sdk().is_some_and(SdkSocket::is_probing)
    }

    /// Returns the length of the guard period, in milliseconds.
    pub fn period_ms(&self, rules: &HubRules) -> u64 {
        match (self.has_receipts(), self.client().retries_late) {
            (false, _) => rules.guard_period_ms(),
            (true, false) => RECEIPTS_PERIOD_MS,
            (true, true) => RECEIPTS_LATE_PERIOD_MS,
        }
    }

    /// Returns the offset for a receipt on the recognised socket: that of its newest request, or with `may_be_suspect`
    /// of any socket's.
    pub(super) fn newest_for_receipt(&self, may_be_suspect: bool) -> Option<Offset> {
        let list = self.list.as_ref()?;
        if !self.has_receipts() || self.sdk()?.socket != self.socket {
            return None;
        }
        let recent = list.recent.back().map(|(offset, _)| offset);
        let suspect = list.suspects.keys().next_back().filter(|_| may_be_suspect);
        recent.or(suspect).copied()
    }

    /// Lets no later request claim a suspect. Returns true if there are any.
    pub fn give_up_suspects(&mut self) -> bool {
        self.list.as_mut().is_some_and(|list| {
            list.unclaimed.clear();
            !list.suspects.is_empty()
        })
    }

    /// Forgets the requests in a range of offsets, because a pong has confirmed them.
    pub fn confirm(&mut self, offsets: RangeInclusive<Offset>) {
        if let Some(confirmed) = self.receipts_confirmed() {
            self.client_mut().receipts_confirmed = Some(confirmed.max(*offsets.end()));
        }
        self.remove(offsets);
    }

    /// Adds a request as unconfirmed, once its record at `offset` is applied. At `UNCONFIRMED_MAX`, forgets
    /// the current socket's oldest request.
    pub fn insert(&mut self, offset: Offset, ack: AckKey) {
        let recent = &mut self.list.get_or_insert_default().recent;
        if recent.len() == UNCONFIRMED_MAX {
            recent.pop_front();
        }
        recent.push_back((offset, ack));
    }

    /// Forgets the requests whose records are in a range of offsets.
    pub fn remove(&mut self, offsets: RangeInclusive<Offset>) {
        if offsets.is_empty() {
            return;
        }
        let Some(list) = &mut self.list else {
            return;
        };
        let start = list
            .recent
            .partition_point(|(offset, _)| offset < offsets.start());
        let end = list
            .recent
            .partition_point(|(offset, _)| offset <= offsets.end());
        list.recent.drain(start..end);
        for (offset, ack) in list.suspects.extract_if(offsets, |_, _| true) {
            list.unclaimed.remove(&(ack.fingerprint, offset));
        }
        self.list
            .take_if(|list| list.suspects.is_empty() && list.recent.is_empty());
    }

    /// Starts the guard period, because a socket has resumed the session with a token that may have a `receipt`.
    pub fn on_resume(&mut self, now: Time, receipt: Option<Offset>, retries_late: bool) {
        let client = self.client_mut();
        client.seen_through = receipt.unwrap_or_default();
        client.retries_late = retries_late;
        self.start_period(now);
    }

    fn start_period(&mut self, now: Time) {
        self.client_mut().period_start = now;
        if let Some(list) = &mut self.list {
            list.stopped_at = None;
        }
    }

    /// Returns the last time at which a request may arrive and still claim a suspect. `period_ms` is the length of the
    /// guard period.
    fn period_end(&self, period_ms: u64) -> Time {
        self.client().period_start.plus_ms(period_ms)
    }

    /// Returns true if `socket` is the one whose requests are being executed.
    pub fn is_serving(&self, socket: AttachId) -> bool {
        self.socket == socket
    }

    /// Makes `socket` the one whose requests are being executed. If that is a change, turns all unconfirmed
    /// requests into suspects. Call it only when every request of earlier sockets is resolved, on this
    /// gateway and on any previous owner.
    pub fn switch_socket(&mut self, socket: AttachId) {
        if std::mem::replace(&mut self.socket, socket) != socket
            && let Some(list) = &mut self.list
        {
            list.suspects.extend(std::mem::take(&mut list.recent));
            while list.suspects.len() > UNCONFIRMED_MAX {
                list.suspects.pop_first();
            }
            // A token from before a confirmed ack shows that the client ignores receipts.
            let client = self.client.as_deref().unwrap_or(&GuardedClient::UNKNOWN);
            let seen_through = client.seen_through;
            let is_unseen = |offset: Offset| match client.receipts_confirmed {
                Some(confirmed) => confirmed <= seen_through && seen_through < offset,
                None => true,
            };
            let suspects = list
                .suspects
                .iter()
                .filter(|(offset, _)| is_unseen(**offset));
            list.unclaimed = suspects
                .map(|(offset, ack)| ((ack.fingerprint, *offset), ack.ack_id))
                .collect();
        }
    }

    /// Claims the oldest suspect that `request` is a retry of, and returns its offset. `ack` holds the
    /// request's ack id and fingerprint, and `period_ms` is the length of the guard period. Returns `None` if
    /// there is no such suspect, or if the request arrived after the guard period.
    pub fn claim(
        &mut self,
        request: &Upstream,
        ack: AckKey,
        arrived_at: Time,
        period_ms: u64,
    ) -> Option<Offset> {
        let key = self.claimable(
            request,
            || ack.fingerprint,
            arrived_at,
            period_ms,
            &BTreeSet::new(),
        )?;
        self.list.as_mut()?.unclaimed.remove(&key).map(|_| key.1)
    }

    /// Predicts whether the waiting `request` will claim a suspect when it is validated, without claiming it.
    /// `period_ms` is the length of the guard period. `claimed_ahead` holds the offsets of the suspects that
    /// the requests ahead of it will claim. If the result is true, the offset of this request's suspect is
    /// added to that set.
    pub fn will_claim(
        &self,
        request: &Upstream,
        arrival: Arrival,
        period_ms: u64,
        claimed_ahead: &mut BTreeSet<Offset>,
    ) -> bool {
        self.is_serving(arrival.socket)
            && request.ack_id().is_some()
            && self
                .claimable(
                    request,
                    || Fingerprint::of(request),
                    arrival.time,
                    period_ms,
                    claimed_ahead,
                )
                .is_some_and(|(_, offset)| claimed_ahead.insert(offset))
    }

    /// Returns the key in `Unconfirmed::unclaimed` of the oldest suspect that `request` may claim, other than
    /// the suspects whose offsets are in `excluded`. `fingerprint` computes the request's fingerprint.
    /// Returns `None` if there is no such suspect, or if the request arrived after the guard period.
    #[inline]
    fn claimable(
        &self,
        request: &Upstream,
        fingerprint: impl FnOnce() -> Fingerprint,
        arrived_at: Time,
        period_ms: u64,
        excluded: &BTreeSet<Offset>,
    ) -> Option<(Fingerprint, Offset)> {
        let list = self
            .list
            .as_ref()
            .filter(|list| !list.unclaimed.is_empty())?;
        if arrived_at > self.period_end(period_ms) {
            return None;
        }
        // The Python client leaves `noEcho` out of its retries, so also look for a suspect that differs only
        // in that flag.
        let mut with_other_echo = request.clone();
        if let Upstream::SendToGroup { no_echo, .. } = &mut with_other_echo {
            *no_echo = !*no_echo;
        }
        let oldest = |fingerprint| {
            list.unclaimed_with(fingerprint)
                .map(|(key, _)| key)
                .find(|key| !excluded.contains(&key.1))
        };
        let fingerprints = [fingerprint(), Fingerprint::of(&with_other_echo)];
        let matches = fingerprints.into_iter().filter_map(oldest);
        let found = matches.min_by_key(|(_, offset)| *offset)?;
        // With receipts, retries must come in order. So a suspect has no unclaimed one right before it.
        let previous = list.suspects.range(..found.1).next_back();
        let is_overtaking = previous.is_some_and(|(offset, ack)| {
            list.unclaimed.contains_key(&(ack.fingerprint, *offset)) && !excluded.contains(offset)
        });
        (!self.has_receipts() || !is_overtaking).then_some(found)
    }

    /// Returns true if `ack` is the oldest suspect with its fingerprint that can still be claimed.
    pub fn is_next_suspect(&self, ack: AckKey) -> bool {
        let Some(list) = &self.list else { return false };
        let oldest = list.unclaimed_with(ack.fingerprint).next();
        oldest.is_some_and(|(_, ack_id)| ack_id == ack.ack_id)
    }

    /// Handles a request that was resent with its original ack id. If the original is a suspect, it can no
    /// longer be claimed: no retry under a new id will follow, so a later request with equal content is a new
    /// one.
    pub fn on_resent(&mut self, ack: AckKey) {
        let Some(list) = &mut self.list else { return };
        // Clients resend in order, so the suspect is the oldest with its fingerprint.
        let oldest = list.unclaimed_with(ack.fingerprint).next();
        if let Some((key, _)) = oldest.filter(|(_, ack_id)| *ack_id == ack.ack_id) {
            list.unclaimed.remove(&key);
        }
    }

    /// Handles a batch of requests that could not be appended. `claimed` yields the offsets of the suspects
    /// that the batch's requests had claimed. The client will retry those requests once more, so these
    /// suspects can be claimed again, and the guard period restarts.
    pub fn on_append_failed(&mut self, now: Time, claimed: impl Iterator<Item = Offset>) {
        if let Some(list) = &mut self.list {
            let suspects = claimed.filter_map(|offset| list.suspects.get_key_value(&offset));
            list.unclaimed
                .extend(suspects.map(|(offset, ack)| ((ack.fingerprint, *offset), ack.ack_id)));
            self.start_period(now);
        }
    }

    /// Records that the gateway has stopped reading the socket, or reads it again. If it stops during the
    /// guard period, the period is paused meanwhile, because a retry may be waiting unread.
    pub fn set_reading_stopped(&mut self, now: Time, is_stopped: bool, period_ms: u64) {
        if let Some(stopped_at) = self.list.as_mut().and_then(|list| list.stopped_at.take()) {
            let start = &mut self.client_mut().period_start;
            *start = start.plus_ms(now.0.saturating_sub(stopped_at.0));
        }
        let is_paused = is_stopped && now <= self.period_end(period_ms);
        if let Some(list) = &mut self.list {
            list.stopped_at = is_paused.then_some(now);
        }
    }

    /// Returns the ping to send now, or `None` if a pong would not let the guard forget any request.
    /// `period_ms` is the length of the guard period.
    pub fn next_ping(&self, now: Time, period_ms: u64) -> Option<Ping> {
        let list = self.list.as_ref()?;
        let through = match list.recent.back() {
            Some((offset, _)) => offset,
            None if now > self.period_end(period_ms) => list.suspects.keys().next_back()?,
            None => return None,
        };
        Some(Ping {
            through: *through,
            sent_at: now,
        })
    }

    /// Returns the range of record offsets whose requests can be forgotten now that the pong to `ping` has
    /// arrived, or `None` if there are none. `oldest_pending` is the arrival time of the session's oldest
    /// pending request, and `period_ms` is the length of the guard period.
    ///
    /// The range ends no later than `ping.through`, the offset of the newest request that the ping was sent
    /// to confirm. It includes the suspects only if no retry can claim them any more: the ping was sent after
    /// the guard period, and no request that arrived within that period is pending.
    pub fn confirmed_by(
        &self,
        ping: Ping,
        oldest_pending: Option<Time>,
        period_ms: u64,
    ) -> Option<RangeInclusive<Offset>> {
        let list = self.list.as_ref()?;
        let period_end = self.period_end(period_ms);
        let is_over =
            ping.sent_at > period_end && oldest_pending.is_none_or(|time| time > period_end);
        let last_suspect = list.suspects.keys().next_back();
        let last = list
            .recent
            .back()
            .map(|(offset, _)| offset)
            .or(last_suspect)?;
        let first = match last_suspect {
            Some(offset) if !is_over => offset.0.saturating_add(1),
            _ => 1,
        };
        Some(Offset(first)..=ping.through.min(*last)).filter(|offsets| !offsets.is_empty())
    }
}

impl Unconfirmed {
    /// Iterates over the entries of `unclaimed` with this fingerprint, oldest first.
    fn unclaimed_with(
        &self,
        fingerprint: Fingerprint,
    ) -> impl Iterator<Item = ((Fingerprint, Offset), AckId)> {
        let entries = self
            .unclaimed
            .range((fingerprint, Offset(0))..=(fingerprint, Offset(u64::MAX)));
        entries.map(|(key, ack_id)| (*key, *ack_id))
    }
}
