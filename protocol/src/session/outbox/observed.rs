//! Deliveries that somebody follows. An outbox without any pays one comparison for each write and each sequence ack.

use std::fmt::Debug;

/// Unacknowledged deliveries that are followed in one outbox.
pub const OBSERVED_DELIVERIES_MAX: usize = 16;

/// Follows one message to one client. It is called under the outbox's lock, so it must not wait. It is dropped when there is
/// no more to tell.
pub trait DeliveryObserver: Debug + Send {
    /// The socket's writer has taken the message. This comes again with each redelivery.
    fn transmitted(&mut self);

    /// The client has acknowledged the message, or a later one.
    fn acknowledged(&mut self);
}

/// The observers of one outbox, each with the position of its delivery.
#[derive(Debug, Default)]
pub(super) struct Observed(Vec<(u64, Box<dyn DeliveryObserver>)>);

impl super::Outbox {
    /// Whether one more delivery can be followed.
    pub fn takes_observer(&self) -> bool {
        self.observed.as_ref().is_none_or(|observed| observed.0.len() < OBSERVED_DELIVERIES_MAX)
    }

    /// Follows the next message that is delivered. Ask [`Self::takes_observer`] first.
    pub fn observe_next(&mut self, observer: Box<dyn DeliveryObserver>) {
        self.observed.get_or_insert_default().0.push((self.delivered, observer));
    }

    #[cold]
    pub(super) fn tell_transmitted(&mut self, is_sent: impl Fn(u64) -> bool) {
        let is_reliable = self.subprotocol.is_reliable();
        self.retain_observers(|position, observer| {
            let is_sent = is_sent(position);
            if is_sent {
                observer.transmitted();
            }
            is_reliable || !is_sent
        });
    }

    #[cold]
    pub(super) fn tell_acknowledged(&mut self) {
        let base = self.base();
        self.retain_observers(|position, observer| {
            if position < base {
                observer.acknowledged();
            }
            position >= base
        });
    }

    fn retain_observers(&mut self, mut keeps: impl FnMut(u64, &mut dyn DeliveryObserver) -> bool) {
        let is_freed = self.is_freed;
        self.observed.take_if(|observed| {
            // A freed outbox has dropped its messages, which must not look like an ack.
            observed.0.retain_mut(|(position, observer)| !is_freed && keeps(*position, &mut **observer));
            observed.0.is_empty()
        });
    }
}
