//! Observers that trace individual messages through an outbox. An outbox without observers pays only one
//! comparison per write and per sequence ack.

use std::fmt::Debug;

/// The maximum number of unacknowledged deliveries that one outbox observes at a time.
pub const OBSERVED_DELIVERIES_MAX: usize = 16;

/// Observes the delivery of one message to one client. The methods are called under the outbox's lock, so
/// they must not block. The observer is dropped when no further call can follow.
pub trait DeliveryObserver: Debug + Send {
    /// Called when the socket's writer takes the message, and again for each redelivery.
    fn on_transmitted(&mut self);

    /// Called when the client acknowledges this message or a later one.
    fn on_acknowledged(&mut self);
}

/// The observers of one outbox, each with its delivery number: the number of deliveries to the
/// outbox before it.
#[derive(Debug, Default)]
pub(super) struct Observers(Vec<(u64, Box<dyn DeliveryObserver>)>);

impl super::Outbox {
    /// Returns true if the outbox can accept another observer.
    pub fn can_add_observer(&self) -> bool {
        self.observers
            .as_ref()
            .is_none_or(|observers| observers.0.len() < OBSERVED_DELIVERIES_MAX)
    }

    /// Attaches an observer to the next delivered message. Check [`Self::can_add_observer`] first.
    pub fn observe_next(&mut self, observer: Box<dyn DeliveryObserver>) {
        self.observers
            .get_or_insert_default()
            .0
            .push((self.delivery_count, observer));
    }

    /// Calls `on_transmitted` on each observer for whose delivery number `is_sent` returns true. The client of an
    /// unreliable session sends no sequence acks, so there the observers before the cursor are dropped, also those of
    /// messages that were replaced.
    #[cold]
    pub(super) fn notify_transmitted(&mut self, is_sent: impl Fn(u64) -> bool) {
        let is_reliable = self.subprotocol.is_reliable();
        let next = self.cursor_number();
        self.retain_observers(|number, observer| {
            if is_sent(number) {
                observer.on_transmitted();
            }
            is_reliable || number >= next
        });
    }

    /// Reports an ack to the observers of deliveries that have left the outbox, and drops those observers.
    #[cold]
    pub(super) fn notify_acknowledged(&mut self) {
        let base = self.base_number();
        self.retain_observers(|number, observer| {
            if number < base {
                observer.on_acknowledged();
            }
            number >= base
        });
    }

    fn retain_observers(
        &mut self,
        mut should_keep: impl FnMut(u64, &mut dyn DeliveryObserver) -> bool,
    ) {
        let is_freed = self.is_freed;
        let Some(Observers(observers)) = self.observers.as_deref_mut() else {
            return;
        };
        // `is_freed` means that the outbox has discarded all its messages, so drop their observers
        // without reporting an ack.
        observers
            .retain_mut(|(number, observer)| !is_freed && should_keep(*number, &mut **observer));
        if observers.is_empty() {
            self.observers = None;
        }
    }
}
