//! Sampling, the header, and each limit. `tests/gateway/traces.rs` follows real messages to a collector.

use std::sync::Arc;

use axum::http::HeaderMap;
use oncewire_core::hub::{Hub, Observer as _};
use oncewire_core::log::{BootId, SessionIdentity, Time};
use oncewire_protocol::wire::{ConnectionId, HubName, Subprotocol};
use opentelemetry::trace::{SpanBuilder, SpanId, Status, TraceId};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Sampler, SpanData, SpanExporter};
use parking_lot::Mutex;

use super::delivery::{STEP_TIMEOUT, trace_delivery};
use super::messages::RECORDS_MAX;
use super::queue::ExportQueue;
use super::tracer::DELIVERIES_MAX;
use super::{MessageTracer, QUEUED_SPANS_MAX, SpanIds, Tracer};
use crate::telemetry::Counters;

const PARENT: SpanIds = SpanIds {
    trace_id: TraceId::from_bytes(0xab_u128.to_be_bytes()),
    span_id: SpanId::from_bytes(0xcd_u64.to_be_bytes()),
};

#[derive(Debug, Clone, Default)]
struct InMemoryExporter(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for InMemoryExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().extend(batch);
        Ok(())
    }
}

fn tracer(ratio: f64) -> (&'static Tracer, InMemoryExporter, Arc<Counters>) {
    let exported = InMemoryExporter::default();
    let counters = Arc::<Counters>::default();
    let queue = ExportQueue::new(exported.clone(), Arc::clone(&counters));
    let sampler = Sampler::parent_based(Sampler::TraceIdRatioBased(ratio));
    let tracer = Tracer::new(queue, sampler.into());
    (Box::leak(Box::new(tracer)), exported, counters)
}

fn receiver() -> SessionIdentity {
    SessionIdentity {
        connection_id: ConnectionId::new("c"),
        user_id: None,
        subprotocol: Subprotocol::JsonReliable,
        custom_subprotocol: None,
        address: None,
        is_hidden: false,
    }
}

#[test]
fn traces_are_sampled_at_the_configured_rate() {
    let evenly_spread_ids = (1..=1000).map(|step| u128::from(u64::MAX / 1000 * step - (1 << 32)));
    for (ratio, expected) in [(0.0, 0), (1.0, 1000), (0.01, 10)] {
        let (tracer, ..) = tracer(ratio);
        let sampled = evenly_spread_ids.clone().filter_map(|id| tracer.sample(id));
        assert_eq!(sampled.count(), expected);
    }
}

#[test]
fn a_root_span_has_the_ids_that_were_sampled() {
    let (tracer, ..) = tracer(1.0);
    let ids = tracer.sample(u128::MAX / 3).unwrap();
    let root = tracer.root_span(ids, SpanBuilder::from_name("root"));
    assert_eq!(root.as_parent(), ids);
    let child = tracer.child_span(ids, "child").as_parent();
    assert_eq!(child.trace_id, ids.trace_id);
    assert_ne!(child.span_id, ids.span_id);
}

#[test]
fn only_a_valid_and_sampled_traceparent_is_continued() {
    let (tracer, ..) = tracer(0.0);
    let trace_id = |text: String| {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", text.parse().unwrap());
        let span = tracer.start_server_span(&headers, String::new)?;
        Some(span.as_parent().trace_id)
    };
    let ids = "000000000000000000000000000000ab-00000000000000cd";
    assert_eq!(trace_id(format!("00-{ids}-01")), Some(PARENT.trace_id));
    assert_eq!(trace_id(format!("00-{ids}-02")), None);
    assert_eq!(trace_id(format!("01-{ids}-03-more")), Some(PARENT.trace_id));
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
        let header = format!("00-{ids}-01").replacen(good, bad, 1);
        assert_eq!(trace_id(header), None, "{bad}");
    }
}

#[test]
fn a_stalled_collector_does_not_block_and_dropped_spans_are_counted() {
    let (tracer, exported, counters) = tracer(1.0);
    let exporter_lock = exported.0.lock();
    for _ in 0..=QUEUED_SPANS_MAX {
        drop(tracer.child_span(PARENT, "early"));
    }
    drop(exporter_lock);
    tracer.flush();
    drop(tracer.child_span(PARENT, "late"));
    tracer.flush();
    assert!(
        counters
            .spans
            .iter()
            .any(|count| count == ("queue_full", 1))
    );
    assert_eq!(exported.0.lock().len(), QUEUED_SPANS_MAX + 1);
}

#[tokio::test(start_paused = true)]
async fn an_ack_that_never_comes_ends_its_span_with_an_error() {
    let (tracer, exported, _) = tracer(1.0);
    let mut delivery = trace_delivery(tracer, PARENT, &receiver()).unwrap();
    delivery.on_transmitted();
    for expected in [
        vec![Status::Unset],
        vec![Status::error("still waiting for the client")],
    ] {
        tokio::time::sleep(STEP_TIMEOUT * 9 / 10).await;
        tracer.flush();
        assert_eq!(
            exported
                .0
                .lock()
                .drain(..)
                .map(|span| span.status)
                .collect::<Vec<_>>(),
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn delivery_trace_slots_are_freed_after_the_timeout() {
    let (tracer, ..) = tracer(1.0);
    let observers: Vec<_> = (0..=DELIVERIES_MAX)
        .filter_map(|_| trace_delivery(tracer, PARENT, &receiver()))
        .collect();
    assert_eq!(observers.len(), DELIVERIES_MAX);
    tokio::time::sleep(2 * STEP_TIMEOUT).await;
    assert!(trace_delivery(tracer, PARENT, &receiver()).is_some());
}

#[test]
fn the_oldest_traced_record_is_evicted_at_the_limit() {
    let traces = MessageTracer::new(tracer(0.0).0, &HubName::new("chat").unwrap());
    let records: Vec<_> = (0..)
        .take(RECORDS_MAX + 1)
        .map(|boot| Hub::booted_record(BootId(boot), Time(0), false))
        .collect();
    for record in &records {
        traces.link_request(&record.key.append, PARENT);
    }
    assert!(traces.on_apply(&records[0], true).is_none());
    assert!(traces.on_apply(&records[1], true).is_some());
}
