//! Traces a message from a session's outbox to its sequence ack. The outbox reports just two events: when the
//! message is transmitted, and when it is acknowledged. A separate task owns the spans, so that they end even
//! if the client never responds.

use std::time::{Duration, SystemTime};

use oncewire_core::log::SessionIdentity;
use oncewire_core::session::DeliveryObserver;
use opentelemetry::trace::SpanBuilder;
use tokio::sync::oneshot;

use super::parent::SpanIds;
use super::tracer::{Span, Tracer};

/// The longest wait for the message to be transmitted, and then again for its sequence ack. After this time,
/// the waiting span ends with an error. The delivery itself is not affected.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts tracing a delivery under `fold_span`, the span in which the hub applies the message's record.
/// Only a reliable session gets a span for the sequence ack. Returns `None` if the tracer's limit on
/// concurrently traced deliveries is reached.
pub(super) fn trace_delivery(
    tracer: &'static Tracer,
    fold_span: SpanIds,
    receiver: &SessionIdentity,
) -> Option<Box<dyn DeliveryObserver>> {
    let permit = tracer.delivery_slots.try_acquire().ok()?;
    let (transmitted_tx, transmitted_rx) = oneshot::channel();
    let (acknowledged_tx, acknowledged_rx) = oneshot::channel();
    let mut deliver_span = tracer.child_span(fold_span, "deliver");
    deliver_span.set_attribute("oncewire.connection_id", receiver.connection_id.to_string());
    let is_reliable = receiver.subprotocol.is_reliable();
    tokio::spawn(async move {
        let _permit = permit;
        let parent = deliver_span.as_parent();
        let transmitted_at = end_span(deliver_span, transmitted_rx).await;
        if is_reliable && let Some(time) = transmitted_at {
            let builder = SpanBuilder::from_name("sequence ack").with_start_time(time);
            let ack_span = tracer.start(builder, &parent.to_context());
            end_span(ack_span, acknowledged_rx).await;
        }
    });
    Some(Box::new(DeliveryTimestamps {
        transmitted_tx: Some(transmitted_tx),
        acknowledged_tx: Some(acknowledged_tx),
    }))
}

/// Waits for a time on `time_rx`, ends `span` at that time, and returns the time. If none arrives within
/// `STEP_TIMEOUT`, or the sender is dropped, ends the span with an error and returns `None`.
async fn end_span(mut span: Span, time_rx: oneshot::Receiver<SystemTime>) -> Option<SystemTime> {
    match tokio::time::timeout(STEP_TIMEOUT, time_rx).await {
        Ok(Ok(time)) => {
            span.succeed_at(time);
            return Some(time);
        }
        Ok(Err(_)) => span.error = Some("the session ended or moved, or the message expired"),
        Err(_) => span.error = Some("still waiting for the client"),
    }
    None
}

/// Sends the times at which a message is transmitted and acknowledged to the task that owns the delivery's
/// spans.
#[derive(Debug)]
struct DeliveryTimestamps {
    transmitted_tx: Option<oneshot::Sender<SystemTime>>,
    acknowledged_tx: Option<oneshot::Sender<SystemTime>>,
}

impl DeliveryObserver for DeliveryTimestamps {
    fn on_transmitted(&mut self) {
        send_timestamp(&mut self.transmitted_tx);
    }

    fn on_acknowledged(&mut self) {
        send_timestamp(&mut self.acknowledged_tx);
    }
}

/// Sends the current time, unless `sender` has already been used.
fn send_timestamp(sender: &mut Option<oneshot::Sender<SystemTime>>) {
    if let Some(sender) = sender.take() {
        // Sending fails if the task has already timed out and ended the span.
        let _ = sender.send(SystemTime::now());
    }
}
