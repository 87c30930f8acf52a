//! A result that one writer computes for all, such as a deflated body, and the writers that wait for it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// The work is first free, then claimed by a writer, and then finished.
#[derive(Debug)]
pub(super) struct SharedWork<T> {
    /// Set when the work is finished: to `None` if the message is sent without its result.
    result: OnceLock<Option<T>>,
    is_claimed: AtomicBool,
    /// The writers that wait until the work is finished.
    waiting: Mutex<Vec<Waker>>,
}

impl<T> Default for SharedWork<T> {
    fn default() -> Self {
        Self {
            result: OnceLock::new(),
            is_claimed: AtomicBool::new(false),
            waiting: Mutex::default(),
        }
    }
}

impl<T> SharedWork<T> {
    /// Returns the result, or `Pending` until the work is finished.
    #[inline]
    pub(super) fn get(&self) -> Poll<Option<&T>> {
        match self.result.get() {
            Some(result) => Poll::Ready(result.as_ref()),
            None => Poll::Pending,
        }
    }

    /// Returns true for the first caller, which must see to it that the work is finished.
    pub(super) fn claim(&self) -> bool {
        !self.is_claimed.swap(true, Ordering::Relaxed)
    }

    /// Wakes `waker` when the work is finished, which may be now.
    pub(super) fn wake_when_finished(&self, waker: &Waker) {
        // `finish` sets the result before it takes this lock, so no wakeup can be missed.
        let mut waiting = self.waiting.lock();
        if self.get().is_pending() {
            waiting.push(waker.clone());
        } else {
            waker.wake_by_ref();
        }
    }

    /// Sets the result and wakes the writers that wait. A second call has no effect.
    pub(super) fn finish(&self, result: Option<T>) {
        self.result.get_or_init(|| result);
        let wakers = std::mem::take(&mut *self.waiting.lock());
        for waker in wakers {
            waker.wake();
        }
    }
}
