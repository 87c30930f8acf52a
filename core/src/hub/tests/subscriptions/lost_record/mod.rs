//! Runs random operations, loses one record, and repairs. The result may differ from the hub that lost nothing only by
//! that record, and by what the report announces.

mod regressions;
mod steps;

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use self::steps::{GROUPS, ID_SECONDS_MIN, KINDS, Step, StepRunner, kind_of, steps};
use super::repair::Damage;
use super::*;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::Verdict;
use crate::hub::features::HubState;
use crate::hub::{RepairReport, RepairedSubscription};
use crate::log::{
    ClusterRecord, CommandRecord, HistoryRecord, LogEpoch, SubscriptionCheckpoint, Time,
};

/// What the whole log tells, and a repair can't know.
#[derive(Default)]
struct Truth {
    /// The number in each message that a record has, by its place.
    numbers: BTreeMap<MessageRef, usize>,
    /// The places of those that have taken effect.
    accepted: BTreeSet<MessageRef>,
    /// For each copy that a replay has, the place at which its job was first published.
    roots: BTreeMap<MessageRef, MessageRef>,
    /// The request id or the message id by which the hub knows the retries of a message, if any.
    ids: BTreeMap<MessageRef, u128>,
    /// The places that each subscription has offered to workers, with the last record that has done so.
    offered: BTreeMap<(Offset, MessageRef), Offset>,
    /// The first place of each subscription.
    starts: BTreeMap<Offset, MessageRef>,
    /// The changes of subscriptions that the fold has ignored.
    refused_changes: BTreeSet<Offset>,
    /// The records that have other rules for message ids than the hub had before them.
    id_rule_changes: BTreeSet<Offset>,
    /// The message ids up to this time have expired under rules that were then replaced. A longer window revives those
    /// that the hub has not removed yet, and it removes only a few with each record.
    ids_expired_until: Option<Time>,
    /// The subscriptions before each record.
    before: Vec<Vec<SubscriptionCheckpoint>>,
}

impl Truth {
    fn new(log: &[Arc<Record>]) -> Self {
        let mut truth = Self::default();
        let mut state = HubState::new(BootId(0));
        for (offset, record) in (0..).map(Offset).zip(log) {
            let all = state.subscriptions.iter();
            truth
                .before
                .push(all.map(|it| it.to_checkpoint()).collect());
            let with_ids = state.identify(&record.body, record.producer);
            for place in numbers_in(offset, record).into_keys() {
                let message = with_ids.iter().find(|message| message.part == place.part);
                let mut id = message.map(|message| message.id);
                if let Body::Message(MessageRecord::Sent(_)) = record.body {
                    id = record.key.request.map(|key| key.digest.id).or(id);
                }
                truth.ids.extend(id.map(|id| (place, id)));
            }
            if let Body::Configured(configured) = &record.body
                && configured.rules.message_ids.as_ref() != state.rules.message_ids()
            {
                truth.id_rule_changes.insert(offset);
                if let Some(old) = state.rules.message_ids() {
                    let window_ms = u64::from(old.window_seconds) * 1_000;
                    let until = record.time.0.checked_sub(window_ms).map(Time);
                    truth.ids_expired_until = truth.ids_expired_until.max(until);
                }
            }
            let mut folded = Arc::clone(record);
            if state.fold(offset, &mut folded) == Verdict::TakesEffect {
                truth
                    .accepted
                    .extend(numbers_in(offset, &folded).into_keys());
            } else if let Body::Subscription(SubscriptionRecord::Changed(_)) = record.body {
                truth.refused_changes.insert(offset);
            }
            truth.numbers.extend(numbers_in(offset, record));
            if let Some(created) = state.subscriptions.by_id(offset) {
                truth
                    .starts
                    .insert(offset, created.to_checkpoint().backlog.cursor);
            }
            if let Body::Subscription(SubscriptionRecord::Replayed(replayed)) = &record.body {
                for (message, part) in replayed.messages.iter().zip(0..) {
                    let root = truth.root_of(message.origin);
                    truth.roots.insert(MessageRef { offset, part }, root);
                }
            }
            if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body
                && let Some(subscription) = state.subscriptions.get(&assigned.subscription)
            {
                for message in &assigned.messages {
                    let job = (subscription.created(), message.origin);
                    truth.offered.insert(job, offset);
                }
            }
        }
        truth
    }

