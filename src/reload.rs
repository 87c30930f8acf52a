//! Watches files and reloads them when they change.
//!
//! Files are polled every few seconds and compared by content. This detects every kind of replacement: an
//! overwrite, a rename, a changed symlink, or a change on a network file system. Invalid contents are
//! refused, and the previous contents stay in use.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The number of consecutive polls that must find the same invalid contents before they are reported.
const CONFIRMING_POLLS: u8 = 2;

/// Counts requests for an immediate poll. It is process-wide, because the requests come from SIGHUP.
static POLL_REQUESTS: LazyLock<watch::Sender<u64>> = LazyLock::new(|| watch::Sender::new(0));

/// Makes every running `Watcher` poll its files now. Returns the number of watchers notified.
pub fn poll_now() -> usize {
    POLL_REQUESTS.send_modify(|count| *count += 1);
    POLL_REQUESTS.receiver_count()
}

/// Counts the polls that watchers have completed in response to `poll_now`.
static POLLS_DONE: LazyLock<watch::Sender<usize>> = LazyLock::new(|| watch::Sender::new(0));

/// Like [`poll_now`], but also waits until the watchers have finished that poll, whatever its outcome. Gives
/// up after two polling intervals.
pub async fn poll_and_wait() {
    let mut done = POLLS_DONE.subscribe();
    let before = *done.borrow();
    let expected = before + poll_now();
    let _ = tokio::time::timeout(2 * POLL_INTERVAL, done.wait_for(|done| *done >= expected)).await;
}

/// A value that is loaded from files and can be reloaded.
pub trait Reloadable: Send + 'static {
    /// The contents of the files.
    type Contents: Send;
    /// An error reading or applying the contents.
    type Error: Display + Send;

    /// Reads the files.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    fn read(&self) -> Result<Self::Contents, Self::Error>;

    /// Returns the bytes of each file, for change detection.
    fn file_bytes(contents: &Self::Contents) -> Vec<&[u8]>;

    /// Applies new contents. Returns true if that changed anything.
    ///
    /// # Errors
    /// Fails if the contents are invalid. The previous contents then stay in use.
    fn apply(&mut self, contents: Self::Contents) -> Result<bool, Self::Error>;

    /// Logs a successful reload.
    fn log_applied(&self);

    /// Logs a refused reload.
    fn log_refused(&self, error: &Self::Error);
}

/// A fingerprint of one read of the files: a digest of their contents, or the error.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Fingerprint {
    Contents([u8; 32]),
    /// The message of the read error.
    Unreadable(String),
}

impl Fingerprint {
    fn from_read<R: Reloadable>(read_result: &Result<R::Contents, R::Error>) -> Self {
        match read_result {
            Ok(contents) => {
                let mut digest = Sha256::new();
                for file in R::file_bytes(contents) {
                    // The length prefix keeps the boundaries between files unambiguous.
                    digest.update((file.len() as u64).to_be_bytes());
                    digest.update(file);
                }
                Self::Contents(digest.finalize().into())
            }
            Err(error) => Self::Unreadable(error.to_string()),
        }
    }
}

/// The result of one poll.
#[derive(Debug)]
pub enum Outcome<E> {
    /// The value in use has not changed, and there is nothing to report, for one of these reasons:
    ///
    /// * The files are unchanged, or their new contents amount to the same value.
    /// * The files are unreadable or invalid, but this is the first poll that found them so.
    /// * The files are unreadable or invalid, and an earlier poll has already returned `Refused` for that.
    Unchanged,
    /// New contents were applied, and changed the value in use.
    Applied,
    /// Two consecutive polls found the same read error or the same invalid contents.
    Refused(E),
}

/// Polls the files of a `Reloadable` value and applies changes.
pub struct Watcher<R> {
    target: R,
    /// The fingerprint of the contents in use, if known.
    current: Option<Fingerprint>,
    /// Set if the last poll failed: the fingerprint of the unreadable or invalid files, and the number of
    /// consecutive polls that found it.
    invalid: Option<(Fingerprint, u8)>,
    /// True from a poll that returned `Refused` until one that found valid files.
    is_refused: bool,
}

impl<R: Reloadable> Watcher<R> {
    /// Creates a watcher. `contents` is the version currently in use. If it is `None`, the first poll applies
    /// whatever it reads.
    pub fn new(target: R, contents: Option<R::Contents>) -> Self {
        let current = contents.map(|contents| Fingerprint::from_read::<R>(&Ok(contents)));
        Self {
            target,
            current,
            invalid: None,
            is_refused: false,
        }
    }

    /// Returns the watched value.
    pub fn target(&self) -> &R {
        &self.target
    }

