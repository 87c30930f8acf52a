//! A worker thread that exists only while there is work. It exits after an idle period, and new work spawns a
//! new thread, so an idle hub uses no threads.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::redb_file::definite;
use crate::store::{StoreError, StoreErrorCause};

/// The worker's next step, as returned by `Worker::take`.
pub(super) enum Next {
    /// The worker has taken a job.
    Work,
    /// The queue is empty.
    Rest,
    /// The worker must shut down.
    End,
}

/// The logic that runs on the thread. The worker keeps its state when one thread exits and another starts.
pub(super) trait Worker: Send + Sized + 'static {
    /// The queue of pending work, shared with producers.
    type Waiting: Send + 'static;
    /// The thread's name.
    const NAME: &'static str;

    /// Takes the next job. Called with the queue locked.
    fn take(&mut self, waiting: &mut Self::Waiting) -> Next;

    /// Runs the job that `take` selected. Called with the queue unlocked.
    fn work(&mut self, place: &OnDemand<Self>);

    /// Called after an idle period, before the thread exits. Returns false to be called again after another
    /// one.
    fn rest(&mut self) -> bool {
        true
    }

    /// Called when the worker shuts down.
    fn end(self) {}

    /// Updates the queue after the worker has panicked. The worker will not run again.
    fn panicked(waiting: &mut Self::Waiting);
}

/// A queue and its worker, whose thread is spawned on demand.
pub(super) struct OnDemand<W: Worker> {
    state: Mutex<State<W>>,
    work: Condvar,
    rest: Duration,
}

struct State<W: Worker> {
    waiting: W::Waiting,
    /// The worker, stored here while no thread is running.
    at_rest: Option<W>,
    /// The most recently spawned thread.
    thread: Option<JoinHandle<()>>,
}

impl<W: Worker> OnDemand<W> {
    /// Creates a queue with no worker yet. The thread will exit after being idle for `rest`.
    pub(super) fn new(waiting: W::Waiting, rest: Duration) -> Arc<Self> {
        let state = State { waiting, at_rest: None, thread: None };
        Arc::new(Self { state: Mutex::new(state), work: Condvar::new(), rest })
    }

    /// Installs the worker and starts its thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn begin(self: &Arc<Self>, worker: W) -> Result<(), StoreError> {
        self.state.lock().at_rest = Some(worker);
        self.put(|_| Ok(()))
    }

    /// Calls `put` to queue work, and wakes the worker, spawning its thread if necessary.
    ///
    /// # Errors
    /// Returns the error from `put`. Also fails, without calling `put`, if the thread cannot be spawned.
    pub(super) fn put<T>(
        self: &Arc<Self>,
        put: impl FnOnce(&mut W::Waiting) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut state = self.state.lock();
        if let Some(worker) = state.at_rest.take() {
            let worker = Arc::new(Mutex::new(Some(worker)));
            let (place, taken) = (Arc::clone(self), Arc::clone(&worker));
            let run = move || {
                let worker = taken.lock().take();
                worker.into_iter().for_each(|worker| place.run(worker));
            };
            match std::thread::Builder::new().name(W::NAME.to_owned()).spawn(run) {
                Ok(thread) => state.thread = Some(thread),
                Err(error) => {
                    state.at_rest = worker.lock().take();
                    return Err(definite(StoreErrorCause::Io(format!("no thread: {error}"))));
                }
            }
        }
        let done = put(&mut state.waiting);
        drop(state);
        self.work.notify_one();
        done
    }

    /// Calls `work` with the queue locked, without waking the worker.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut W::Waiting) -> T) -> T {
        work(&mut self.state.lock().waiting)
    }

    /// Calls `last`, which must make `take` return `End` eventually, and waits for the worker to shut down.
    /// Returns false if its thread panicked.
    pub(super) fn end(&self, last: impl FnOnce(&mut W::Waiting)) -> bool {
        let mut state = self.state.lock();
        last(&mut state.waiting);
        let (at_rest, thread) = (state.at_rest.take(), state.thread.take());
        drop(state);
        self.work.notify_one();
        at_rest.into_iter().for_each(|worker| self.run(worker));
        thread.is_none_or(|thread| thread.join().is_ok())
    }

    fn run(&self, mut worker: W) {
        let _guard = PanicGuard(self);
        let mut has_rested = false;
        loop {
            let mut state = self.state.lock();
            match worker.take(&mut state.waiting) {
                Next::Work => {
                    drop(state);
                    worker.work(self);
                    has_rested = false;
                }
                Next::End => {
                    drop(state);
                    return worker.end();
                }
                Next::Rest if has_rested => {
                    state.at_rest = Some(worker);
                    return;
                }
                Next::Rest => {
                    let is_over = self.work.wait_for(&mut state, self.rest).timed_out();
                    drop(state);
                    has_rested = is_over && worker.rest();
                }
            }
        }
    }
}

