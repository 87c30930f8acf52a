//! What becomes of appends, and how durable records come back to the shards.

use std::sync::Arc;

use oncewire_protocol::hub::AppendId;
use oncewire_protocol::log::{Body, Certainty, EndReason, Offset, Record};

use crate::coverage::Path;
use crate::log::{Append, Appender, Fate};
use crate::node::At;
use crate::world::{Event, HubEvent, World};

impl World {
    pub(crate) fn append(&mut self, at: At, by: Appender, records: Vec<Arc<Record>>) {
        let fate = self.draw_fate(records.len());
        if let Appender::Shard(shard, appending) = &by {
            let doubts = &mut self.nodes[at].in_doubt;
            let is_in_doubt = |append: &AppendId| doubts.contains(&(*shard, *append));
            match fate.failure() {
                Some(Certainty::Definite) if appending.ids().iter().any(is_in_doubt) => {
                    self.note(Path::RetryRefused)
                }
                Some(Certainty::Indefinite) => {
                    doubts.extend(appending.ids().iter().map(|append| (*shard, *append)));
                }
                _ => {}
            }
        }
        let delay_us =
            self.random.within((self.weather.append_ms.0 * 1000, self.weather.append_ms.1 * 1000 + 50));
        let at_us = self.nodes[at].last_append_us.max(self.now_us + delay_us);
        self.nodes[at].last_append_us = at_us;
        self.trace
            .line(self.now_us, || format!("  append at {at} by {by:?}: {fate:?} {}", summary(&records)));
        self.nodes[at].queue.push_back(Append { by, records, fate });
        self.schedule_at(at_us, self.event_for(at, HubEvent::Append));
    }

    fn draw_fate(&mut self, records: usize) -> Fate {
        let landing = self.random.below(records as u64 + 1) as usize;
        if self.now_us < self.outage_until {
            return match self.random.below(4) {
                0 => Fate::InDoubt(0),
                1 => Fate::Late(landing, self.random.within((1, 2_000))),
                _ => Fate::Refused,
            };
        }
        let draw = self.random.below(1000);
        if draw < self.weather.append_refused {
            Fate::Refused
        } else if draw < self.weather.append_refused + self.weather.append_in_doubt {
            if self.random.permille(self.weather.append_late) {
                Fate::Late(landing, self.random.within((1, 900)))
            } else {
                Fate::InDoubt(landing)
            }
        } else {
            Fate::Lands
        }
    }

    pub(crate) fn append_done(&mut self, at: At) {
        let Some(Append { by, records, fate }) = self.nodes[at].queue.pop_front() else { return };
        match fate {
            Fate::Lands => self.land(at, &records),
            Fate::Refused => self.note(Path::AppendRefused),
            Fate::InDoubt(landing) => {
                self.note(match landing {
                    0 => Path::AppendInDoubtNothing,
                    all if all == records.len() => Path::AppendInDoubtAll,
                    _ => Path::AppendInDoubtPrefix,
                });
                self.land(at, &records[..landing]);
            }
            Fate::Late(landing, after_ms) => {
                self.land_later(at, records[..landing].to_vec(), (after_ms, after_ms))
            }
        }
        let outcome = fate.failure().map_or(Ok(()), Err);
        if let Err(certainty) = outcome {
            self.note_failure(&by, &records, certainty);
        }
        match by {
            Appender::Boot if outcome.is_err() => {
                self.schedule_for(at, (20, 100), HubEvent::Boot);
            }
            Appender::Boot => {}
            Appender::Shard(shard, appending) => self.append_ended(at, shard, appending, outcome),
        }
    }

    fn land_later(&mut self, at: At, records: Vec<Arc<Record>>, range_ms: (u64, u64)) {
        if self.weather.is_cluster {
            self.late_landings += 1;
            self.schedule_in(range_ms, Event::LateLanding { at, records });
        } else {
            self.schedule_for(at, range_ms, HubEvent::LateLanding(records));
        }
    }

    /// The process dies with appends under way. In a shared log the oldest may still land.
    pub(crate) fn lose_appends(&mut self, at: At) {
        let Some(oldest) = std::mem::take(&mut self.nodes[at].queue).pop_front() else { return };
        self.note(Path::CrashWithBatches);
        if self.weather.is_cluster && oldest.fate != Fate::Refused {
            self.note(Path::LandedAfterDeath);
            self.land_later(at, oldest.records, (0, 6_000));
        }
    }

    fn note_failure(&mut self, by: &Appender, records: &[Arc<Record>], certainty: Certainty) {
        if records.iter().any(|record| matches!(record.body, Body::Acked { .. })) {
            self.note(Path::MarksFailed);
        }
        let has_end = records.iter().any(|record| matches!(record.body, Body::Ended { .. }));
        if has_end && certainty == Certainty::Definite {
            self.note(Path::Doomed);
        }
        if matches!(by, Appender::Boot) && certainty == Certainty::Indefinite {
            self.note(Path::BootInDoubt);
        }
    }