    fn root_of(&self, place: MessageRef) -> MessageRef {
        self.roots.get(&place).copied().unwrap_or(place)
    }

    /// Returns all places that have the same number as `place`, which is among them.
    fn twins_of(&self, place: MessageRef) -> Vec<MessageRef> {
        let mut twins = self.numbers.clone();
        twins.retain(|_, number| *number == self.numbers[&place]);
        twins.into_keys().collect()
    }

    /// Returns true if a message had left a subscription before the record at `offset`.
    fn had_ended(&self, id: Offset, place: MessageRef, offset: Offset) -> bool {
        let mut all = self.before[offset.0 as usize].iter();
        let Some(subscription) = all.find(|subscription| subscription.created == id) else {
            return false;
        };
        let is_open = subscription.leases.values().any(|it| it.origin == place)
            || subscription.delayed.contains_key(&place)
            || subscription.dead.contains_key(&place)
            || subscription.order.held.contains_key(&place);
        let extents = &subscription.backlog.extents;
        let is_waiting = place >= subscription.backlog.cursor
            && extents.iter().any(|extent| extent.id.contains(place));
        place.offset < offset && !is_open && !is_waiting
    }
}

/// Returns the number in each message that a record publishes or replays. The parts of streams have none.
fn numbers_in(offset: Offset, record: &Record) -> BTreeMap<MessageRef, usize> {
    let mut messages = Vec::new();
    if let Body::Subscription(SubscriptionRecord::Replayed(replayed)) = &record.body {
        messages.extend((0..).zip(replayed.messages.iter().map(|it| it.to_message())));
    }
    if let Some(source) = MessageSource::published_by(&record.body) {
        for (part, _) in source.queued_parts() {
            messages.push((part, source.message(part, record.time).unwrap().0));
        }
    }
    let numbered = |(part, message)| (MessageRef { offset, part }, number_of(&Job(message)));
    messages.into_iter().map(numbered).collect()
}

/// Returns true if a record decides when ids expire. A start has the downtime, in which no id ages.
fn sets_expiry(body: &Body) -> bool {
    matches!(
        body,
        Body::Configured(_) | Body::Cluster(ClusterRecord::Booted { .. })
    )
}

/// A subscription's jobs by their places, each with its state.
type Jobs = BTreeMap<MessageRef, (MessageState, ListedMessage)>;

fn jobs_in(world: &World, name: &SubscriptionName) -> Jobs {
    let mut jobs = Jobs::new();
    for state in MessageState::ALL {
        let mut next = Some(MessageRef::default());
        while let Some(from) = next {
            let listing = world.hub.backlogs().list_messages(name, state, from, 1_000);
            let list = world.finish(listing.unwrap()).unwrap();
            next = list.next;
            for listed in list.messages {
                assert!(
                    jobs.insert(listed.message.origin, (state, listed))
                        .is_none()
                );
            }
        }
    }
    let status = world.status(name.as_str());
    let count = status.waiting + status.leased + status.delayed + status.dead;
    assert_eq!((count, status.lost), (jobs.len() as u64, 0));
    jobs
}

/// A hub that has lost nothing, and its repaired copy.
struct Comparison<'a> {
    truth: &'a Truth,
    intact: &'a World,
    repaired: World,
    report: RepairReport,
    /// The lost records. If the hub part is lost instead, the records that have been trimmed.
    lost: Range<Offset>,
    is_trimmed: bool,
}

