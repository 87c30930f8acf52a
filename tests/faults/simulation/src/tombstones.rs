//! Checks the gateways' tombstones against the oracle, and counts the ways in which their sessions ended.
//!
//! The oracle never forgets a session, and goes on noting its requests after its end. So a tombstone is right if it
//! agrees with the oracle when it is given, and final if it still does once the world is idle.

use std::collections::BTreeMap;

use oncewire_core::hub::TombstoneLookup;
use oncewire_core::log::{
    Body, BootId, CommandRecord, EndReason, Offset, Record, SessionRecord, UserHash,
};
use oncewire_protocol::wire::{AckId, ConnectionId, Subprotocol, Tombstone};

use crate::Failure;
use crate::appends::requester_of;
use crate::coverage::Path;
use crate::fault_profile::SMALL_ACK_WINDOW_IDS;
use crate::node::HubLocation;
use crate::oracle::Session;
use crate::world::World;

/// A tombstone says nothing about ack ids from this one on.
const UNLISTED_FROM: AckId = 1 << 52;
/// The number of ranges that a tombstone must be able to list.
const RANGES: usize = 16;

/// The extended sessions of a hub.
#[derive(Default)]
pub struct Tombstones {
    sessions: BTreeMap<ConnectionId, Watched>,
}

impl Tombstones {
    /// Notes that a gateway was told to end the session for its user's limit. The log calls that an expiry too.
    pub fn note_displaced(&mut self, id: &ConnectionId) {
        if let Some(watched) = self.sessions.get_mut(id) {
            watched.is_displaced = true;
        }
    }
}

/// What has happened to a session, beyond what the oracle knows.
struct Watched {
    subprotocol: Subprotocol,
    user: Option<UserHash>,
    /// The boot that appended its latest record before the end.
    last_boot: Option<BootId>,
    /// Set once that boot has ended. True if it had a publish of the session in flight.
    lost_boot: Option<bool>,
    is_displaced: bool,
    is_revoked: bool,
    has_publish_behind_revocation: bool,
    end: Option<(Offset, EndReason)>,
    /// True if its end is one that leaves no tombstone, or its tombstone has been dropped.
    is_exempt: bool,
    /// The offset of the record that has emptied its hub.
    dropped_at: Option<Offset>,
    has_publish_behind_end: bool,
    /// The first tombstone that any gateway had for it.
    tombstone: Option<Tombstone>,
}

impl Watched {
    /// Follows one of the session's own records, which the oracle has applied.
    fn follow(&mut self, session: &Session, offset: Offset, record: &Record) -> Option<Path> {
        let boot = record.key.append.boot;
        match &record.body {
            Body::Session(SessionRecord::Opened(opened)) if session.opened_at == offset => {
                self.user = opened.identity.user_id.as_ref().map(UserHash::of);
                self.last_boot = Some(boot);
                // Without an ack window, there is nothing to list.
                self.is_exempt = opened.ack_window_size == 0;
            }
            Body::Session(SessionRecord::Ended {
                reason,
                may_show_rollback,
                ..
            }) if session.ended_at() == Some(offset) => {
                self.end = Some((offset, *reason));
                // A session that never got `connected` counts as closed by its client, and a violation that a restart
                // has interrupted as a rollback. The publisher notices if either is said of another session.
                self.is_exempt |= *reason == EndReason::ClientClosed || *may_show_rollback;
            }
            // Another end has overtaken the client's close, which then drops that end's tombstone.
            Body::Session(SessionRecord::Ended {
                reason: EndReason::ClientClosed,
                ..
            }) if self.end.is_some() => self.is_exempt = true,
            _ => {}
        }
        let execution = session.requests.get(&record.key.ack?.ack_id);
        if execution.is_some_and(|execution| execution.offset < offset) {
            // A second copy can't change the tombstone.
            return None;
        }
        self.has_publish_behind_revocation |= self.is_revoked;
        if self.end.is_none() {
            if execution.is_some() && self.last_boot.replace(boot) != Some(boot) {
                self.lost_boot = None;
            }
            return None;
        }
        self.has_publish_behind_end = true;
        Some(match execution {
            Some(_) => Path::LatePublishListed,
            None => Path::LatePublishFenced,
        })
    }

