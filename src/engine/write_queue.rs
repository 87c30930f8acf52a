//! The sockets of a hub that have something to write, and the loops that write to them.
//!
//! Waking a task for each socket would cost more than the rest of a delivery. So the sockets wait in a queue, and at
//! most one loop for each worker thread empties it. A loop is a task that ends when the queue is empty. The hub never
//! waits for a write.
//!
//! Principals take turns, so a fan-out to one user's many sockets does not delay the others. Large messages make a loop
//! yield early, so that they don't delay other hubs. If that goes on, the queue is *behind*, and the hub holds back
//! the principals that are in debt. Their publishes would otherwise outrun the writes.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use oncewire_core::session::Principal;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{coop, yield_now};

use crate::telemetry::Counters;

/// The most sockets that a loop takes from the queue at once.
const BATCH_SOCKETS_MAX: usize = 16;
/// The number of sockets after which a loop yields to other tasks. With far fewer, a fast publisher could fill the
/// outboxes faster than they are written.
const SOCKETS_PER_YIELD: usize = 128;
/// The bytes after which a loop yields early: some milliseconds of work.
const BYTES_PER_YIELD: usize = 4 << 20;
/// A loop is behind if `SOCKETS_PER_YIELD` sockets take this many bytes.
const BEHIND_BYTES: usize = 32 << 20;
/// Principals are spread over this many lanes, which take turns. That is cheaper than a queue for each.
const LANES: usize = 64;

/// The sockets of some principals, which together get one turn to write or to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane(u8);

impl Lane {
    /// Returns the lane of all sockets of `principal`.
    pub fn of(principal: Principal) -> Self {
        Self(principal.index_below(LANES) as u8)
    }
}

/// A socket that can wait in a [`WriteQueue`].
pub trait QueuedSocket: Send + Sync {
    /// Writes a limited amount without blocking. A socket that has more to write queues itself again. Returns
    /// about the number of bytes. Deflating counts as the bytes that could have been written in its time.
    fn write(self: Arc<Self>) -> usize;

    /// Drops the connection without a close frame.
    fn abort(&self);
}

/// A queue of sockets to write to, first in, first out within each lane. It has no limit of its own, so a socket must not
/// be pushed while it is already queued.
pub struct WriteQueue {
    runtime: Handle,
    loops_max: usize,
    state: Mutex<State>,
    /// The number of loops that are behind.
    loops_behind: watch::Sender<usize>,
    counters: Arc<Counters>,
}

struct State {
    lanes: [VecDeque<Arc<dyn QueuedSocket>>; LANES],
    /// The lanes that have sockets, the next one first.
    turns: VecDeque<Lane>,
    /// The number of sockets in all lanes.
    len: usize,
    /// The number of running loops. It is at least 1 while a socket waits.
    loops: usize,
}

impl WriteQueue {
    /// Creates a queue whose loops run on `runtime`.
    pub fn new(runtime: Handle, counters: Arc<Counters>) -> Arc<Self> {
        let state = State {
            lanes: std::array::from_fn(|_| VecDeque::new()),
            turns: VecDeque::new(),
            len: 0,
            loops: 0,
        };
        Arc::new(Self {
            loops_max: runtime.metrics().num_workers(),
            runtime,
            state: Mutex::new(state),
            loops_behind: watch::Sender::new(0),
            counters,
        })
    }

    /// Returns the gateway's metrics, so that a socket's writer needs no reference of its own.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns a number that is above 0 while the queue is behind.
    pub fn loops_behind(&self) -> watch::Receiver<usize> {
        self.loops_behind.subscribe()
    }

    /// Queues a socket. It is never written to on the caller's stack, so the caller may hold the lock of its outbox.
    pub fn push(self: &Arc<Self>, lane: Lane, socket: Arc<dyn QueuedSocket>) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let sockets = &mut state.lanes[usize::from(lane.0)];
        if sockets.is_empty() {
            state.turns.push_back(lane);
        }
        sockets.push_back(socket);
        state.len += 1;
        if state.loops == self.loops_max {
            return;
        }
        state.loops += 1;
        drop(guard);
        // Opt out of tokio's cooperative budget: once it is spent, every further socket would appear blocked.
        self.runtime
            .spawn(coop::unconstrained(Arc::clone(self).run_loop()));
    }

    async fn run_loop(self: Arc<Self>) {
        let mut batch = Vec::new();
        let mut round_sockets = 0;
        let mut round_bytes = 0;
        let mut bytes_since_yield = 0;
        let mut is_behind = false;
        while self.take_batch(&mut batch) {
            for socket in batch.drain(..) {
                let bytes = write(&socket);
                round_sockets += 1;
                round_bytes += bytes;
                bytes_since_yield += bytes;
                if round_sockets < SOCKETS_PER_YIELD && bytes_since_yield < BYTES_PER_YIELD {
                    continue;
                }
                if round_sockets == SOCKETS_PER_YIELD || round_bytes >= BEHIND_BYTES {
                    self.set_behind(&mut is_behind, round_bytes >= BEHIND_BYTES);
                    round_sockets = 0;
                    round_bytes = 0;
                }
                bytes_since_yield = 0;
                yield_now().await;
            }
        }
        self.set_behind(&mut is_behind, false);
    }

    /// Changes whether one loop is behind.
    fn set_behind(&self, current: &mut bool, is_behind: bool) {
        if is_behind && !*current {
            self.loops_behind.send_modify(|count| *count += 1);
        } else if !is_behind && *current {
            self.loops_behind.send_modify(|count| *count -= 1);
        }
        *current = is_behind;
    }

    /// Moves one loop's share of the sockets to `batch`, from the lanes whose turn it is. Returns false if there are none,
    /// and the loop must end.
    fn take_batch(&self, batch: &mut Vec<Arc<dyn QueuedSocket>>) -> bool {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.len == 0 {
            state.loops -= 1;
            return false;
        }
        let share = state.len.div_ceil(self.loops_max).min(BATCH_SOCKETS_MAX);
        while batch.len() < share
            && let Some(lane) = state.turns.pop_front()
        {
            let sockets = &mut state.lanes[usize::from(lane.0)];
            let count = sockets.len().min(share - batch.len());
            batch.extend(sockets.drain(..count));
            if !sockets.is_empty() {
                state.turns.push_back(lane);
            }
        }
        state.len -= batch.len();
        true
    }
}

