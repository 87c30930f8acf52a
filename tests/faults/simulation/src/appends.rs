//! Simulates appends, their failures, and the delivery of durable records to the hubs.

use std::sync::Arc;

use oncewire_core::log::{
    AckRecord, Body, ClusterRecord, CommandRecord, Configured, EndReason, FailureCertainty,
    MessageRecord, Offset, Record, SessionRecord, WebhookRecord,
};
use oncewire_protocol::wire::ConnectionId;

use crate::coverage::Path;
use crate::log::{Append, AppendOutcome, Appender};
use crate::node::HubLocation;
use crate::world::{Event, HubEvent, World};

/// A period in which the outcome of each append with a request of one session is unknown. Other appends overtake
/// those, among them the one that ends the session.
pub struct SessionDoubt {
    until_us: u64,
    has_hit: bool,
}

impl SessionDoubt {
    /// Returns true if it keeps an append from being resolved.
    pub fn is_unresolved(&self, now_us: u64) -> bool {
        self.has_hit && now_us < self.until_us
    }
}

/// Returns the session whose request a record executes, if the request has an ack id.
pub fn requester_of(record: &Record) -> Option<&ConnectionId> {
    record.key.ack.and(record.body.connection_id())
}

impl World {
    /// Starts a `SessionDoubt`, which often outlasts the session's retention.
    pub(crate) fn cast_doubt(&mut self, id: ConnectionId) {
        let doubt = SessionDoubt {
            until_us: self.now_us + self.random.within((300_000, 3_000_000)),
            has_hit: false,
        };
        self.session_doubts.entry(id).or_insert(doubt);
    }

    pub(crate) fn append(
        &mut self,
        at: HubLocation,
        appender: Appender,
        records: Vec<Arc<Record>>,
    ) {
        let append_outcome = self
            .draw_doubt(&records)
            .unwrap_or_else(|| self.draw_outcome(records.len()));
        if let Appender::Hub(_) = &appender {
            let doubts = &mut self.nodes[at].in_doubt;
            let mut counters = records.iter().map(|record| record.key.append.counter);
            match append_outcome.failure() {
                Some(FailureCertainty::Definite)
                    if counters.any(|counter| doubts.contains(&counter)) =>
                {
                    self.cover(Path::RetryRefused)
                }
                Some(FailureCertainty::Indefinite) => {
                    doubts.extend(counters);
                }
                _ => {}
            }
        }
        let delay_us = self.random.within((
            self.profile.append_ms.0 * 1000,
            self.profile.append_ms.1 * 1000 + 50,
        ));
        let at_us = self.nodes[at].last_append_us.max(self.now_us + delay_us);
        self.nodes[at].last_append_us = at_us;
        self.trace.line(self.now_us, || {
            format!(
                "  append at {at} by {appender:?}: {append_outcome:?} {}",
                summary(&records)
            )
        });
        self.nodes[at].appends.push_back(Append {
            appender,
            records,
            outcome: append_outcome,
        });
        self.schedule_at(at_us, self.event_for(at, HubEvent::Append));
    }

    /// Returns the outcome of an append that a `SessionDoubt` applies to. Nothing is stored before that is over.
    fn draw_doubt(&mut self, records: &[Arc<Record>]) -> Option<AppendOutcome> {
        self.session_doubts
            .retain(|_, doubt| self.now_us < doubt.until_us);
        let mut requesters = records.iter().filter_map(|record| requester_of(record));
        let id = requesters.find(|id| self.session_doubts.contains_key(*id))?;
        let doubt = self.session_doubts.get_mut(id)?;
        doubt.has_hit = true;
        let after_ms = (doubt.until_us - self.now_us) / 1000 + self.random.below(500);
        let landing = self.random.pick(&[0, 1, records.len()]);
        Some(AppendOutcome::Late(landing, after_ms))
    }

    fn draw_outcome(&mut self, records: usize) -> AppendOutcome {
        let landing = self.random.below(records as u64 + 1) as usize;
        if self.now_us < self.outage_until {
            return match self.random.below(4) {
                0 => AppendOutcome::InDoubt(0),
                1 => AppendOutcome::Late(landing, self.random.within((1, 2_000))),
                _ => AppendOutcome::Refused,
            };
        }
        let draw = self.random.below(1000);
        if draw < self.profile.append_refused {
            AppendOutcome::Refused
        } else if draw < self.profile.append_refused + self.profile.append_in_doubt {
            if self.random.permille(self.profile.append_late) {
                AppendOutcome::Late(landing, self.random.within((1, 900)))
            } else {
                AppendOutcome::InDoubt(landing)
            }
        } else {
            AppendOutcome::Lands
        }
    }

