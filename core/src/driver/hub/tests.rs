use std::task::Waker;

use super::*;
use crate::hub::{Attachment, HubConfig, NewSession, OpenId, OpenRequest};
use crate::log::{BootId, SessionIdentity};
use crate::session::testing::take_connected;
use crate::session::{MemoryBudget, OutboxLimits, Request, RequestLimits};
use crate::wire::{
    ConnectionId, GroupName, Metadata, Payload, PayloadKind, ReconnectionToken, Subprotocol,
    Upstream,
};

const NOW: Time = Time(1_000_000);
const BOOT: BootId = BootId(1);

fn settings() -> HubConfig {
    HubConfig {
        outbox: OutboxLimits {
            messages_max: 100,
            bytes_max: 1 << 20,
        },
        requests: RequestLimits {
            requests_max: 100,
            request_bytes_max: 1 << 20,
            reply_bytes_max: 1 << 20,
        },
        ack_window_ids: 100,
        session_retention_seconds: 60,
        groups_per_session_max: 10,
        ..HubConfig::default()
    }
}

/// A driver and the next offset of its log.
struct Fixture {
    driver: HubDriver,
    next_offset: u64,
    attachments: Vec<Attachment>,
    open_count: u64,
}

impl Fixture {
    /// Creates a driver whose log already has `records` records.
    fn new(records: u64, is_log_persistent: bool) -> Self {
        let hub = Hub::new(settings(), BOOT, Arc::new(MemoryBudget::new(usize::MAX)));
        let driver = HubDriver::new(hub, Offset(0), Offset(records), is_log_persistent);
        Self {
            driver,
            next_offset: 0,
            attachments: Vec::new(),
            open_count: 0,
        }
    }

    /// Creates a driver that has booted and accepts sockets.
    fn live(is_log_persistent: bool) -> Self {
        let mut fixture = Self::new(0, is_log_persistent);
        fixture.iterate();
        fixture.records(vec![Arc::new(Hub::booted_record(BOOT, NOW, false))]);
        fixture.iterate();
        fixture
    }

    /// Creates a driver that has joined a shared log.
    fn shared() -> Self {
        let mut fixture = Self::new(0, true);
        let name = crate::log::NodeName::new("gw").unwrap();
        fixture.records(vec![Arc::new(Hub::node_started_record(
            BOOT,
            name,
            Offset(0),
            NOW,
            false,
        ))]);
        fixture.iterate();
        fixture
    }

    /// Delivers records to the driver as if read from the log.
    fn records(&mut self, records: Vec<Arc<Record>>) {
        assert!(self.driver.accepts_records());
        let records = records.into_iter().map(|record| {
            self.next_offset += 1;
            (Offset(self.next_offset - 1), record)
        });
        let records = records.collect();
        self.driver.handle(NOW, Input::Records(records));
    }

    fn open(&mut self) {
        self.open_count += 1;
        let session = NewSession {
            identity: SessionIdentity {
                connection_id: ConnectionId::new(&format!("c{}", self.open_count)),
                user_id: None,
                subprotocol: Subprotocol::JsonReliable,
                custom_subprotocol: None,
                address: None,
                is_hidden: false,
            },
            roles: vec![
                "webpubsub.joinLeaveGroup".to_owned(),
                "webpubsub.sendToGroup".to_owned(),
            ],
            groups: Vec::new(),
            reconnection_token: Some(ReconnectionToken("token".to_owned())),
            state: None,
            producer: None,
            token: Default::default(),
            client: None,
        };
        self.driver.handle(
            NOW,
            OpenRequest {
                open_id: OpenId(self.open_count),
                session,
                rewind: None,
                has_waited: false,
            }
            .into(),
        );
    }

    fn join(&mut self, client: usize, ack_id: u64) {
        let group = GroupName::new("group").unwrap();
        let message = Upstream::JoinGroup {
            group,
            ack_id: Some(ack_id),
            rewind: None,
            metadata: Metadata::default(),
        };
        let session = self.attachments[client].session;
        let requests = vec![Request { message, bytes: 10 }];
        self.driver
            .handle(NOW, Input::Requests { session, requests });
    }

    /// Sends one publish for each ack id, all at once. Two such publishes fit `APPEND_BYTES_MAX`, and three don't.
    fn publish_large(&mut self, client: usize, ack_ids: std::ops::Range<u64>) {
        let bytes = APPEND_BYTES_MAX / 2 - 1_000;
        let request = |ack_id| {
            let message = Upstream::SendToGroup {
                group: GroupName::new("group").unwrap(),
                payload: Payload {
                    kind: PayloadKind::Binary,
                    bytes: vec![7; bytes].into(),
                },
                metadata: Metadata::default(),
                ack_id: Some(ack_id),
                no_echo: false,
                ttl_seconds: 0,
                age_seconds: 0,
                is_latest: false,
            };
            Request { message, bytes }
        };
        let session = self.attachments[client].session;
        self.driver.handle(
            NOW,
            Input::Requests {
                session,
                requests: ack_ids.map(request).collect(),
            },
        );
    }

