//! A worker thread that exists only while there is work. It exits after an idle period, and new work spawns a
//! new thread, so an idle hub needs no worker threads. These workers are unrelated to the workers of a
//! subscription.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};

/// The worker's next step, as returned by `Worker::take_job`.
pub enum NextStep {
    /// The worker has taken a job.
    Work,
    /// The queue is empty.
    Idle,
    /// The worker must shut down.
    Stop,
}

/// The logic that runs on the thread. The worker keeps its state when one thread exits and another starts.
pub trait Worker: Send + Sized + 'static {
    /// The queue of pending work, shared with the threads that submit work.
    type QueueState: Send + 'static;
    /// The thread's name.
    const NAME: &'static str;

    /// Takes the next job, if any, and keeps it in `self` for `run_job`. Called with the queue locked.
    fn take_job(&mut self, queue_state: &mut Self::QueueState) -> NextStep;

    /// Runs the job that `take_job` selected. Called with the queue unlocked.
    fn run_job(&mut self, queue: &WorkQueue<Self>);

    /// Called after an idle period, before the thread exits. Returns false to keep the thread for another
    /// idle period, after which this is called again.
    fn on_idle(&mut self) -> bool {
        true
    }

    /// Called when the worker shuts down.
    fn on_stop(self) {}

    /// Updates the queue after the worker has panicked. The worker will not run again.
    fn on_panic(queue_state: &mut Self::QueueState);
}

/// A queue and its worker, whose thread is spawned on demand.
pub struct WorkQueue<W: Worker> {
    state: Mutex<State<W>>,
    wakeup: Condvar,
    idle_timeout: Duration,
}

struct State<W: Worker> {
    queue_state: W::QueueState,
    /// The worker, stored here while no thread is running.
    idle_worker: Option<W>,
    /// The most recently spawned thread.
    thread: Option<JoinHandle<()>>,
}

impl<W: Worker> WorkQueue<W> {
    /// Creates a queue with no worker yet. The thread will exit after being idle for `idle_timeout`.
    pub fn new(queue_state: W::QueueState, idle_timeout: Duration) -> Arc<Self> {
        let state = State {
            queue_state,
            idle_worker: None,
            thread: None,
        };
        Arc::new(Self {
            state: Mutex::new(state),
            wakeup: Condvar::new(),
            idle_timeout,
        })
    }

    /// Installs the worker and starts its thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(self: &Arc<Self>, worker: W) -> Result<()> {
        self.state.lock().idle_worker = Some(worker);
        self.submit(|_| Ok(()))
    }

    /// Calls `enqueue` to queue work, and wakes the worker, spawning its thread if necessary.
    ///
    /// # Errors
    /// Returns the error from `enqueue`. Also fails, without calling `enqueue`, if the thread cannot be
    /// spawned.
    pub fn submit<T>(
        self: &Arc<Self>,
        enqueue: impl FnOnce(&mut W::QueueState) -> Result<T>,
    ) -> Result<T> {
        let mut state = self.state.lock();
        if let Some(worker) = state.idle_worker.take() {
            // Shared with the closure, so that the worker can be taken back if the spawn fails.
            let worker = Arc::new(Mutex::new(Some(worker)));
            let queue = Arc::clone(self);
            let thread_worker = Arc::clone(&worker);
            let run = move || {
                let worker = thread_worker.lock().take();
                if let Some(worker) = worker {
                    queue.run(worker);
                }
            };
            match std::thread::Builder::new()
                .name(W::NAME.to_owned())
                .spawn(run)
            {
                Ok(thread) => state.thread = Some(thread),
                Err(error) => {
                    state.idle_worker = worker.lock().take();
                    return Err(definite(StoreErrorCause::Io(format!(
                        "cannot spawn a thread: {error}"
                    ))));
                }
            }
        }
        let result = enqueue(&mut state.queue_state);
        drop(state);
        self.wakeup.notify_one();
        result
    }

    /// Calls `action` with the queue locked, without waking the worker.
    pub fn with_state<T>(&self, action: impl FnOnce(&mut W::QueueState) -> T) -> T {
        action(&mut self.state.lock().queue_state)
    }

    /// Calls `request_stop`, which must make `take_job` return `Stop` eventually, and waits for the worker to
    /// shut down. If the worker has no thread at the moment, it runs on the calling thread. Returns false if
    /// the worker's thread panicked.
    pub fn stop(&self, request_stop: impl FnOnce(&mut W::QueueState)) -> bool {
        let mut state = self.state.lock();
        request_stop(&mut state.queue_state);
        let idle_worker = state.idle_worker.take();
        let thread = state.thread.take();
        drop(state);
        self.wakeup.notify_one();
        if let Some(worker) = idle_worker {
            self.run(worker);
        }
        thread.is_none_or(|thread| thread.join().is_ok())
    }

    /// Runs jobs until the worker stops, or until it has been idle and is stored back in `idle_worker`.
    fn run(&self, mut worker: W) {
        let _guard = PanicGuard(self);
        let mut is_ready_to_exit = false;
        loop {
            let mut state = self.state.lock();
            match worker.take_job(&mut state.queue_state) {
                NextStep::Work => {
                    drop(state);
                    worker.run_job(self);
                    is_ready_to_exit = false;
                }
                NextStep::Stop => {
                    drop(state);
                    return worker.on_stop();
                }
                NextStep::Idle if is_ready_to_exit => {
                    state.idle_worker = Some(worker);
                    return;
                }
                NextStep::Idle => {
                    let timed_out = self
                        .wakeup
                        .wait_for(&mut state, self.idle_timeout)
                        .timed_out();
                    drop(state);
                    is_ready_to_exit = timed_out && worker.on_idle();
                }
            }
        }
    }
}

