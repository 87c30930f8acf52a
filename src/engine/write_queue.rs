//! The sockets of a hub that have something to write, and the loops that write to them.
//!
//! Waking a task for each socket would cost more than the rest of a delivery. So the sockets wait in a queue, and at
//! most one loop for each worker thread empties it. A loop is a task that ends when the queue is empty. The hub never
//! waits for a write.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::{coop, yield_now};

/// The most sockets that a loop takes from the queue at once.
const BATCH_SOCKETS_MAX: usize = 16;
/// The number of sockets after which a loop yields to other tasks. With far fewer, a fast publisher could fill the
/// outboxes faster than they are written.
const SOCKETS_PER_YIELD: usize = 128;

/// A socket that can wait in a [`WriteQueue`].
pub trait QueuedSocket: Send + Sync {
    /// Writes a limited amount without blocking. A socket that has more to write queues itself again.
    fn write(self: Arc<Self>);

    /// Drops the connection without a close frame.
    fn abort(&self);
}

/// A first-in, first-out queue of sockets to write to. It has no limit of its own, so a socket must not be pushed
/// while it is already queued.
pub struct WriteQueue {
    runtime: Handle,
    loops_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    sockets: VecDeque<Arc<dyn QueuedSocket>>,
    /// The number of running loops. It is at least 1 while `sockets` is not empty.
    loops: usize,
}

impl WriteQueue {
    /// Creates a queue whose loops run on `runtime`.
    pub fn new(runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            loops_max: runtime.metrics().num_workers(),
            runtime,
            state: Mutex::default(),
        })
    }

    /// Queues a socket. It is never written to on the caller's stack, so the caller may hold the lock of its outbox.
    pub fn push(self: &Arc<Self>, socket: Arc<dyn QueuedSocket>) {
        let mut state = self.state.lock();
        state.sockets.push_back(socket);
        if state.loops == self.loops_max {
            return;
        }
        state.loops += 1;
        drop(state);
        // Opt out of tokio's cooperative budget: once it is spent, every further socket would appear blocked.
        self.runtime
            .spawn(coop::unconstrained(Arc::clone(self).run_loop()));
    }

    async fn run_loop(self: Arc<Self>) {
        let mut batch = Vec::new();
        let mut sockets_since_yield = 0;
        while self.take_batch(&mut batch) {
            sockets_since_yield += batch.len();
            for socket in batch.drain(..) {
                // A panic in one socket's write must not stop the writes of the whole hub.
                if catch_unwind(AssertUnwindSafe(|| Arc::clone(&socket).write())).is_err() {
                    socket.abort();
                }
            }
            if sockets_since_yield >= SOCKETS_PER_YIELD {
                sockets_since_yield = 0;
                yield_now().await;
            }
        }
    }

    /// Moves one loop's share of the oldest sockets to `batch`. Returns false if there are none, and the loop must end.
    fn take_batch(&self, batch: &mut Vec<Arc<dyn QueuedSocket>>) -> bool {
        let mut state = self.state.lock();
        if state.sockets.is_empty() {
            state.loops -= 1;
            return false;
        }
        let share = state.sockets.len().div_ceil(self.loops_max);
        batch.extend(state.sockets.drain(..share.min(BATCH_SOCKETS_MAX)));
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use tokio::sync::mpsc;

    use super::*;

    /// A socket that runs a function in place of a write, and then reports its number.
    struct FakeSocket {
        number: usize,
        on_write: Box<dyn Fn() + Send + Sync>,
        events: mpsc::UnboundedSender<Event>,
    }

    #[derive(Debug, PartialEq)]
    enum Event {
        Written(usize),
        Aborted(usize),
    }

    impl QueuedSocket for FakeSocket {
        fn write(self: Arc<Self>) {
            (self.on_write)();
            self.events.send(Event::Written(self.number)).unwrap();
        }

        fn abort(&self) {
            self.events.send(Event::Aborted(self.number)).unwrap();
        }
    }

    fn push_sockets(
        queue: &Arc<WriteQueue>,
        count: usize,
        on_write: impl Fn() + Clone + Send + Sync + 'static,
    ) -> mpsc::UnboundedReceiver<Event> {
        let (events, receiver) = mpsc::unbounded_channel();
        for number in 0..count {
            queue.push(Arc::new(FakeSocket {
                number,
                on_write: Box::new(on_write.clone()),
                events: events.clone(),
            }));
        }
        receiver
    }

    #[tokio::test]
    async fn a_long_queue_is_written_in_order_and_lets_other_tasks_run() {
        let queue = WriteQueue::new(Handle::current());
        let count = 3 * SOCKETS_PER_YIELD;
        let mut events = push_sockets(&queue, count, || {});
        assert!(events.is_empty(), "the caller does not write");
        let other_task = tokio::spawn(async move { (events.len(), events) });
        let written_before_other_task;
        (written_before_other_task, events) = other_task.await.unwrap();
        assert_eq!(written_before_other_task, SOCKETS_PER_YIELD);
        for number in 0..count {
            assert_eq!(events.recv().await, Some(Event::Written(number)));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn all_worker_threads_write_at_once_with_one_loop_each() {
        let queue = WriteQueue::new(Handle::current());
        // Each write occupies its thread until three are under way, and the test has counted the loops.
        let barrier = Arc::new(Barrier::new(4));
        let in_write = Arc::clone(&barrier);
        let mut blocking = push_sockets(&queue, 3, move || {
            in_write.wait();
        });
        while !queue.state.lock().sockets.is_empty() {
            yield_now().await;
        }
        let mut waiting = push_sockets(&queue, 1, || {});
        let loops = queue.state.lock().loops;
        barrier.wait();
        assert_eq!(loops, 3);
        while blocking.recv().await.is_some() {}
        assert_eq!(waiting.recv().await, Some(Event::Written(0)));
    }

    #[tokio::test]
    async fn a_panic_ends_only_its_own_socket() {
        let queue = WriteQueue::new(Handle::current());
        let mut broken = push_sockets(&queue, 1, || panic!("a bug"));
        let mut healthy = push_sockets(&queue, 1, || {});
        assert_eq!(broken.recv().await, Some(Event::Aborted(0)));
        assert_eq!(healthy.recv().await, Some(Event::Written(0)));
        let mut later = push_sockets(&queue, 1, || {});
        assert_eq!(later.recv().await, Some(Event::Written(0)));
    }
}
