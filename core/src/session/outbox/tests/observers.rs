//! The observers of messages that are replaced before they are sent.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use super::*;
use crate::log::LatestPublisher;

/// Counts transmissions.
#[derive(Debug)]
struct Observer(Arc<AtomicUsize>);

impl DeliveryObserver for Observer {
    fn on_transmitted(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn on_acknowledged(&mut self) {}
}

#[test]
fn an_unreliable_session_drops_the_observers_of_replaced_values() {
    for is_event_stream in [false, true] {
        let mut outbox = outbox(Subprotocol::Json);
        let attach_id = outbox.attach();
        let transmissions = Arc::new(AtomicUsize::new(0));
        for text in ["1", "2", "3"] {
            outbox.observe_next(Box::new(Observer(Arc::clone(&transmissions))));
            let _ = outbox.deliver_latest(&shared_message(text), LatestPublisher::APPLICATION);
        }
        if is_event_stream {
            while let Poll::Ready(Some(_)) = outbox.poll_event(attach_id, Waker::noop()) {}
        } else {
            read_until_idle(&mut outbox, attach_id, NOW);
        }
        assert_eq!(transmissions.load(Ordering::Relaxed), 1);
        assert_eq!(Arc::strong_count(&transmissions), 1);
    }
}
