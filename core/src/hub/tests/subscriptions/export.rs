//! Exports, after which a hub starts from a checkpoint and pages, without any of its records.

use super::order::ordered;
use super::*;
use crate::hub::{Export, Hub};
use crate::log::{CheckpointChange, HistoryRecord, HistoryRule, LogEpoch, LogRetention, Rules};
use crate::session::MemoryBudget;

const OLD_EPOCH: LogEpoch = LogEpoch(0);
const NEW_EPOCH: LogEpoch = LogEpoch(9 << 64);

impl World {
    /// Starts an export from another hub, which has folded the whole log.
    fn export(&self) -> Export {
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        let mut hub = Hub::new(settings(), BootId(0), budget);
        let records = (0..).map(Offset).zip(self.log.iter().cloned());
        hub.handle(self.now, Input::Records(records.collect()));
        while hub.has_pending_records() {
            hub.handle(self.now, Input::Continue);
        }
        Export::new(hub, OLD_EPOCH, BootId(1_000 + self.log.len() as u128))
    }

    /// Exports the hub, makes all its records unreadable, and starts it in a new epoch. Returns the size of the largest
    /// step's pages, in bytes.
    fn move_to_new_log(&mut self) -> usize {
        let mut export = self.export();
        let mut largest_step = 0;
        while let Some(mut read) = export.next_read() {
            self.read(&mut read, usize::MAX);
            let mut step = 0;
            for page in export.on_read(read) {
                let bytes = page.encode();
                step += bytes.len();
                self.store.borrow_mut().pages.insert(page.id, bytes);
            }
            largest_step = largest_step.max(step);
        }
        // The checkpoint covers one offset more.
        self.store_foreign(Body::Subscription(SubscriptionRecord::Sealed));
        self.commit_all();
        let first = self.log_end();
        self.checkpoint.clear();
        for change in export.into_checkpoint_before(first, self.now) {
            let CheckpointChange::Save {
                key,
                covered_offset,
                bytes,
            } = change
            else {
                panic!("{change:?}")
            };
            self.checkpoint
                .insert(key.to_string(), (covered_offset, bytes));
        }
        let old_offsets = (0..first.0).map(Offset);
        self.store.borrow_mut().damaged.extend(old_offsets);
        self.restart_from_stored_checkpoint();
        self.handle(Input::SetEpoch(NEW_EPOCH));
        self.commit_all();
        largest_step
    }

    fn count_only_retained(&self) -> u64 {
        let export = self.export();
        let Some(retained) = export.retained_messages(self.now) else {
            return 0;
        };
        let mut count = 0;
        for offset in retained.start().0..export.end().0 {
            count += retained.count_in(Offset(offset), &self.log[offset as usize]);
        }
        count
    }
}

fn retaining_world(history: Vec<HistoryRule>) -> World {
    World::with_rules(Rules {
        log_retention: Some(LogRetention {
            seconds: 3_600,
            bytes_max: 1 << 30,
        }),
        history,
        history_bytes_max: 1 << 30,
        ..Rules::default()
    })
}

#[test]
fn jobs_keep_their_keys_attempts_and_order_and_later_ones_get_keys_of_the_new_epoch() {
    let mut world = world_with(ordered());
    world.publish_jobs("a1 a2 b1 c1");
    world.trim();
    world.publish_jobs("b2 c2 d1");
    let jobs = world.expect_jobs(&["a1/1", "b1/1", "c1/1", "d1/1"]);
    world
        .execute(jobs[1].settle_because(Outcome::DeadLetter, "why"))
        .unwrap();
    world.execute(jobs[2].settle(Outcome::Complete)).unwrap();
    let waiting = keys(&world.list(MessageState::Waiting));

    world.move_to_new_log();
    assert_eq!(keys(&world.list(MessageState::Waiting)), waiting);
    let dead = world.list(MessageState::Dead);
    assert_eq!(keys(&dead), [jobs[1].key()]);
    assert_eq!(dead[0].reason.as_deref(), Some("why"));
    assert_eq!(world.execute(jobs[0].settle(Outcome::Complete)), STALE);
    world.publish_jobs("e1");
    let mut again = world.pull("q", 100);
    // Jobs that were held must be read first.
    again.extend(world.pull("q", 100));
    again.sort_by_key(Job::text);
    assert_eq!(summaries(&again), ["a1/2", "b2/1", "c2/1", "d1/2", "e1/1"]);
    assert_eq!(
        [again[0].key(), again[3].key()],
        [jobs[0].key(), jobs[3].key()]
    );
    assert_eq!(again[4].key().epoch_prefix, NEW_EPOCH.prefix());
    world
        .execute(settle_all(&again, Outcome::Complete))
        .unwrap();
    world.expect_jobs(&["a2/1"]);
    world.status("q");
}

#[test]
fn a_backlog_of_any_size_moves_a_few_megabytes_at_a_time() {
    let mut world = world_with(over("g"));
    world.create("second", over("g"));
    world.publish_numbers(0..60, 300 * KIB);
    assert!(world.move_to_new_log() < 9_000 * KIB);
    for subscription in ["q", "second"] {
        assert_eq!(world.drain(subscription), Vec::from_iter(0..60));
    }
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn an_unfinished_import_is_finished_without_the_history_that_was_deleted() {
    let mut world = retaining_world(Vec::new());
    world.publish_to("g", "99");
    let deletion = HistoryRecord::HistoryDeleted(group("g"));
    world
        .execute(Action::Append(Body::History(deletion)))
        .unwrap();
    world.publish_numbers(0..40, 300 * KIB);
    world.command(put("q", over("g"), SubscriptionStart::First));
    world.command(Action::transact(vec![item("g", "40")], Vec::new()));
    world.commit_appends();
    // The gateway stops before it has read anything.
    world.io.clear();
    assert!(world.move_to_new_log() < 9_000 * KIB);
    assert_eq!(world.drain("q"), Vec::from_iter(0..=40));
}

#[test]
fn what_the_source_has_lost_is_reported_as_lost_and_the_rest_is_kept() {
    let mut world = world_with(over("g"));
    let offset = world.log_end();
    world.publish_numbers(0..3, 300 * KIB);
    world.store.borrow_mut().damaged.insert(offset);
    world.move_to_new_log();
    assert_eq!(world.status("q").lost, 1);
    assert_eq!(world.give_up(), 1);
    assert_eq!(world.drain("q"), [1, 2]);
}

#[test]
fn only_the_messages_that_nothing_else_keeps_count_as_retained() {
    let mut world = retaining_world(vec![HistoryRule {
        groups: "h".to_owned(),
        messages_max: 2,
        seconds: 3_600,
    }]);
    world.create("q", over("g"));
    world.publish_numbers(0..3, 0);
    world.publish_jobs("h1 h2");
    assert_eq!(world.count_only_retained(), 0);
    let jobs = world.pull("q", 2);
    assert_eq!(world.count_only_retained(), 0);

    world.execute(jobs[1].settle(Outcome::Complete)).unwrap();
    assert_eq!(world.count_only_retained(), 1);
    world.publish_jobs("h3");
    assert_eq!(world.count_only_retained(), 2);
    world.publish_jobs("x1 x2");
    assert_eq!(world.count_only_retained(), 4);
    let deletion = HistoryRecord::HistoryDeleted(group("x"));
    world
        .execute(Action::Append(Body::History(deletion)))
        .unwrap();
    assert_eq!(world.count_only_retained(), 2);
    world.now = world.now.plus_seconds(3_700);
    assert_eq!(world.count_only_retained(), 0);
}