    /// Runs the driver's due work and returns the appends that it requests.
    fn iterate(&mut self) -> Vec<(AppendId, Vec<Arc<Record>>)> {
        self.driver.run_due_work(NOW);
        let mut appends = Vec::new();
        while let Some(output) = self.driver.poll_output() {
            match output {
                Output::Append { append, records } => appends.push((append, records)),
                Output::Opened { outcome, .. } => self.attachments.push(outcome.unwrap()),
                _ => {}
            }
        }
        self.driver.end_iteration();
        appends
    }

    /// Runs an iteration, completes its appends, and delivers their records for the next iteration.
    fn commit_appends(&mut self) {
        for (append, records) in self.iterate() {
            self.driver.append_done(NOW, append, Ok(()));
            self.records(records);
        }
        assert!(self.iterate().is_empty());
    }
}

#[test]
fn startup_reports_replayed_and_then_live() {
    let mut fixture = Fixture::new(2, true);
    assert!(fixture.driver.poll_output().is_none());
    let earlier_boot = |boot| Arc::new(Hub::booted_record(BootId(boot), Time(boot as u64), false));
    fixture.records(vec![earlier_boot(7)]);
    assert!(
        fixture.driver.poll_output().is_none(),
        "there is more in the log"
    );
    fixture.records(vec![earlier_boot(8)]);
    assert!(matches!(
        fixture.driver.poll_output(),
        Some(Output::Replayed)
    ));
    let hub = fixture.driver.hub();
    assert_eq!((hub.time(), hub.pending_notifications()), (Time(8), 0));
    assert!(fixture.driver.poll_output().is_none());
    assert!(
        !fixture.driver.has_applied(None),
        "a hub that is not live must not be visible"
    );
    fixture.records(vec![Arc::new(Hub::booted_record(BOOT, NOW, false))]);
    assert!(matches!(fixture.driver.poll_output(), Some(Output::Live)));
    assert!(fixture.driver.poll_output().is_none());
    assert!(
        fixture.driver.has_applied(Some(Offset(2))) && !fixture.driver.has_applied(Some(Offset(3)))
    );
}

#[test]
fn appends_of_one_iteration_are_merged_and_fail_together() {
    let mut fixture = Fixture::live(true);
    (0..3).for_each(|_| fixture.open());
    fixture.commit_appends();
    assert_eq!(fixture.attachments.len(), 3);
    for client in 0..3 {
        fixture.join(client, 1);
    }
    let mut appends = fixture.iterate();
    let (append, records) = appends.pop().unwrap();
    assert!(appends.is_empty());
    assert_eq!(
        (fixture.driver.appends_in_flight[0].len(), records.len()),
        (3, 3)
    );
    fixture
        .driver
        .append_done(NOW, append, Err(FailureCertainty::Definite));
    assert!(fixture.iterate().is_empty());
    // Each client has received its response and sends its next request.
    for client in 0..3 {
        fixture.join(client, 2);
    }
    let appends = fixture.iterate();
    assert_eq!(
        appends
            .iter()
            .map(|(_, records)| records.len())
            .sum::<usize>(),
        3
    );
}

#[test]
fn a_shared_log_gets_merged_appends_of_a_limited_size() {
    let mut fixture = Fixture::shared();
    (0..3).for_each(|_| fixture.open());
    fixture.commit_appends();
    (0..3).for_each(|client| fixture.publish_large(client, 1..2));
    assert_eq!(
        Vec::from_iter(fixture.iterate().iter().map(|(_, records)| records.len())),
        [2, 1]
    );
}

#[test]
fn a_session_retries_a_refused_batch_in_smaller_ones() {
    let mut fixture = Fixture::shared();
    fixture.open();
    fixture.commit_appends();
    for expected in [3, 2] {
        fixture.publish_large(0, 1..4);
        let (append, records) = fixture.iterate().pop().unwrap();
        assert_eq!(records.len(), expected);
        fixture
            .driver
            .append_done(NOW, append, Err(FailureCertainty::Definite));
    }
}