    pub(crate) fn on_append_done(&mut self, at: HubLocation) {
        let Some(Append {
            appender,
            records,
            outcome: append_outcome,
        }) = self.nodes[at].appends.pop_front()
        else {
            return;
        };
        match append_outcome {
            AppendOutcome::Lands => self.land(at, &records),
            AppendOutcome::Refused => self.cover(Path::AppendRefused),
            AppendOutcome::InDoubt(landing) => {
                self.cover(match landing {
                    0 => Path::AppendInDoubtNothing,
                    all if all == records.len() => Path::AppendInDoubtAll,
                    _ => Path::AppendInDoubtPrefix,
                });
                self.land(at, &records[..landing]);
            }
            AppendOutcome::Late(landing, after_ms) => {
                self.land_later(at, records[..landing].to_vec(), (after_ms, after_ms))
            }
        }
        let outcome = append_outcome.failure().map_or(Ok(()), Err);
        if let Err(certainty) = outcome {
            self.count_failure(&appender, &records, certainty);
        }
        match appender {
            Appender::Boot if outcome.is_err() => {
                self.schedule_for(at, (20, 100), HubEvent::Boot);
            }
            Appender::Boot => {}
            Appender::Hub(append) => self.on_append_finished(at, append, outcome),
        }
    }

    fn land_later(&mut self, at: HubLocation, records: Vec<Arc<Record>>, range_ms: (u64, u64)) {
        if self.profile.is_cluster {
            self.late_landings += 1;
            self.schedule_in(range_ms, Event::LateLanding { at, records });
        } else {
            self.schedule_for(at, range_ms, HubEvent::LateLanding(records));
        }
    }

    /// Drops the appends in flight when a process dies. In a shared log the oldest may still be stored.
    pub(crate) fn lose_appends(&mut self, at: HubLocation) {
        let Some(oldest) = std::mem::take(&mut self.nodes[at].appends).pop_front() else {
            return;
        };
        self.cover(Path::CrashWithBatches);
        if self.profile.is_cluster && oldest.outcome != AppendOutcome::Refused {
            self.cover(Path::LandedAfterDeath);
            self.land_later(at, oldest.records, (0, 6_000));
        }
    }

    fn count_failure(
        &mut self,
        appender: &Appender,
        records: &[Arc<Record>],
        certainty: FailureCertainty,
    ) {
        if records
            .iter()
            .any(|record| matches!(record.body, Body::Ack(AckRecord::Acked { .. })))
        {
            self.cover(Path::AckFloorsFailed);
        }
        let has_end = records
            .iter()
            .any(|record| matches!(record.body, Body::Session(SessionRecord::Ended { .. })));
        if has_end && certainty == FailureCertainty::Definite {
            self.cover(Path::EndNotAppended);
        }
        if matches!(appender, Appender::Boot) && certainty == FailureCertainty::Indefinite {
            self.cover(Path::BootInDoubt);
        }
    }

    pub(crate) fn land_late(&mut self, at: HubLocation, records: &[Arc<Record>]) {
        if records.is_empty() {
            return;
        }
        self.cover(Path::AppendLate);
        if records
            .iter()
            .any(|record| self.hubs[at.hub].log.has_later_record(record))
        {
            self.cover(Path::AppendLateAfterOthers);
        }
        self.land(at, records);
    }

    fn land(&mut self, at: HubLocation, records: &[Arc<Record>]) {
        for record in records {
            let gap = if self.random.permille(50) {
                self.random.below(5)
            } else {
                0
            };
            if self.hubs[at.hub].log.land(record, gap) {
                self.cover(Path::DuplicateRecordIgnored);
            }
            self.observe(at.hub, Offset(self.hubs[at.hub].log.end().0 - 1), record);
            if matches!(record.body, Body::Ack(AckRecord::Acked { .. })) {
                self.cover(Path::AckFloorRecorded);
            }
            if record.sequence_ack.is_some() {
                self.cover(Path::AckFloorInRequest);
            }
        }
        if !records.is_empty() {
            self.trace.line(self.now_us, || {
                format!("  landed from {at}: {}", summary(records))
            });
        }
        if self.profile.is_cluster {
            return self.on_sync_done(at.hub);
        }
        let log = &mut self.hubs[at.hub].log;
        if log.needs_sync() && !log.is_syncing {
            log.is_syncing = true;
            self.schedule_for(at, self.profile.sync_ms, HubEvent::Sync);
        }
    }

    pub(crate) fn on_sync_done(&mut self, hub: usize) {
        self.hubs[hub].log.sync();
        self.update_oracle(hub);
        (0..self.nodes.len()).for_each(|node| self.schedule_tail(HubLocation { node, hub }));
    }

    fn readable_count(&self, hub: usize) -> usize {
        self.hubs[hub].log.durable_count()
    }

    pub(crate) fn schedule_tail(&mut self, at: HubLocation) {
        let readable = self.readable_count(at.hub);
        let Some(node) = &mut self.nodes[at].task else {
            return;
        };
        if node.cursor < readable && !node.is_tail_scheduled {
            node.is_tail_scheduled = true;
            self.schedule_for(at, self.profile.tail_ms, HubEvent::Tail);
        }
    }