    /// Polls every `POLL_INTERVAL` and on each `poll_now`, and logs the outcomes. Runs until dropped, or
    /// until a poll panics.
    ///
    /// Adds 1 to `refusals` from a refusal until the files are valid again. Watchers can share the gauge.
    pub async fn run(mut self, refusals: Gauge) {
        let mut poll_requests = POLL_REQUESTS.subscribe();
        loop {
            let is_requested = tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => false,
                Ok(()) = poll_requests.changed() => true,
            };
            let was_refused = self.is_refused;
            let poll_task = tokio::task::spawn_blocking(move || {
                let outcome = if is_requested {
                    self.poll_on_request()
                } else {
                    self.poll()
                };
                // Log inside the blocking task, so that a change just before shutdown is logged too.
                match outcome {
                    Outcome::Unchanged if was_refused && !self.is_refused => {
                        tracing::info!("the files are valid again; nothing has changed");
                    }
                    Outcome::Unchanged => {}
                    Outcome::Applied => self.target.log_applied(),
                    Outcome::Refused(error) => self.target.log_refused(&error),
                }
                self
            });
            // The task fails only if it panics or the runtime shuts down.
            let Ok(watcher) = poll_task.await else { return };
            self = watcher;
            refusals.inc_by(i64::from(self.is_refused) - i64::from(was_refused));
            POLLS_DONE.send_modify(|done| *done += usize::from(is_requested));
        }
    }

    /// Polls in response to `poll_now`. Whoever asks for a poll is assumed to have finished writing the
    /// files. So if the poll fails, the second poll that `Refused` requires follows immediately. A failure is
    /// reported even if it has been reported before.
    fn poll_on_request(&mut self) -> Outcome<R::Error> {
        self.invalid = None;
        let outcome = self.poll();
        if self.invalid.is_some() {
            self.poll()
        } else {
            outcome
        }
    }

    /// Reads the files once, and applies their contents if they have changed.
    ///
    /// A poll may catch the files half written, so a first failure returns `Unchanged`. If the next poll
    /// fails with the same contents or read error, it returns `Refused`. Further such polls return
    /// `Unchanged` again.
    pub fn poll(&mut self) -> Outcome<R::Error> {
        let read_result = self.target.read();
        let fingerprint = Fingerprint::from_read::<R>(&read_result);
        if self.current.as_ref() == Some(&fingerprint) {
            self.invalid = None;
            self.is_refused = false;
            return Outcome::Unchanged;
        }
        match read_result.and_then(|contents| self.target.apply(contents)) {
            Ok(has_changed) => {
                self.current = Some(fingerprint);
                self.invalid = None;
                self.is_refused = false;
                if has_changed {
                    Outcome::Applied
                } else {
                    Outcome::Unchanged
                }
            }
            Err(error) => {
                let poll_count = match self.invalid.take() {
                    Some((previous, poll_count)) if previous == fingerprint => {
                        poll_count.saturating_add(1)
                    }
                    _ => 1,
                };
                self.invalid = Some((fingerprint, poll_count));
                if poll_count == CONFIRMING_POLLS {
                    self.is_refused = true;
                    Outcome::Refused(error)
                } else {
                    Outcome::Unchanged
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::time::Instant;

    use super::*;

    /// A fake file whose contents change at every poll.
    struct ChangingFile {
        poll_count: u64,
        applied_tx: mpsc::UnboundedSender<Duration>,
        started_at: Instant,
    }

    impl Reloadable for ChangingFile {
        type Contents = [u8; 8];
        type Error = String;

        fn read(&self) -> Result<[u8; 8], String> {
            Ok(self.poll_count.to_be_bytes())
        }

        fn file_bytes(contents: &[u8; 8]) -> Vec<&[u8]> {
            vec![contents]
        }

        fn apply(&mut self, _: [u8; 8]) -> Result<bool, String> {
            self.poll_count += 1;
            Ok(true)
        }

        fn log_applied(&self) {
            self.applied_tx.send(self.started_at.elapsed()).unwrap();
        }

        fn log_refused(&self, error: &String) {
            panic!("{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn poll_now_polls_before_the_interval_elapses() {
        let (applied_tx, mut applied_rx) = mpsc::unbounded_channel();
        let started_at = Instant::now();
        let watcher = tokio::spawn(
            Watcher::new(
                ChangingFile {
                    poll_count: 0,
                    applied_tx,
                    started_at,
                },
                None,
            )
            .run(Gauge::default()),
        );
        assert_eq!(applied_rx.recv().await, Some(POLL_INTERVAL));
        assert!(poll_now() > 0);
        assert_eq!(
            applied_rx.recv().await,
            Some(POLL_INTERVAL),
            "no time has passed"
        );
        assert_eq!(applied_rx.recv().await, Some(2 * POLL_INTERVAL));
        watcher.abort();
    }
}