    /// Returns the way in which the session has ended.
    fn end_path(&self) -> Option<Path> {
        let (_, reason) = self.end?;
        let is_late = self.has_publish_behind_end;
        let (is_in_flight, plain, in_flight) = match (reason, self.lost_boot) {
            (EndReason::Expired, _) if self.is_displaced => {
                (is_late, Path::ToldDisplaced, Path::ToldDisplacedInFlight)
            }
            (EndReason::Expired, Some(had_publish)) => {
                (had_publish, Path::ToldGone, Path::ToldGoneInFlight)
            }
            (EndReason::Expired, None) => (is_late, Path::ToldExpired, Path::ToldExpiredInFlight),
            (EndReason::OutboxFull, _) => (is_late, Path::ToldOverflow, Path::ToldOverflowInFlight),
            (EndReason::Evicted, _) => (is_late, Path::ToldEvicted, Path::ToldEvictedInFlight),
            (EndReason::ClosedByApplication, _) => {
                (is_late, Path::ToldClosed, Path::ToldClosedInFlight)
            }
            // This end waits for the session's batch, so it is the revocation that overtakes publishes.
            (EndReason::TokenRevoked, _) => (
                self.has_publish_behind_revocation,
                Path::ToldRevoked,
                Path::ToldRevokedInFlight,
            ),
            (EndReason::ProtocolViolation, _) => return Some(Path::ToldViolation),
            (EndReason::ClientClosed | EndReason::Stopped | EndReason::TokenExpired, _) => {
                return None;
            }
        };
        Some(if is_in_flight { in_flight } else { plain })
    }
}

impl World {
    /// Starts to watch a session that is about to be opened.
    pub(crate) fn expect_tombstone(
        &mut self,
        hub: usize,
        id: &ConnectionId,
        subprotocol: Subprotocol,
    ) {
        let watched = Watched {
            subprotocol,
            user: None,
            last_boot: None,
            lost_boot: None,
            is_displaced: false,
            is_revoked: false,
            has_publish_behind_revocation: false,
            end: None,
            is_exempt: false,
            dropped_at: None,
            has_publish_behind_end: false,
            tombstone: None,
        };
        let sessions = &mut self.hubs[hub].tombstones.sessions;
        sessions.insert(id.clone(), watched);
    }

    /// Follows a record that the oracle has just applied.
    pub(crate) fn follow_session_ends(&mut self, hub: usize, offset: Offset, record: &Record) {
        if let Body::Command(CommandRecord::Closed { .. } | CommandRecord::Emptied { .. }) =
            record.body
        {
            return self.follow_closes(hub, offset, record);
        }
        let state = &mut self.hubs[hub];
        let sessions = &mut state.tombstones.sessions;
        let id = match &record.body {
            Body::Command(CommandRecord::TokensRevoked { revocation, .. }) => {
                for watched in sessions.values_mut() {
                    watched.is_revoked |= watched.user == Some(revocation.user);
                }
                return;
            }
            body => body.connection_id(),
        };
        let Some(id) = id else { return };
        let (Some(watched), Some(session)) = (sessions.get_mut(id), state.oracle.sessions.get(id))
        else {
            return;
        };
        if let Some(path) = watched.follow(session, offset, record) {
            self.cover(path);
        }
    }

    /// Follows a record with which the application closes sessions, or empties the hub.
    fn follow_closes(&mut self, hub: usize, offset: Offset, record: &Record) {
        let state = &mut self.hubs[hub];
        for (id, session) in &state.oracle.sessions {
            let is_closed = session.ended_at() == Some(offset);
            if is_closed {
                self.closed_by_application.insert(id.to_string());
            }
            let Some(watched) = state.tombstones.sessions.get_mut(id) else {
                continue;
            };
            if is_closed {
                watched.end = Some((offset, EndReason::ClosedByApplication));
            }
            if record.body.empties_hub() && state.oracle.emptied_at() == Some(offset) {
                watched.is_exempt = true;
                watched.dropped_at.get_or_insert(offset);
            }
        }
    }

    /// Marks the live sessions of a process that is ending. An append is in flight until it is resolved.
    pub(crate) fn note_gateway_gone(&mut self, at: HubLocation) {
        let node = &self.nodes[at];
        let doubts = &self.session_doubts;
        for (id, watched) in &mut self.hubs[at.hub].tombstones.sessions {
            if watched.end.is_some() || watched.last_boot != Some(node.boot()) {
                continue;
            }
            let mut records = node.appends.iter().flat_map(|append| &append.records);
            let is_appending = records.any(|record| requester_of(record) == Some(id));
            let is_in_doubt = doubts
                .get(id)
                .is_some_and(|doubt| doubt.is_unresolved(self.now_us));
            watched.lost_boot = Some(is_appending || is_in_doubt);
        }
    }

    /// Checks what a gateway answers to a resume that its hub has refused.
    pub(crate) fn check_answer(
        &mut self,
        at: HubLocation,
        id: &ConnectionId,
        lookup: &TombstoneLookup,
    ) {
        let Some(watched) = self.hubs[at.hub].tombstones.sessions.get(id) else {
            if *lookup != TombstoneLookup::Absent {
                self.fail_tombstone(at, id, &format!("it is not extended, and has {lookup:?}"));
            }
            return;
        };
        let applied = self.nodes[at].task().hub().applied_offset();
        let is_end_applied = watched.end.is_some_and(|(end, _)| Some(end) <= applied);
        let is_dropped = watched.dropped_at.is_some_and(|at| Some(at) <= applied);
        match lookup {
            TombstoneLookup::Found(_) if is_dropped => {
                self.fail_tombstone(at, id, "it has outlived the emptying of its hub")
            }
            TombstoneLookup::Found(tombstone) => {
                if let Some(path) = watched.end_path() {
                    self.cover(path);
                }
                if tombstone.known_from > 1 {
                    self.cover(Path::TombstoneTruncated);
                }
                self.check_tombstone(at, id, tombstone);
            }
            TombstoneLookup::Pending if is_end_applied => self.cover(Path::TombstoneNotFinal),
            TombstoneLookup::Pending => {}
            TombstoneLookup::Absent if watched.is_exempt => {}
            TombstoneLookup::Absent => self.fail_tombstone(at, id, "a resume gets none"),
        }
    }