    pub(crate) fn land_late(&mut self, at: At, records: &[Arc<Record>]) {
        if records.is_empty() {
            return;
        }
        self.note(Path::AppendLate);
        if records.iter().any(|record| self.hubs[at.hub].log.has_later(record)) {
            self.note(Path::AppendLateAfterOthers);
        }
        self.land(at, records);
    }

    fn land(&mut self, at: At, records: &[Arc<Record>]) {
        for record in records {
            let gap = if self.random.permille(50) { self.random.below(5) } else { 0 };
            if self.hubs[at.hub].log.land(record, gap) {
                self.note(Path::Twin);
            }
            self.observe(at.hub, Offset(self.hubs[at.hub].log.end().0 - 1), record);
            if matches!(record.body, Body::Acked { .. }) {
                self.note(Path::Marked);
            }
            if record.sequence_ack.is_some() {
                self.note(Path::MarkedWithRequest);
            }
        }
        if !records.is_empty() {
            self.trace.line(self.now_us, || format!("  landed from {at}: {}", summary(records)));
        }
        if self.weather.is_cluster {
            return self.sync_done(at.hub);
        }
        let log = &mut self.hubs[at.hub].log;
        if log.needs_sync() && !log.is_syncing {
            log.is_syncing = true;
            self.schedule_for(at, self.weather.sync_ms, HubEvent::Sync);
        }
    }

    pub(crate) fn sync_done(&mut self, hub: usize) {
        self.hubs[hub].log.sync();
        (0..self.nodes.len()).for_each(|node| self.schedule_tails(At { node, hub }));
    }

    pub(crate) fn schedule_tails(&mut self, at: At) {
        for shard in 0..self.nodes[at].shards.len() {
            self.schedule_tail(at, shard);
        }
    }

    fn readable(&self, hub: usize) -> usize {
        self.hubs[hub].log.durable()
    }

    fn schedule_tail(&mut self, at: At, shard: usize) {
        let readable = self.readable(at.hub);
        let node = &mut self.nodes[at].shards[shard];
        if node.cursor < readable && !node.is_tail_scheduled {
            node.is_tail_scheduled = true;
            self.schedule_for(at, self.weather.tail_ms, HubEvent::Tail { shard });
        }
    }

    pub(crate) fn tail(&mut self, at: At, shard: usize) {
        let most = self.random.pick(&[1, 3, 20, 200]);
        // A tail that was opened anew may bring what has been read before.
        let again = if self.random.permille(20) { self.random.index(20) } else { 0 };
        if again > 0 {
            self.note(Path::ReadAgain);
        }
        let readable = self.readable(at.hub);
        let (log, state) = (&self.hubs[at.hub].log, &mut self.nodes[at].shards[shard]);
        state.is_tail_scheduled = false;
        if self.weather.is_cluster && state.cursor < log.first() {
            self.note(Path::BehindTrim);
            return self.end_process(at.node);
        }
        let from = state.cursor.saturating_sub(again).max(log.first());
        let to = readable.min(state.cursor + most);
        state.cursor = to;
        let records = log.read(from, to);
        for (_, record) in &records {
            self.note_ttl(at.hub, record);
            if let Body::Ended { reason, .. } = &record.body {
                let path = match reason {
                    EndReason::ClientClosed => Path::EndedByClient,
                    EndReason::ProtocolViolation => Path::EndedByViolation,
                    EndReason::OutboxFull => Path::EndedByOverflow,
                    EndReason::Expired => Path::EndedByExpiry,
                    EndReason::Shed => Path::EndedByShedding,
                    EndReason::ClosedByApplication | EndReason::Stopped => continue,
                };
                self.note(path);
            }
        }
        self.nodes[at].shards[shard].portion.extend(records);
        self.schedule_run(at, shard);
        self.schedule_tail(at, shard);
    }
}

/// Records as a trace shows them.
pub(crate) fn summary(records: &[Arc<Record>]) -> String {
    let one = |record: &Arc<Record>| {
        let what = match &record.body {
            Body::Booted { .. } => "booted",
            Body::Opened(_) => "opened",
            Body::Joined { .. } => "joined",
            Body::Left { .. } => "left",
            Body::Published(_) => "published",
            Body::Granted { .. } => "granted",
            Body::Revoked { .. } => "revoked",
            Body::Ended { .. } => "ended",
            Body::Sent(_) => "sent",
            Body::Added { .. } => "added",
            Body::Removed { .. } => "removed",
            Body::Closed { .. } => "closed",
            Body::Handled { .. } => "handled",
            Body::Told { .. } => "told",
            Body::Acked { .. } => "acked",
            Body::Refused(_) => "refused",
            Body::NodeStarted(_) => "started",
            Body::NodeGone(_) => "gone",
            Body::Beat(_) => "beat",
            Body::Attached { .. } => "attached",
            Body::Released { .. } => "released",
        };
        let session = record.body.connection_id().map_or("", |id| id.as_str());
        let ack = record.key.ack.map_or(String::new(), |ack| format!("!{}", ack.ack_id));
        format!("{what} {session} {}.{}{ack}", record.key.boot.shard, record.key.boot.counter)
    };
    records.iter().map(one).collect::<Vec<_>>().join(", ")
}
