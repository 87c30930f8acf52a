//! Sampling, the header, and each limit. `tests/gateway/traces.rs` follows real messages to a collector.

use std::sync::Arc;

use axum::http::HeaderMap;
use oncewire_protocol::hub::{Observer as _, Shard};
use oncewire_protocol::log::{BootId, SessionIdentity, Time};
use oncewire_protocol::wire::{ConnectionId, HubName, Subprotocol};
use opentelemetry::trace::Status;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use parking_lot::Mutex;

use super::delivery::{STEP_WAIT, follow};
use super::messages::RECORDS_MAX;
use super::tracer::DELIVERIES_MAX;
use super::{MessageTraces, Parent, QUEUED_SPANS_MAX, Tracer};
use crate::telemetry::Counters;

const PARENT: Parent = Parent { trace: 0xab, span: 0xcd };

#[derive(Debug, Clone, Default)]
struct Exported(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for Exported {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().extend(batch);
        Ok(())
    }
}

fn tracer(sample_one_in: u64) -> (&'static Tracer, Exported, Arc<Counters>) {
    let (exported, counters) = (Exported::default(), Arc::<Counters>::default());
    let tracer = Tracer::new(exported.clone(), sample_one_in, Arc::clone(&counters));
    (Box::leak(Box::new(tracer)), exported, counters)
}

fn receiver() -> SessionIdentity {
    SessionIdentity {
        connection_id: ConnectionId::new("c"),
        user_id: None,
        subprotocol: Subprotocol::JsonReliable,
        custom_subprotocol: None,
    }
}

#[test]
fn one_trace_in_so_many_is_sampled() {
    for (one_in, expected) in [(0, 0), (1, 1000), (100, 10)] {
        let (tracer, ..) = tracer(one_in);
        assert_eq!((1..=1000).filter_map(|trace| tracer.sample(trace)).count(), expected);
    }
}

#[test]
fn only_a_valid_traceparent_is_read() {
    let read = |text: String| {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", text.parse().unwrap());
        Parent::read(&headers)
    };
    let ids = "000000000000000000000000000000ab-00000000000000cd";
    assert_eq!(read(format!("00-{ids}-01")), Some((PARENT, true)));
    assert_eq!(read(format!("00-{ids}-02")), Some((PARENT, false)));
    assert_eq!(read(format!("01-{ids}-03-more")), Some((PARENT, true)));
    for (good, bad) in [
        ("ab", "00"),
        ("cd", "00"),
        ("ab", "AB"),
        ("ab", "abc"),
        ("00-", "ff-"),
        ("-01", "-+1"),
        ("-01", ""),
        ("-01", "-01-more"),
    ] {
        assert_eq!(read(format!("00-{ids}-01").replacen(good, bad, 1)), None, "{bad}");
    }
}

#[test]
fn a_collector_that_hangs_holds_nobody_up_and_the_span_too_many_is_counted() {
    let (tracer, exported, counters) = tracer(1);
    let hanging = exported.0.lock();
    (0..=QUEUED_SPANS_MAX).for_each(|_| drop(tracer.child(PARENT, "early")));
    drop(hanging);
    tracer.flush();
    drop(tracer.child(PARENT, "late"));
    tracer.flush();
    assert!(counters.spans.all().any(|count| count == ("queue_full", 1)));
    assert_eq!(exported.0.lock().len(), QUEUED_SPANS_MAX + 1);
}

#[tokio::test(start_paused = true)]
async fn an_ack_that_never_comes_ends_its_span_with_an_error() {
    let (tracer, exported, _) = tracer(1);
    let mut delivery = follow(tracer, PARENT, &receiver()).unwrap();
    delivery.transmitted();
    for expected in [vec![Status::Unset], vec![Status::error("still waiting for the client")]] {
        tokio::time::sleep(STEP_WAIT * 9 / 10).await;
        tracer.flush();
        assert_eq!(exported.0.lock().drain(..).map(|span| span.status).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_clients_hold_all_places_only_for_a_while() {
    let (tracer, ..) = tracer(1);
    let held: Vec<_> = (0..=DELIVERIES_MAX).filter_map(|_| follow(tracer, PARENT, &receiver())).collect();
    assert_eq!(held.len(), DELIVERIES_MAX);
    tokio::time::sleep(2 * STEP_WAIT).await;
    assert!(follow(tracer, PARENT, &receiver()).is_some());
}

#[test]
fn a_hub_forgets_its_oldest_record() {
    let traces = MessageTraces::new(tracer(0).0, &HubName::new("chat").unwrap());
    let records: Vec<_> =
        (0..).take(RECORDS_MAX + 1).map(|boot| Shard::booted(BootId(boot), Time(0), false)).collect();
    records.iter().for_each(|record| traces.requested(&record.key.boot, PARENT));
    assert!(traces.folds(&records[0], true).is_none());
    assert!(traces.folds(&records[1], true).is_some());
}