    /// Checks that a hub has a tombstone for each end that it has applied, and that the final ones are right.
    pub(crate) fn audit_tombstones(&mut self, at: HubLocation) {
        for (id, _, lookup) in self.look_up_ended(at) {
            match lookup {
                TombstoneLookup::Found(tombstone) => self.check_tombstone(at, &id, &tombstone),
                TombstoneLookup::Pending => {}
                TombstoneLookup::Absent => self.fail_tombstone(at, &id, "it has none"),
            }
        }
    }

    /// Audits a hub that has just started.
    pub(crate) fn check_restored_tombstones(&mut self, at: HubLocation) {
        for (_, end, lookup) in self.look_up_ended(at) {
            let is_trimmed = self.hubs[at.hub].log.record_at(end).is_none();
            if is_trimmed && matches!(lookup, TombstoneLookup::Found(_)) {
                self.coverage.increment(Path::TombstoneRestored);
            }
        }
        self.audit_tombstones(at);
    }

    /// Checks that each gateway of the idle world has all tombstones, whether or not a client has asked for them.
    pub(crate) fn check_final_tombstones(&mut self) {
        for at in HubLocation::all(self.nodes.len()) {
            for (id, _, lookup) in self.look_up_ended(at) {
                match lookup {
                    TombstoneLookup::Found(tombstone) => self.check_tombstone(at, &id, &tombstone),
                    _ => self.fail_tombstone(at, &id, &format!("it stays {lookup:?}")),
                }
            }
        }
    }

    /// Looks up the sessions that must have a tombstone at a hub. Returns each with the offset of its end.
    fn look_up_ended(&self, at: HubLocation) -> Vec<(ConnectionId, Offset, TombstoneLookup)> {
        let mut lookups = Vec::new();
        let Some(hub) = self.nodes[at].hub() else {
            return lookups;
        };
        for (id, watched) in &self.hubs[at.hub].tombstones.sessions {
            if let Some((end, _)) = watched.end
                && !watched.is_exempt
                && Some(end) <= hub.applied_offset()
            {
                let lookup = hub.tombstone(id, watched.subprotocol, None, self.hub_time(at));
                lookups.push((id.clone(), end, lookup));
            }
        }
        lookups
    }

    /// Compares a tombstone with the oracle, and with the first one that the session had.
    fn check_tombstone(&mut self, at: HubLocation, id: &ConnectionId, tombstone: &Tombstone) {
        let state = &mut self.hubs[at.hub];
        let (Some(watched), Some(session)) = (
            state.tombstones.sessions.get_mut(id),
            state.oracle.sessions.get(id),
        ) else {
            return self.fail_tombstone(at, id, "it was never opened");
        };
        let first = watched.tombstone.get_or_insert_with(|| tombstone.clone());
        let problem = if first == tombstone {
            find_contradiction(tombstone, session)
        } else {
            Some(format!("it was {first:?}"))
        };
        if let Some(problem) = problem {
            self.fail_tombstone(at, id, &format!("it has {tombstone:?}, but {problem}"));
        }
    }

    fn fail_tombstone(&mut self, at: HubLocation, id: &ConnectionId, what: &str) {
        self.fail(Failure::Tombstone(format!("{id} at {at}: {what}")));
    }
}

/// Describes how a tombstone differs from what the log has executed so far, if it does.
fn find_contradiction(tombstone: &Tombstone, session: &Session) -> Option<String> {
    if session.ended_at().is_none() {
        return Some("it has not ended".to_owned());
    }
    let listable = session.requests.range(..UNLISTED_FROM);
    let executed: Vec<AckId> = listable.map(|(id, _)| *id).collect();
    let listed = tombstone.executed.iter().cloned().flatten();
    let known = executed.iter().filter(|id| **id >= tombstone.known_from);
    if !known.copied().eq(listed) {
        return Some(format!("the log has executed {executed:?}"));
    }
    // A tombstone that knows nothing would contradict nothing.
    let range_count = executed.chunk_by(|id, next| id + 1 == *next).count();
    let fits_window = session.requests.len() <= SMALL_ACK_WINDOW_IDS as usize;
    let must_know_all = range_count <= RANGES && fits_window;
    (must_know_all && tombstone.known_from > 1).then(|| format!("{executed:?} would fit"))
}
