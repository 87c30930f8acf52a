use super::*;
use crate::log::{Body, BootId, FailureCertainty, Fingerprint, Key, SessionRecord, Time};
use crate::wire::{ConnectionId, GroupName};

#[test]
fn a_batch_takes_the_whole_queue_and_later_requests_wait_for_the_next() {
    let mut requests = RequestQueue::default();
    push(&mut requests, [Some(1), Some(2)]);
    let first = next_batch(&mut requests, append_all());
    assert_eq!((first.len(), requests.batch_number()), (2, 1));
    push(&mut requests, [Some(3)]);
    for record in &first {
        assert!(requests.has_batch());
        assert!(requests.set_outcome(&record.key.append, AppendOutcome::Applied));
        assert!(requests.resolve_next(&AckWindow::new(9)).is_some());
    }
    assert!(!requests.has_batch() && !requests.is_empty());
    assert_eq!(
        (
            next_batch(&mut requests, append_all()).len(),
            requests.batch_number()
        ),
        (1, 2)
    );
}

#[test]
fn slots_are_resolved_in_order_up_to_the_first_pending_one() {
    let mut requests = RequestQueue::default();
    push(&mut requests, [Some(1), Some(2), Some(3), Some(4)]);
    let mut append = append_all();
    let records = next_batch(&mut requests, |message, batch| match message.ack_id() {
        Some(1 | 3) => Slot::Response(Some(Downstream::Pong)),
        _ => append(message, batch),
    });
    assert_eq!(resolve_all(&mut requests), ["pong"]);
    assert!(requests.set_outcome(&records[1].key.append, AppendOutcome::Applied));
    assert_eq!(resolve_all(&mut requests), Vec::<String>::new());
    assert!(requests.set_outcome(&records[0].key.append, AppendOutcome::Failed));
    assert_eq!(
        resolve_all(&mut requests),
        ["ack 2 InternalServerError", "pong", "ack 4"]
    );
    assert!(requests.is_empty());
}

#[test]
fn an_outcome_is_set_only_once_and_only_for_its_own_record() {
    let mut requests = RequestQueue::default();
    push(&mut requests, [Some(1)]);
    let records = next_batch(&mut requests, append_all());
    let other = AppendKey {
        counter: 99,
        ..records[0].key.append
    };
    assert!(!requests.set_outcome(&other, AppendOutcome::Applied));
    assert!(requests.set_outcome(&records[0].key.append, AppendOutcome::Applied));
    assert!(!requests.set_outcome(&records[0].key.append, AppendOutcome::Failed));
    assert_eq!(resolve_all(&mut requests), ["ack 1"]);
    assert!(!requests.set_outcome(&records[0].key.append, AppendOutcome::Applied));
}

#[test]
fn a_batch_knows_the_ack_ids_of_its_earlier_records() {
    let mut requests = RequestQueue::default();
    push(&mut requests, [Some(1), None, Some(2), Some(3)]);
    let mut received = Vec::new();
    let mut append = append_all();
    next_batch(&mut requests, |message, batch| {
        let ack_ids = (1..=3).filter(|id| batch.has_ack_id(*id));
        received.push(ack_ids.collect::<Vec<_>>());
        if message.ack_id() == Some(2) {
            Slot::Response(None)
        } else {
            append(message, batch)
        }
    });
    assert_eq!(received, [vec![], vec![1], vec![1], vec![1]]);
}

#[test]
fn the_response_to_a_duplicate_depends_on_the_outcome_of_the_original() {
    for (outcome, duplicate_fingerprint, expected) in [
        (AppendOutcome::Applied, fingerprint(1), "ack 1 Duplicate"),
        (
            AppendOutcome::Applied,
            fingerprint(2),
            "ack 1 PayloadMismatch",
        ),
        (
            AppendOutcome::Failed,
            fingerprint(1),
            "ack 1 InternalServerError",
        ),
    ] {
        let mut requests = RequestQueue::default();
        push(&mut requests, [Some(1), Some(1)]);
        let mut append = append_all();
        let records = next_batch(&mut requests, |message, batch| {
            if batch.has_ack_id(1) {
                Slot::Duplicate(AckKey {
                    ack_id: 1,
                    fingerprint: duplicate_fingerprint,
                })
            } else {
                append(message, batch)
            }
        });
        let mut window = AckWindow::new(9);
        assert!(requests.resolve_next(&window).is_none());
        requests.set_outcome(&records[0].key.append, outcome);
        assert!(requests.resolve_next(&window).is_some());
        if outcome == AppendOutcome::Applied {
            window.insert(1, fingerprint(1));
        }
        let response = requests.resolve_next(&window).unwrap().response;
        assert_eq!(summarize(response.as_ref()), expected);
    }
}

