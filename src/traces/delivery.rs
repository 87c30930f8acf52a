//! Traces a message from a session's outbox to its sequence ack. The outbox only reports two timestamps. A
//! separate task owns the spans, so that they end even if the client never responds.

use std::time::{Duration, SystemTime};

use oncewire_protocol::log::SessionIdentity;
use oncewire_protocol::session::DeliveryObserver;
use tokio::sync::oneshot;

use super::parent::Parent;
use super::tracer::{Span, Tracer};

/// The timeout of each step: the write to the socket, and then the sequence ack.
pub(super) const STEP_WAIT: Duration = Duration::from_secs(30);

/// Starts tracing a delivery. Returns `None` if `DELIVERIES_MAX` deliveries are already being traced.
pub(super) fn follow(
    tracer: &'static Tracer,
    fold: Parent,
    receiver: &SessionIdentity,
) -> Option<Box<dyn DeliveryObserver>> {
    let place = tracer.deliveries.try_acquire().ok()?;
    let ((transmitted, transmitted_at), (acknowledged, acknowledged_at)) =
        (oneshot::channel(), oneshot::channel());
    let mut deliver = tracer.child(fold, "deliver");
    deliver.set("oncewire.connection_id", receiver.connection_id.to_string());
    let is_reliable = receiver.subprotocol.is_reliable();
    tokio::spawn(async move {
        let (_place, parent) = (place, deliver.as_parent());
        if let Some(at) = end(deliver, transmitted_at).await.filter(|_| is_reliable) {
            let mut ack = tracer.child(parent, "sequence ack");
            ack.begun = at;
            end(ack, acknowledged_at).await;
        }
    });
    Some(Box::new(Times { transmitted: Some(transmitted), acknowledged: Some(acknowledged) }))
}

/// Ends a span at the time that the outbox reports, and returns that time. Ends it with an error if no time
/// arrives.
async fn end(mut span: Span, at: oneshot::Receiver<SystemTime>) -> Option<SystemTime> {
    match tokio::time::timeout(STEP_WAIT, at).await {
        Ok(Ok(at)) => span.ended = Some(at),
        Ok(Err(_)) => span.error = Some("the session ended or moved, or the message expired"),
        Err(_) => span.error = Some("still waiting for the client"),
    }
    span.ended
}

#[derive(Debug)]
struct Times {
    transmitted: Option<oneshot::Sender<SystemTime>>,
    acknowledged: Option<oneshot::Sender<SystemTime>>,
}

impl DeliveryObserver for Times {
    fn transmitted(&mut self) {
        note_time(&mut self.transmitted);
    }

    fn acknowledged(&mut self) {
        note_time(&mut self.acknowledged);
    }
}

fn note_time(task: &mut Option<oneshot::Sender<SystemTime>>) {
    if let Some(task) = task.take() {
        // The task may have timed out.
        let _ = task.send(SystemTime::now());
    }
}