impl Comparison<'_> {
    fn is_exact(&self) -> bool {
        self.report.repeats_since.is_none()
    }

    fn is_lost(&self, place: MessageRef) -> bool {
        self.lost.contains(&place.offset)
    }

    fn has_record(&self, offsets: Range<Offset>, is_wanted: fn(&Body) -> bool) -> bool {
        let records = &self.intact.log[offsets.start.0 as usize..offsets.end.0 as usize];
        records.iter().any(|record| is_wanted(&record.body))
    }

    /// Returns true if a subscription may have the message at the end of `offsets`, and begin after that at their start.
    fn has_start_within(&self, offsets: &Range<Offset>) -> bool {
        for (offset, record) in (0..).map(Offset).zip(&self.intact.log) {
            let start = match &record.body {
                Body::History(HistoryRecord::LogStart(start)) => offset.min(*start),
                Body::Subscription(SubscriptionRecord::Changed(change)) => match change.start {
                    SubscriptionStart::After(after) => Offset(after.0 + 1),
                    SubscriptionStart::New | SubscriptionStart::First => continue,
                },
                _ => continue,
            };
            if offsets.start < start && start <= offsets.end {
                return true;
            }
        }
        false
    }

    /// Returns true if the fold has missed a record of this kind.
    fn has_missed(&self, is_wanted: fn(&Body) -> bool) -> bool {
        !self.is_exact() && self.has_record(self.lost.clone(), is_wanted)
    }

    /// Returns true if it depends on what is lost whether the message at `place` repeats another.
    fn is_id_affected(&self, place: MessageRef) -> bool {
        let twins = self.truth.twins_of(place);
        let is_retried = twins
            .iter()
            .any(|twin| self.truth.root_of(*twin) != self.truth.root_of(place));
        let has_lost_twin = twins.iter().any(|twin| self.is_lost(*twin));
        is_retried && (has_lost_twin || self.has_missed(sets_expiry))
    }

    /// Returns true if the message at `place` is a refused one behind the hole. A repair says that it keeps those.
    fn is_refused(&self, place: MessageRef) -> bool {
        !self.is_exact() && place.offset >= self.lost.start && !self.truth.accepted.contains(&place)
    }

    /// Returns true if one of `kept` is a refused message that stands in for its retry at `place`.
    fn has_stand_in(&self, place: MessageRef, kept: impl Fn(&MessageRef) -> bool) -> bool {
        let twins = self.truth.twins_of(place);
        twins
            .iter()
            .any(|twin| kept(twin) && self.is_refused(*twin))
    }

    fn compare_settings(&self) {
        let [intact, repaired] = [self.intact, &self.repaired].map(|world| {
            let mut definitions = world.hub.state.definitions();
            for subscription in &mut definitions.subscriptions {
                subscription.start = subscription.created;
            }
            let mut revocations = world.hub.state.tokens.remembered();
            revocations.users.sort_by_key(|it| it.user);
            let rules = definitions.rules;
            (rules, definitions.subscriptions, revocations)
        });
        assert_eq!(repaired, intact);
    }

    fn compare_jobs(&self, counts: &RepairedSubscription) {
        let state = &self.intact.hub.state;
        let subscription = state.subscriptions.get(&counts.name).unwrap();
        let id = subscription.created();
        let intact = jobs_in(self.intact, &counts.name);
        let mut repaired = jobs_in(&self.repaired, &counts.name);
        let mut missing = 0;
        for (place, (state, listed)) in &intact {
            if let Some((new_state, new)) = repaired.get(place) {
                let attempts = |listed: &ListedMessage| listed.open.map(|open| open.attempts);
                let is_same = (new_state, attempts(new)) == (state, attempts(listed));
                assert!(is_same || !self.is_exact(), "{place:?} has changed");
                continue;
            }
            let is_given_up = self.is_lost(*place) && self.is_only_copy(id, *place);
            // A purged job is listed only while another waits before it.
            if !is_given_up && subscription.is_purged(&listed.message) {
                continue;
            }
            missing += 1;
            let is_excused = is_given_up
                || self.has_stand_in(*place, |twin| repaired.contains_key(twin))
                || self.is_id_affected(*place) && !self.is_exact();
            assert!(is_excused, "{} has lost {place:?}", counts.name);
        }
        if self.is_exact() {
            assert_eq!(counts.given_up, missing);
        }
        let is_surplus = |place: &MessageRef| {
            place.offset < self.lost.start && !self.truth.accepted.contains(place)
        };
        let surplus = repaired
            .extract_if(.., |place, _| is_surplus(place))
            .count();
        // If the log has only a part of a missing page, the messages that are given up can hide these.
        assert!(counts.surplus >= surplus as u64 || self.is_trimmed);
        self.check_repaired_jobs(counts, &intact, &repaired);
    }

    /// Checks that each job has its key, that no job is there without a reason, and that none has two keys.
    fn check_repaired_jobs(&self, counts: &RepairedSubscription, intact: &Jobs, repaired: &Jobs) {
        let state = &self.intact.hub.state;
        let id = state.subscriptions.get(&counts.name).unwrap().created();
        let mut doubles = 0;
        for (&place, (_, listed)) in repaired {
            assert_eq!(listed.message.key, state.starts.key_of(place, LogEpoch(0)));
            let number = number_of(&Job(listed.message.to_message()));
            assert_eq!(number, self.truth.numbers[&place]);
            if !intact.contains_key(&place) {
                assert!(
                    self.may_return(id, place),
                    "{} has got {place:?}",
                    counts.name
                );
            }
            let twins = self.truth.twins_of(place);
            for twin in twins.into_iter().filter(|twin| *twin != place) {
                let is_queued = repaired.contains_key(&twin);
                if (is_queued || self.truth.offered.contains_key(&(id, twin)))
                    && !self.may_have_both_keys(place, twin, is_queued)
                {
                    let is_announced = self.is_lost_replay(place) || self.is_lost_replay(twin);
                    assert!(
                        is_announced,
                        "{} has {place:?} besides {twin:?}",
                        counts.name
                    );
                    doubles += u64::from(is_queued);
                }
            }
        }
        assert!(doubles == 0 || counts.unmatched_replays > 0 || self.is_exact());
    }

    /// Returns true if no intact record has delivered the message at `place`, and no page has it.
    fn is_only_copy(&self, id: Offset, place: MessageRef) -> bool {
        let subscription = self.intact.hub.state.subscriptions.by_id(id).unwrap();
        let extents = subscription.to_checkpoint().backlog.extents;
        let mut paged = extents.iter().filter(|extent| extent.id.page.is_some());
        let offered_at = self.truth.offered.get(&(id, place));
        let is_offered = offered_at.is_some_and(|offset| !self.lost.contains(offset));
        !is_offered && !paged.any(|extent| extent.id.contains(place))
    }

    /// Returns true if the report has announced that the subscription `id` may get a message that it does not have.
    fn may_return(&self, id: Offset, place: MessageRef) -> bool {
        let Some(since) = self.report.repeats_since else {
            return false;
        };
        if place < self.truth.starts[&id] {
            // A subscription that starts at the log start gets more if the record that raised that is lost. It also does
            // after a refused subscription behind the hole, which may have been real and have kept the log.
            let mut refused = self.truth.refused_changes.range(self.lost.start..);
            if refused.any(|offset| *offset < id) {
                return true;
            }
            return self.has_missed(|body| {
                matches!(
                    body,
                    Body::Configured(_)
                        | Body::History(HistoryRecord::LogStart(_))
                        | Body::Subscription(SubscriptionRecord::Changed(_))
                )
            });
        }
        // No job may repeat that had ended before the loss, or before the announced time.
        let log = &self.intact.log;
        let announced = log.partition_point(|record| record.time < since);
        let announced = Offset(announced.min(log.len() - 1) as u64);
        !self
            .truth
            .had_ended(id, place, self.lost.start.max(announced))
    }

    /// Returns true if the job at `place` was replayed, and a lost record had a copy of it.
    fn is_lost_replay(&self, place: MessageRef) -> bool {
        let root = self.truth.root_of(place);
        let mut copies = self.truth.roots.iter();
        copies.any(|(copy, other)| *other == root && self.is_lost(*copy))
    }

    /// Returns true if a subscription may queue the message at `place`, although it also queues or has offered `twin`,
    /// which has the same number.
    fn may_have_both_keys(&self, place: MessageRef, twin: MessageRef, is_queued: bool) -> bool {
        let roots = [place, twin].map(|place| self.truth.root_of(place));
        let between = place.min(twin).offset..place.max(twin).offset;
        let hides_refusal = |body: &Body| {
            matches!(
                body,
                Body::Configured(_)
                    | Body::History(HistoryRecord::HistoryDeleted(_))
                    | Body::Subscription(
                        SubscriptionRecord::Changed(_) | SubscriptionRecord::Purged(_)
                    )
            )
        };
        if roots[0] == roots[1] {
            // A replay ends the earlier key. If it was refused, only a purge keeps the deliveries from showing that.
            let is_hidden = self.is_refused(place) && self.has_record(between, hides_refusal);
            return !is_queued && (twin < place || is_hidden);
        }
        if roots.iter().all(|root| self.truth.accepted.contains(root)) {
            return true;
        }
        // One is the retry of the other.
        let mut all = self.truth.twins_of(place);
        all.retain(|other| self.truth.root_of(*other) == *other);
        let accepted = all.iter().filter(|it| self.truth.accepted.contains(it));
        let all_offsets = all[0].offset..all[all.len() - 1].offset;
        let ids = roots.map(|root| self.truth.ids.get(&root));
        let times = roots.map(|root| self.intact.log[root.offset.0 as usize].time.0);
        let is_in_doubt = roots.iter().all(|root| root.offset >= self.lost.start);
        accepted.count() > 1
            || is_in_doubt && self.has_start_within(&all_offsets)
            || times[0].abs_diff(times[1]) >= u64::from(ID_SECONDS_MIN) * 1_000
            || ids[0].is_none()
            || ids[0] != ids[1]
            || self.is_id_affected(place)
            || is_in_doubt && self.has_record(all_offsets.clone(), hides_refusal)
            || self.truth.id_rule_changes.range(all_offsets).count() > 0
    }

    fn compare_history(&self, name: &str) {
        let [intact, repaired] = [self.intact, &self.repaired].map(|world| {
            let view = world.hub.history(&group(name), world.now);
            let kept = view.iter().flat_map(|view| view.messages());
            Vec::from_iter(kept.map(|kept| (kept.message_ref, kept.message.clone())))
        });
        assert!(repaired.is_sorted_by(|a, b| a.0 < b.0));
        let is_kept = |place: &MessageRef| repaired.iter().any(|(other, _)| other == place);
        let breaks_stream = |body: &Body| {
            matches!(
                body,
                Body::Message(MessageRecord::Streamed(_))
                    | Body::Command(CommandRecord::StreamsCancelled { .. })
            )
        };
        for entry @ (place, message) in &intact {
            if repaired.contains(entry) {
                continue;
            }
            let is_excused = match message.stream() {
                // A repair says that it ends all streams, so it may give them other ends.
                Some(part) => part.error.is_some() || self.has_missed(breaks_stream),
                None => {
                    self.is_lost(*place)
                        || self.has_stand_in(*place, is_kept)
                        || self.is_id_affected(*place)
                }
            };
            assert!(is_excused && !self.is_exact(), "{name} has lost {place:?}");
        }
        let deletes = |body: &Body| {
            matches!(
                body,
                Body::Configured(_) | Body::History(HistoryRecord::HistoryDeleted(_))
            )
        };
        for entry @ (place, message) in &repaired {
            let is_excused = match message.stream() {
                Some(part) if part.is_end && place.offset >= self.intact.log_end() => true,
                Some(_) => !self.is_exact() && place.offset >= self.lost.start,
                None => self.is_refused(*place),
            };
            let is_known = intact.contains(entry) || is_excused || self.has_missed(deletes);
            assert!(is_known, "{name} has got {place:?}");
        }
    }

    /// Checks that the retry of a record would be recognized as before.
    fn compare_ids(&self, offset: Offset, record: &Record) {
        let [intact, repaired] = [self.intact, &self.repaired].map(|world| {
            let state = &world.hub.state;
            let request = record.key.request.as_ref();
            let mut known = vec![request.and_then(|key| state.dedup.offset_of(key)).is_some()];
            for message in state.identify(&record.body, record.producer) {
                let rules = state.rules.message_ids().unwrap();
                known.push(
                    state
                        .message_ids
                        .find(message.id, rules, world.now)
                        .is_some(),
                );
            }
            known
        });
        if self.is_exact() {
            return assert_eq!(repaired, intact, "{offset:?}");
        }
        let mut places = numbers_in(offset, record).into_keys();
        let is_affected = places.any(|place| {
            self.is_id_affected(place) || self.has_stand_in(place, |twin| *twin != place)
        });
        let is_excused = self.lost.contains(&offset)
            || is_affected
            || self.has_missed(sets_expiry)
            || Some(record.time) <= self.truth.ids_expired_until;
        let mut both = intact.into_iter().zip(repaired);
        let is_forgotten = both.any(|(was_known, is_known)| was_known && !is_known);
        assert!(!is_forgotten || is_excused, "an id of {offset:?} is lost");
    }

    fn compare(&self) {
        self.compare_settings();
        for counts in &self.report.subscriptions {
            self.compare_jobs(counts);
        }
        for name in GROUPS {
            self.compare_history(name);
        }
        for (offset, record) in (0..).map(Offset).zip(&self.intact.log) {
            self.compare_ids(offset, record);
        }
    }
}

