//! Watches files and reloads them when they change.
//!
//! Files are polled every few seconds and compared by content. This detects every kind of replacement: an
//! overwrite, a rename, a changed symlink, or a change on a network file system. Invalid contents are
//! refused, and the previous contents stay in use.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

/// The polling interval.
const INTERVAL: Duration = Duration::from_secs(2);

/// Counts requests for an immediate poll. It is process-wide, like the signal that it represents.
static ORDERS: LazyLock<watch::Sender<u64>> = LazyLock::new(|| watch::Sender::new(0));

/// Makes every running `Watch` poll its files now. Returns the number of watches notified.
pub fn look_now() -> usize {
    ORDERS.send_modify(|orders| *orders += 1);
    ORDERS.receiver_count()
}

/// A value that is loaded from files and can be reloaded.
pub trait Reloaded: Send + 'static {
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
    fn bytes(contents: &Self::Contents) -> Vec<&[u8]>;

    /// Applies new contents. Returns true if that changed anything.
    ///
    /// # Errors
    /// Fails if the contents are invalid. The previous contents then stay in use.
    fn take(&mut self, contents: Self::Contents) -> Result<bool, Self::Error>;

    /// Logs a successful reload.
    fn log_taken(&self);

    /// Logs a refused reload.
    fn log_refused(&self, error: &Self::Error);
}

/// A fingerprint of one read of the files: a digest of their contents, or the error.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Found {
    Contents([u8; 32]),
    /// The message of the read error.
    Unreadable(String),
}

impl Found {
    fn of<R: Reloaded>(read: &Result<R::Contents, R::Error>) -> Self {
        match read {
            Ok(contents) => {
                let mut digest = Sha256::new();
                for file in R::bytes(contents) {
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
    /// Nothing changed, or a failure is not yet confirmed or was already reported.
    Nothing,
    /// New contents were applied.
    Taken,
    /// The files were unreadable or invalid in two consecutive polls.
    Refused(E),
}

/// Polls the files of a `Reloaded` value and applies changes.
pub struct Watch<R> {
    reloaded: R,
    current: Option<Found>,
    /// The fingerprint of unusable contents, and the number of consecutive polls that found it.
    suspect: Option<(Found, u8)>,
}

impl<R: Reloaded> Watch<R> {
    /// Creates a watch. `contents` is the version currently in use, if known.
    pub fn new(reloaded: R, contents: Option<R::Contents>) -> Self {
        let current = contents.map(|contents| Found::of::<R>(&Ok(contents)));
        Self { reloaded, current, suspect: None }
    }

    /// Returns the watched value.
    pub fn reloaded(&self) -> &R {
        &self.reloaded
    }

    /// Polls until dropped.
    pub async fn run(mut self) {
        let mut orders = ORDERS.subscribe();
        loop {
            let is_ordered = tokio::select! {
                () = tokio::time::sleep(INTERVAL) => false,
                Ok(()) = orders.changed() => true,
            };
            let looked = tokio::task::spawn_blocking(move || {
                let was_refused = self.suspect.as_ref().is_some_and(|(_, looks)| *looks >= 2);
                let outcome = if is_ordered { self.look_as_ordered() } else { self.look() };
                // Log inside the blocking task, so that a change just before shutdown is logged too.
                match outcome {
                    Outcome::Nothing if was_refused && self.suspect.is_none() => {
                        tracing::info!("the files are valid again; nothing has changed");
                    }
                    Outcome::Nothing => {}
                    Outcome::Taken => self.reloaded.log_taken(),
                    Outcome::Refused(error) => self.reloaded.log_refused(&error),
                }
                self
            });
            // The task fails only if it panics or the runtime shuts down.
            let Ok(watch) = looked.await else { return };
            self = watch;
        }
    }

    /// Polls on request. The requester has finished writing, so a failure is confirmed and reported at once.
    fn look_as_ordered(&mut self) -> Outcome<R::Error> {
        self.suspect = None;
        let outcome = self.look();
        if self.suspect.is_some() { self.look() } else { outcome }
    }

    /// Polls once. Files are not always written or replaced atomically, so a failure is reported only if the
    /// next poll finds the same contents.
    pub fn look(&mut self) -> Outcome<R::Error> {
        let read = self.reloaded.read();
        let found = Found::of::<R>(&read);
        if self.current.as_ref() == Some(&found) {
            self.suspect = None;
            return Outcome::Nothing;
        }
        match read.and_then(|contents| self.reloaded.take(contents)) {
            Ok(is_different) => {
                self.current = Some(found);
                self.suspect = None;
                if is_different { Outcome::Taken } else { Outcome::Nothing }
            }
            Err(error) => {
                let looks = match self.suspect.take() {
                    Some((suspect, looks)) if suspect == found => looks.saturating_add(1),
                    _ => 1,
                };
                self.suspect = Some((found, looks));
                if looks == 2 { Outcome::Refused(error) } else { Outcome::Nothing }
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
    struct Counting {
        looks: u64,
        taken: mpsc::UnboundedSender<Duration>,
        start: Instant,
    }

    impl Reloaded for Counting {
        type Contents = [u8; 8];
        type Error = String;

        fn read(&self) -> Result<[u8; 8], String> {
            Ok(self.looks.to_be_bytes())
        }

        fn bytes(contents: &[u8; 8]) -> Vec<&[u8]> {
            vec![contents]
        }

        fn take(&mut self, _: [u8; 8]) -> Result<bool, String> {
            self.looks += 1;
            Ok(true)
        }

        fn log_taken(&self) {
            self.taken.send(self.start.elapsed()).unwrap();
        }

        fn log_refused(&self, error: &String) {
            panic!("{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_has_files_looked_at_before_their_time() {
        let (taken, mut takes) = mpsc::unbounded_channel();
        let start = Instant::now();
        let watch = tokio::spawn(Watch::new(Counting { looks: 0, taken, start }, None).run());
        assert_eq!(takes.recv().await, Some(INTERVAL));
        assert!(look_now() > 0);
        assert_eq!(takes.recv().await, Some(INTERVAL), "no time has passed");
        assert_eq!(takes.recv().await, Some(2 * INTERVAL));
        watch.abort();
    }
}