/// Calls [`Worker::on_panic`] if it is dropped during a panic.
struct PanicGuard<'a, W: Worker>(&'a WorkQueue<W>);

impl<W: Worker> Drop for PanicGuard<'_, W> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.with_state(W::on_panic);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    /// Sends back each queued number with the id of the thread that handled it.
    struct Echo {
        job: Option<u32>,
        out: Sender<(u32, std::thread::ThreadId)>,
        idle_calls: u32,
    }

    #[derive(Default)]
    struct Inbox {
        numbers: Vec<u32>,
        is_stopping: bool,
        has_panicked: bool,
    }

    impl Worker for Echo {
        type QueueState = Inbox;
        const NAME: &'static str = "echo";

        fn take_job(&mut self, queue_state: &mut Inbox) -> NextStep {
            self.job = queue_state.numbers.pop();
            match self.job {
                Some(_) => NextStep::Work,
                None if queue_state.is_stopping => NextStep::Stop,
                None => NextStep::Idle,
            }
        }

        fn run_job(&mut self, _: &WorkQueue<Self>) {
            let number = self.job.take().unwrap();
            assert_ne!(number, u32::MAX);
            self.out
                .send((number, std::thread::current().id()))
                .unwrap();
        }

        fn on_idle(&mut self) -> bool {
            self.idle_calls += 1;
            self.idle_calls > 1
        }

        fn on_panic(queue_state: &mut Inbox) {
            queue_state.has_panicked = true;
        }
    }

    fn submit(queue: &Arc<WorkQueue<Echo>>, number: u32) {
        queue
            .submit(|inbox| {
                inbox.numbers.push(number);
                Ok(())
            })
            .unwrap();
    }

    fn has_thread(queue: &WorkQueue<Echo>) -> bool {
        queue.state.lock().idle_worker.is_none()
    }

    #[test]
    fn an_idle_thread_exits_and_new_work_spawns_another() {
        let (out, echoed) = channel();
        let queue = WorkQueue::new(Inbox::default(), Duration::from_millis(1));
        queue
            .start(Echo {
                job: None,
                out,
                idle_calls: 0,
            })
            .unwrap();
        let mut threads = Vec::new();
        for number in 1..=3 {
            while has_thread(&queue) {
                std::thread::yield_now();
            }
            submit(&queue, number);
            let (echo, thread) = echoed.recv().unwrap();
            assert_eq!(echo, number);
            threads.push(thread);
        }
        threads.dedup();
        assert_eq!(threads.len(), 3);
        submit(&queue, 4);
        assert!(queue.stop(|inbox| inbox.is_stopping = true));
        assert_eq!(
            echoed.try_recv().unwrap().0,
            4,
            "what came before the end is done"
        );
    }

    #[test]
    fn no_job_is_missed_however_short_the_idle_timeout() {
        let (out, echoed) = channel();
        let queue = WorkQueue::new(Inbox::default(), Duration::from_nanos(1));
        queue
            .start(Echo {
                job: None,
                out,
                idle_calls: 9,
            })
            .unwrap();
        for number in 0..20_000 {
            submit(&queue, number);
            assert_eq!(echoed.recv().unwrap().0, number);
        }
        assert!(queue.stop(|inbox| inbox.is_stopping = true));
    }

    #[test]
    fn a_worker_panic_is_recorded_and_no_more_jobs_run() {
        let (out, echoed) = channel();
        let queue = WorkQueue::new(Inbox::default(), Duration::from_secs(60));
        queue
            .start(Echo {
                job: None,
                out,
                idle_calls: 0,
            })
            .unwrap();
        submit(&queue, u32::MAX);
        assert!(echoed.recv().is_err());
        submit(&queue, 1);
        assert!(!queue.stop(|inbox| inbox.is_stopping = true));
        assert!(queue.with_state(|inbox| inbox.has_panicked));
    }
}