/// Writes to a socket, and returns about the number of bytes. A panic there must not stop the writes of the whole hub.
fn write(socket: &Arc<dyn QueuedSocket>) -> usize {
    let written = catch_unwind(AssertUnwindSafe(|| Arc::clone(socket).write()));
    if written.is_err() {
        socket.abort();
    }
    written.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use tokio::sync::mpsc;

    use super::*;

    /// A socket that runs a function in place of a write, and then reports its number.
    struct FakeSocket {
        number: usize,
        bytes: usize,
        on_write: Box<dyn Fn() + Send + Sync>,
        events: mpsc::UnboundedSender<Event>,
    }

    #[derive(Debug, PartialEq)]
    enum Event {
        Written(usize),
        Aborted(usize),
    }

    impl QueuedSocket for FakeSocket {
        fn write(self: Arc<Self>) -> usize {
            (self.on_write)();
            self.events.send(Event::Written(self.number)).unwrap();
            self.bytes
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
        push_to(queue, Lane(0), count, 0, on_write)
    }

    fn push_to(
        queue: &Arc<WriteQueue>,
        lane: Lane,
        count: usize,
        bytes: usize,
        on_write: impl Fn() + Clone + Send + Sync + 'static,
    ) -> mpsc::UnboundedReceiver<Event> {
        let (events, receiver) = mpsc::unbounded_channel();
        for number in 0..count {
            queue.push(
                lane,
                Arc::new(FakeSocket {
                    number,
                    bytes,
                    on_write: Box::new(on_write.clone()),
                    events: events.clone(),
                }),
            );
        }
        receiver
    }

    #[tokio::test]
    async fn a_long_queue_is_written_in_order_and_lets_other_tasks_run() {
        let queue = WriteQueue::new(Handle::current(), Arc::default());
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

    #[tokio::test]
    async fn the_many_sockets_of_one_principal_do_not_delay_that_of_another() {
        let queue = WriteQueue::new(Handle::current(), Arc::default());
        let flooder = push_to(&queue, Lane(0), 10_000, 0, || {});
        let mut bystander = push_to(&queue, Lane(1), 1, 0, || {});
        bystander.recv().await.unwrap();
        assert!(flooder.len() <= 2 * SOCKETS_PER_YIELD);
    }

    #[tokio::test]
    async fn large_writes_let_other_tasks_run_early_and_put_the_queue_behind_until_they_are_done() {
        let queue = WriteQueue::new(Handle::current(), Arc::default());
        let mut behind = queue.loops_behind();
        let events = push_to(&queue, Lane(0), SOCKETS_PER_YIELD, BEHIND_BYTES / 2, || {});
        behind.wait_for(|loops| *loops > 0).await.unwrap();
        assert!(events.len() <= 4);
        behind.wait_for(|loops| *loops == 0).await.unwrap();
        assert_eq!(events.len(), SOCKETS_PER_YIELD);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn all_worker_threads_write_at_once_with_one_loop_each() {
        let queue = WriteQueue::new(Handle::current(), Arc::default());
        // Each write occupies its thread until three are under way, and the test has counted the loops.
        let barrier = Arc::new(Barrier::new(4));
        let in_write = Arc::clone(&barrier);
        let mut blocking = push_sockets(&queue, 3, move || {
            in_write.wait();
        });
        while queue.state.lock().len > 0 {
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
        let queue = WriteQueue::new(Handle::current(), Arc::default());
        let mut broken = push_sockets(&queue, 1, || panic!("a bug"));
        let mut healthy = push_sockets(&queue, 1, || {});
        assert_eq!(broken.recv().await, Some(Event::Aborted(0)));
        assert_eq!(healthy.recv().await, Some(Event::Written(0)));
        let mut later = push_sockets(&queue, 1, || {});
        assert_eq!(later.recv().await, Some(Event::Written(0)));
    }
}