struct PanicGuard<'a, W: Worker>(&'a OnDemand<W>);

impl<W: Worker> Drop for PanicGuard<'_, W> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.with(W::panicked);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    /// Sends back each queued number with the id of the thread that handled it.
    struct Echo {
        taken: Option<u32>,
        out: Sender<(u32, std::thread::ThreadId)>,
        rests: u32,
    }

    #[derive(Default)]
    struct Inbox {
        numbers: Vec<u32>,
        is_over: bool,
        has_panicked: bool,
    }

    impl Worker for Echo {
        type Waiting = Inbox;
        const NAME: &'static str = "echo";

        fn take(&mut self, waiting: &mut Inbox) -> Next {
            self.taken = waiting.numbers.pop();
            match self.taken {
                Some(_) => Next::Work,
                None if waiting.is_over => Next::End,
                None => Next::Rest,
            }
        }

        fn work(&mut self, _: &OnDemand<Self>) {
            let number = self.taken.take().unwrap();
            assert_ne!(number, u32::MAX);
            self.out.send((number, std::thread::current().id())).unwrap();
        }

        fn rest(&mut self) -> bool {
            self.rests += 1;
            self.rests > 1
        }

        fn panicked(waiting: &mut Inbox) {
            waiting.has_panicked = true;
        }
    }

    fn put(place: &Arc<OnDemand<Echo>>, number: u32) {
        place
            .put(|inbox| {
                inbox.numbers.push(number);
                Ok(())
            })
            .unwrap();
    }

    fn has_thread(place: &OnDemand<Echo>) -> bool {
        place.state.lock().at_rest.is_none()
    }

    #[test]
    fn a_thread_at_rest_ends_and_the_next_work_has_another() {
        let (out, echoed) = channel();
        let place = OnDemand::new(Inbox::default(), Duration::from_millis(1));
        place.begin(Echo { taken: None, out, rests: 0 }).unwrap();
        let mut threads = Vec::new();
        for number in 1..=3 {
            while has_thread(&place) {
                std::thread::yield_now();
            }
            put(&place, number);
            let (echo, thread) = echoed.recv().unwrap();
            assert_eq!(echo, number);
            threads.push(thread);
        }
        threads.dedup();
        assert_eq!(threads.len(), 3);
        put(&place, 4);
        assert!(place.end(|inbox| inbox.is_over = true));
        assert_eq!(echoed.try_recv().unwrap().0, 4, "what came before the end is done");
    }

    #[test]
    fn nothing_that_is_put_is_left_lying_however_short_the_rest() {
        let (out, echoed) = channel();
        let place = OnDemand::new(Inbox::default(), Duration::from_nanos(1));
        place.begin(Echo { taken: None, out, rests: 9 }).unwrap();
        for number in 0..20_000 {
            put(&place, number);
            assert_eq!(echoed.recv().unwrap().0, number);
        }
        assert!(place.end(|inbox| inbox.is_over = true));
    }

    #[test]
    fn a_worker_that_panics_takes_note_and_does_nothing_more() {
        let (out, echoed) = channel();
        let place = OnDemand::new(Inbox::default(), Duration::from_secs(60));
        place.begin(Echo { taken: None, out, rests: 0 }).unwrap();
        put(&place, u32::MAX);
        assert!(echoed.recv().is_err());
        put(&place, 1);
        assert!(!place.end(|inbox| inbox.is_over = true));
        assert!(place.with(|inbox| inbox.has_panicked));
    }
}