/// Prints the log if a comparison fails.
struct LogOnFailure<'a>(&'a World, &'a Damage);

impl Drop for LogOnFailure<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let Self(world, damage) = self;
        println!(
            "lost: {:?} {:?}, first: {:?}",
            damage.records, damage.parts, damage.first
        );
        for (offset, record) in (0..).map(Offset).zip(&world.log) {
            let numbers = Vec::from_iter(numbers_in(offset, record).into_values());
            println!("{} {} {numbers:?}", offset.0, record_summary(record));
        }
    }
}

/// A hub's life, and how it is damaged.
#[derive(Debug, Clone)]
struct Case {
    is_ordered: bool,
    steps: Vec<(Step, bool)>,
    /// True if the store has trimmed the log as far as it may.
    is_trimmed: bool,
    /// The number of records in a hole. Damage costs a whole batch.
    hole_length: u64,
}

fn cases() -> impl Strategy<Value = Case> {
    let hole_length = prop_oneof![3 => Just(1), 1 => 2..6_u64];
    (any::<[bool; 2]>(), steps(), hole_length).prop_map(
        |([is_ordered, is_trimmed], steps, hole_length)| Case {
            is_ordered,
            steps,
            is_trimmed,
            hole_length,
        },
    )
}

/// Makes a hole at every `stride`th offset, one at a time. Then loses the hub part.
fn check(case: &Case, stride: usize) {
    let StepRunner {
        mut world,
        checkpoint: (checkpoint, checkpoint_end),
        ..
    } = StepRunner::new(case.is_ordered, &case.steps);
    world.checkpoint = checkpoint;
    let truth = Truth::new(&world.log);
    let needed = world.hub.log_start().unwrap_or(checkpoint_end);
    let first = if case.is_trimmed {
        needed.min(checkpoint_end)
    } else {
        Offset(0)
    };
    let mut damages = Vec::new();
    let end = world.log_end().0;
    for offset in (first.0..end).rev().step_by(stride) {
        let lost = offset..end.min(offset + case.hole_length);
        let damage = repair::records(lost.clone().map(Offset));
        damages.push((damage, Offset(lost.start)..Offset(lost.end)));
    }
    if first > Offset(0) {
        let damage = Damage {
            parts: vec!["hub"],
            ..Damage::default()
        };
        damages.push((damage, Offset(0)..first));
    }
    for (damage, lost) in damages {
        let damage = Damage { first, ..damage };
        let (report, repaired) = world.repaired_copy(&damage).unwrap();
        let _log = LogOnFailure(&world, &damage);
        let is_needed = lost.end > checkpoint_end || !damage.parts.is_empty();
        assert_eq!(report.repeats_since.is_some(), is_needed);
        let comparison = Comparison {
            truth: &truth,
            intact: &world,
            repaired,
            report,
            lost,
            is_trimmed: first > Offset(0),
        };
        comparison.compare();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    #[ignore = "slow"]
    fn a_repaired_hub_differs_only_by_the_lost_record_and_by_what_is_announced(case in cases()) {
        check(&case, 4);
    }
}

proptest! {
    #[test]
    #[ignore = "takes minutes"]
    fn manual_whichever_record_is_lost_a_repaired_hub_differs_only_as_announced(case in cases()) {
        check(&case, 1);
    }
}

#[test]
fn the_steps_cause_every_kind_of_record() {
    let mut missing = BTreeSet::from_iter(KINDS.iter().copied());
    let mut runner = TestRunner::deterministic();
    for _ in 0..96 {
        let steps = steps().new_tree(&mut runner).unwrap().current();
        for record in &StepRunner::new(false, &steps).world.log {
            missing.retain(|kind| Some(*kind) != kind_of(&record.body));
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("{missing:#?}");
}