    pub(crate) fn tail(&mut self, at: HubLocation) {
        let most = self.random.pick(&[1, 3, 20, 200]);
        // A reopened tail may return records that were already read.
        let reread_count = if self.random.permille(20) {
            self.random.index(20)
        } else {
            0
        };
        if reread_count > 0 {
            self.cover(Path::ReadAgain);
        }
        let readable = self.readable_count(at.hub);
        let log = &self.hubs[at.hub].log;
        let state = self.nodes[at].task_mut();
        state.is_tail_scheduled = false;
        if self.profile.is_cluster && state.cursor < log.first_index() {
            self.cover(Path::BehindTrim);
            return self.end_process(at.node);
        }
        let from = state
            .cursor
            .saturating_sub(reread_count)
            .max(log.first_index());
        let to = readable.min(state.cursor + most);
        state.cursor = to;
        let records = log.read(from, to);
        for (_, record) in &records {
            self.record_ttl(at.hub, record);
            if let Body::Session(SessionRecord::Ended { reason, .. }) = &record.body {
                let path = match reason {
                    EndReason::ClientClosed => Path::EndedByClient,
                    EndReason::ProtocolViolation => Path::EndedByViolation,
                    EndReason::OutboxFull => Path::EndedByOverflow,
                    EndReason::Expired => Path::EndedByExpiry,
                    EndReason::Evicted => Path::EndedByEviction,
                    EndReason::TokenRevoked => Path::EndedByRevocation,
                    EndReason::ClosedByApplication
                    | EndReason::Stopped
                    | EndReason::TokenExpired => continue,
                };
                self.cover(path);
            }
        }
        self.nodes[at].task_mut().batch.extend(records);
        self.schedule_run(at);
        self.schedule_tail(at);
    }
}

/// Formats records for the trace.
pub(crate) fn summary(records: &[Arc<Record>]) -> String {
    let one = |record: &Arc<Record>| {
        let description = match &record.body {
            Body::Configured(Configured { .. })
            | Body::Producer(_)
            | Body::Command(CommandRecord::TokensRevoked { .. })
            | Body::NotificationsSent(_)
            | Body::GroupStatesSent(_)
            | Body::Session(SessionRecord::GroupState { .. })
            | Body::History(_)
            | Body::Subscription(_)
            | Body::Ack(AckRecord::Report(_) | AckRecord::RetrySuppressed { .. })
            | Body::Webhook(WebhookRecord::Invoked(_))
            | Body::Message(MessageRecord::Streamed(_) | MessageRecord::Transaction(_)) => {
                record.body.info().name
            }
            Body::Cluster(ClusterRecord::Booted { .. }) => "booted",
            Body::Session(SessionRecord::Opened(_)) => "opened",
            Body::Session(SessionRecord::Joined { .. }) => "joined",
            Body::Session(SessionRecord::Left { .. }) => "left",
            Body::Message(MessageRecord::Published(_)) => "published",
            Body::Session(SessionRecord::Away { is_away: true, .. }) => "away",
            Body::Session(SessionRecord::Away { is_away: false, .. }) => "back",
            Body::Session(SessionRecord::Granted { .. }) => "granted",
            Body::Session(SessionRecord::Revoked { .. }) => "revoked",
            Body::Session(SessionRecord::Ended { .. }) => "ended",
            Body::Message(MessageRecord::Sent(_)) => "sent",
            Body::Command(CommandRecord::Added { .. }) => "added",
            Body::Command(CommandRecord::Removed { .. }) => "removed",
            Body::Command(CommandRecord::Closed { .. }) => "closed",
            Body::Command(CommandRecord::Emptied { .. }) => "emptied",
            Body::Webhook(WebhookRecord::Handled { .. }) => "handled",
            Body::Webhook(WebhookRecord::Notified { .. }) => "notified",
            Body::Ack(AckRecord::Acked { .. }) => "acked",
            Body::Command(CommandRecord::Refused(_)) => "refused",
            Body::Command(CommandRecord::StreamsCancelled { .. }) => "cancelled",
            Body::Cluster(ClusterRecord::NodeStarted(_)) => "started",
            Body::Cluster(ClusterRecord::NodeGone(_)) => "gone",
            Body::Cluster(ClusterRecord::Resigned { .. }) => "resigned",
            Body::Cluster(ClusterRecord::Upgraded { .. }) => "upgraded",
            Body::Cluster(ClusterRecord::Heartbeat(_)) => "heartbeat",
            Body::Cluster(ClusterRecord::Attached {
                renewal: Some(_), ..
            }) => "renewed",
            Body::Cluster(ClusterRecord::Attached { .. }) => "attached",
            Body::Cluster(ClusterRecord::HandedOff { .. }) => "released",
        };
        let session = record.body.connection_id().map_or("", |id| id.as_str());
        let ack = record
            .key
            .ack
            .map_or(String::new(), |ack| format!("!{}", ack.ack_id));
        format!("{description} {session} {}{ack}", record.key.append.counter)
    };
    records.iter().map(one).collect::<Vec<_>>().join(", ")
}
