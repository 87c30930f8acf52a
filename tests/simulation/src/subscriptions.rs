//! Simulates the log scans and pulls of subscriptions, and compares the gateways' subscriptions with the
//! oracle's.

use oncewire_protocol::hub::{Input, LogScan};
use oncewire_protocol::log::Offset;

use crate::Failure;
use crate::actor::Actor;
use crate::coverage::Path;
use crate::log::EPOCH;
use crate::node::HubLocation;
use crate::oracle::subscriptions::Event;
use crate::workloads::PullResult;
use crate::world::{HubEvent, World};

impl World {
    /// Schedules a scan. A long delay lets a trim, or the deletion of its subscription, overtake it.
    pub(crate) fn start_scan(&mut self, at: HubLocation, scan: Box<LogScan>) {
        let longest_ms = if self.profile.is_healed {
            5
        } else {
            self.random.pick(&[5, 5, 100, 2_000])
        };
        self.schedule_for(at, (0, longest_ms), HubEvent::Scan { scan });
    }

    /// Passes records to a scan, and returns it to its hub. The store may fail after any record.
    pub(crate) fn finish_scan(&mut self, at: HubLocation, mut scan: Box<LogScan>) {
        let fails = !self.profile.is_healed && self.random.permille(100);
        let count_max = if fails {
            self.random.pick(&[0, 1, 10])
        } else {
            usize::MAX
        };
        let log = &self.hubs[at.hub].log;
        let index = scan
            .start()
            .0
            .checked_sub(1)
            .map_or(0, |before| log.index_after(Offset(before)));
        if index >= log.first_index() {
            let records = log.read(
                index,
                log.durable_count().min(index.saturating_add(count_max)),
            );
            if records
                .iter()
                .all(|(offset, record)| scan.read(*offset, record))
                && !fails
            {
                self.fail(Failure::Driver(format!(
                    "a scan waits at the end of the log: {scan:?}"
                )));
            }
        }
        self.cover(if fails {
            Path::ScanCutShort
        } else {
            Path::ScanDone
        });
        self.send(at, Input::Scanned(scan), None);
    }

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

    /// Counts the paths that the oracle's subscriptions have taken since the last call.
    pub(crate) fn cover_subscription_events(&mut self, hub: usize) {
        for event in std::mem::take(&mut self.hubs[hub].oracle.subscriptions.events) {
            self.cover(match event {
                Event::Created => Path::SubscriptionCreated,
                Event::CreatedInPast => Path::SubscriptionCreatedInPast,
                Event::Changed => Path::SubscriptionChanged,
                Event::Deleted => Path::SubscriptionDeleted,
                Event::Overtaken => Path::LeaderRecordOvertaken,
                Event::PartlyTaken => Path::OfferPartlyTaken,
                Event::Leased => Path::Leased,
                Event::LeasedAgain => Path::LeasedAgain,
                Event::Renewed => Path::LeaseRenewed,
                Event::LeaseExpired => Path::LeaseExpired,
                Event::Completed => Path::Completed,
                Event::Abandoned => Path::Abandoned,
                Event::Stale => Path::SettlementStale,
                Event::DeadLettered => Path::DeadLettered,
                Event::Dropped => Path::DeadLetterDropped,
                Event::RetentionEnded => Path::RetentionEnded,
                Event::Skipped => Path::BacklogSkipped,
                Event::BacklogFilled => Path::BacklogLimitReached,
                Event::WorkerLost => Path::WorkerLostWithGateway,
            });
        }
    }

    /// Compares a hub's subscriptions with the oracle's, if both have applied the same records.
    pub(crate) fn compare_subscriptions(&mut self, at: HubLocation) {
        let oracle = &self.hubs[at.hub].oracle;
        let hub = self.nodes[at].task().hub();
        if !hub.is_live()
            || hub.applied_offset() != Some(oracle.last_offset)
            || hub.has_pending_records()
        {
            return;
        }
        match oracle.subscriptions.compare(hub, EPOCH) {
            Ok(()) => self.coverage.increment(Path::SubscriptionsCompared),
            Err(what) => self.fail(Failure::Oracle(format!("{at}: {what}"))),
        }
    }

    /// Describes a subscription with a message that has not ended, if any.
    pub(crate) fn pending_subscription_work(&self) -> Option<String> {
        self.hubs
            .iter()
            .find_map(|hub| hub.oracle.subscriptions.describe_backlog())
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