#[test]
fn draining_waits_for_appends_in_flight() {
    let mut fixture = Fixture::live(true);
    fixture.open();
    fixture.commit_appends();
    assert!(!fixture.driver.is_drained(), "no drain was requested");
    fixture.join(0, 1);
    let (append, records) = fixture.iterate().pop().unwrap();
    fixture.driver.drain(NOW);
    assert!(fixture.iterate().is_empty());
    assert!(!fixture.driver.is_drained(), "an append is in flight");
    fixture.driver.append_done(NOW, append, Ok(()));
    fixture.records(records);
    fixture.iterate();
    assert!(fixture.driver.is_drained());
}

#[test]
fn draining_with_a_non_persistent_log_ends_all_sessions() {
    let mut fixture = Fixture::live(false);
    fixture.open();
    fixture.commit_appends();
    fixture.driver.drain(NOW);
    let appends = fixture.iterate();
    assert!(!appends.is_empty() && !fixture.driver.is_drained());
    for (append, records) in appends {
        fixture.driver.append_done(NOW, append, Ok(()));
        fixture.records(records);
    }
    fixture.iterate();
    assert!(fixture.driver.is_drained());
    assert_eq!(fixture.driver.hub().session_count(), 0);
}

#[test]
fn checkpoint_steps_stop_when_draining_starts() {
    let mut fixture = Fixture::live(true);
    let deadline = Some(Time(5));
    assert_eq!(fixture.driver.poll_timeout(deadline), deadline);
    assert!(fixture.driver.is_idle());
    assert!(
        fixture
            .driver
            .checkpoint_step(|_| CheckpointStep::Continue)
            .is_none()
    );
    assert!(fixture.driver.needs_iteration() && !fixture.driver.is_idle());
    assert_eq!(
        fixture
            .driver
            .checkpoint_step(|_| CheckpointStep::Write(Vec::new())),
        Some(Vec::new())
    );
    assert!(
        !fixture.driver.needs_iteration() && !fixture.driver.is_idle(),
        "it is being written"
    );
    fixture.driver.on_checkpoint_written();
    assert!(fixture.driver.is_idle());
    fixture.driver.checkpoint_step(|_| CheckpointStep::Continue);
    fixture.driver.drain(NOW);
    assert!(
        fixture
            .driver
            .checkpoint_step(|_| unreachable!("a step of a process that ends"))
            .is_none()
    );
    assert!(!fixture.driver.needs_iteration());
    assert_eq!(fixture.driver.poll_timeout(deadline), None);
}

#[test]
fn pending_records_are_applied_over_several_iterations_and_block_new_ones() {
    let mut hub = Hub::new(settings(), BOOT, Arc::new(MemoryBudget::new(usize::MAX)));
    hub.set_fold_steps_max(1);
    let driver = HubDriver::new(hub, Offset(0), Offset(3), true);
    let mut fixture = Fixture {
        driver,
        next_offset: 0,
        attachments: Vec::new(),
        open_count: 0,
    };
    let booted = |boot| Arc::new(Hub::booted_record(BootId(boot), Time(1), false));
    fixture.records((7..10).map(booted).collect());
    for applied in [0, 1, 2] {
        fixture.iterate();
        assert_eq!(fixture.driver.hub().applied_offset(), Some(Offset(applied)));
        assert_eq!(fixture.driver.accepts_records(), applied == 2);
        assert_eq!(fixture.driver.needs_iteration(), applied < 2);
    }
}

#[test]
fn a_due_timer_fires_in_any_iteration() {
    let mut fixture = Fixture::live(true);
    fixture.open();
    fixture.commit_appends();
    let session = fixture.attachments[0].session;
    take_connected(&fixture.attachments[0].outbox, session.attach_id);
    let lost = Input::SocketClosed {
        session,
        end: crate::hub::SocketEnd::Lost,
    };
    fixture.driver.handle(NOW, lost);
    fixture.iterate();
    let deadline = fixture.driver.poll_timeout(None).unwrap();
    assert!(
        fixture
            .driver
            .poll_wakeup(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    );
    fixture.driver.run_due_work(Time(deadline.0 - 1));
    assert!(fixture.iterate().is_empty());
    fixture.driver.run_due_work(deadline);
    assert_eq!(fixture.iterate().len(), 1, "the session has expired");
}

#[test]
fn a_node_gone_record_is_not_merged_with_other_appends_in_a_shared_log() {
    let mut fixture = Fixture::shared();
    fixture.open();
    fixture.driver.handle(NOW, Input::DeclareGone(BOOT));
    let outputs = std::iter::from_fn(|| fixture.driver.poll_output());
    assert_eq!(
        outputs
            .filter(|output| matches!(output, Output::Append { .. }))
            .count(),
        2
    );
}