#[test]
fn every_request_releases_its_bytes_but_only_one_with_an_ack_id_gets_a_response() {
    let mut requests = RequestQueue::default();
    for (ack_id, bytes) in [(None, 5), (Some(1), 7)] {
        requests.push(
            Arrival::default(),
            Request {
                message: join(ack_id),
                bytes,
            },
        );
    }
    for record in next_batch(&mut requests, append_all()) {
        requests.set_outcome(&record.key.append, AppendOutcome::Applied);
    }
    let resolved: Vec<ResolvedRequest> =
        std::iter::from_fn(|| requests.resolve_next(&AckWindow::new(9))).collect();
    let resolved: Vec<_> = resolved
        .iter()
        .map(|resolved| (resolved.response.is_some(), resolved.bytes))
        .collect();
    assert_eq!(resolved, [(false, 5), (true, 7)]);
}

#[test]
fn a_batch_stays_in_doubt_after_an_indefinite_failure_but_the_next_batch_does_not() {
    let mut requests = RequestQueue::default();
    push(&mut requests, [Some(1)]);
    let records = next_batch(&mut requests, append_all());
    assert!(requests.record_failure(FailureCertainty::Definite));
    assert!(!requests.record_failure(FailureCertainty::Indefinite));
    assert!(!requests.record_failure(FailureCertainty::Definite));
    assert_eq!(requests.unresolved_records().count(), 1);
    requests.set_outcome(&records[0].key.append, AppendOutcome::Applied);
    assert_eq!(requests.unresolved_records().count(), 0);
    resolve_all(&mut requests);
    push(&mut requests, [Some(2)]);
    next_batch(&mut requests, append_all());
    assert!(requests.record_failure(FailureCertainty::Definite));
}

#[test]
fn queue_memory_is_released_after_a_burst() {
    let mut requests = RequestQueue::default();
    push(&mut requests, (0..1_000).map(Some));
    let mut responses = 0;
    while requests.has_queued() {
        for record in next_batch(&mut requests, append_all()) {
            requests.set_outcome(&record.key.append, AppendOutcome::Applied);
        }
        responses += resolve_all(&mut requests).len();
    }
    assert_eq!(responses, 1_000);
    assert!(requests.queue.capacity() == 0 && requests.batch.is_none());
}

fn join(ack_id: Option<AckId>) -> Upstream {
    Upstream::JoinGroup {
        group: GroupName::new("g").unwrap(),
        ack_id,
        rewind: None,
        metadata: Default::default(),
    }
}

fn push(requests: &mut RequestQueue, ack_ids: impl IntoIterator<Item = Option<AckId>>) {
    ack_ids.into_iter().for_each(|ack_id| {
        requests.push(
            Arrival::default(),
            Request {
                message: join(ack_id),
                bytes: 1,
            },
        )
    });
}

/// Starts the next batch with the slots that `validate` returns. Returns its records.
fn next_batch(
    requests: &mut RequestQueue,
    mut validate: impl FnMut(&Upstream, &BatchBuilder) -> Slot,
) -> Vec<Arc<Record>> {
    let mut batch = requests.begin_batch();
    while let Some((_, request)) = requests.pop_for(&mut batch) {
        let slot = validate(&request.message, &batch);
        batch.push(slot, request.bytes);
    }
    requests.finish_batch(batch)
}

/// Returns a validator that appends every request, each under a new key.
fn append_all() -> impl FnMut(&Upstream, &BatchBuilder) -> Slot {
    let mut counter = 0;
    move |message, _| {
        counter += 1;
        let boot = AppendKey {
            boot: BootId(1),
            counter,
            resolved_below: 1,
        };
        let ack = message.ack_id().map(|ack_id| AckKey {
            ack_id,
            fingerprint: fingerprint(1),
        });
        let body = Body::Session(SessionRecord::Joined {
            connection_id: ConnectionId::new("c"),
            groups: vec![],
            rewind: None,
            metadata: None,
        });
        let record = Record {
            key: Key {
                append: boot,
                ack,
                request: None,
                term: None,
                emptied_at: None,
            },
            time: Time(0),
            sequence_ack: None,
            body,
            producer: None,
            token: None,
            overtaken: Box::default(),
        };
        Slot::Append {
            record: Arc::new(record),
            outcome: AppendOutcome::Pending,
        }
    }
}

fn fingerprint(variant: u8) -> Fingerprint {
    Fingerprint::of(&Upstream::JoinGroup {
        group: GroupName::new(&format!("g{variant}")).unwrap(),
        ack_id: None,
        rewind: None,
        metadata: Default::default(),
    })
}

fn resolve_all(requests: &mut RequestQueue) -> Vec<String> {
    let resolved = std::iter::from_fn(|| requests.resolve_next(&AckWindow::new(9)));
    resolved
        .map(|resolved| summarize(resolved.response.as_ref()))
        .collect()
}

fn summarize(response: Option<&Downstream>) -> String {
    match response {
        Some(Downstream::Ack {
            ack_id,
            error: None,
            ..
        }) => format!("ack {ack_id}"),
        Some(Downstream::Ack {
            ack_id,
            error: Some(error),
            ..
        }) => {
            format!("ack {ack_id} {}", error.name.as_str())
        }
        Some(Downstream::Pong) => "pong".to_owned(),
        other => format!("{other:?}"),
    }
}
