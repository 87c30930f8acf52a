//! Progress bars. They appear only on a terminal, and are cleared when dropped.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use oncewire::telemetry;

/// Polling interval of [`PolledBar`].
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Creates a bar for `total` units of work. The caller advances it.
pub fn new_bar(label: &'static str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:30.cyan} {percent}% {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = telemetry::progress_bar()
        .with_style(style)
        .with_message(label);
    // A bar of length zero would be drawn as full.
    bar.set_length(total.max(1));
    bar
}

/// A progress bar that a background thread updates by polling.
pub struct PolledBar {
    /// The underlying bar, so that callers can suspend it while they print.
    pub bar: ProgressBar,
    /// Dropping this stops the polling thread.
    _stop_tx: mpsc::Sender<()>,
}

impl PolledBar {
    /// Creates a bar that polls `poll_progress` for `(done, total)`. Without a terminal, it never polls.
    pub fn new(
        label: &'static str,
        poll_progress: impl Fn() -> (u64, u64) + Send + 'static,
    ) -> Self {
        let bar = new_bar(label, 0);
        let (stop_tx, stop_rx) = mpsc::channel();
        if !bar.is_hidden() {
            let bar = bar.clone();
            std::thread::spawn(move || {
                while stop_rx.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let (done, total) = poll_progress();
                    bar.set_length(total.max(1));
                    // Never move the bar backwards, even if the estimate shrinks.
                    bar.set_position(done.max(bar.position()));
                }
            });
        }
        Self {
            bar,
            _stop_tx: stop_tx,
        }
    }

    /// Creates a bar for a copy of a directory. Progress is estimated by comparing the disk usage of `destination` with
    /// that of `source`. This process cannot count the copied bytes itself, because if a gateway is running
    /// on `source`, that gateway does the copying.
    pub fn for_copy(label: &'static str, source: &Path, destination: &Path) -> Self {
        let source = source.to_owned();
        let destination = destination.to_owned();
        Self::new(label, move || {
            (disk_blocks(&destination), disk_blocks(&source))
        })
    }
}

impl Drop for PolledBar {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Returns the number of 512-byte blocks used by the files under `directory`. Does not follow symbolic links,
/// and skips entries that can't be read, such as files that have just been deleted.
fn disk_blocks(directory: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return 0;
    };
    let mut blocks = 0;
    for entry in entries.flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => blocks += disk_blocks(&entry.path()),
            Ok(metadata) => blocks += metadata.blocks(),
            Err(_) => {}
        }
    }
    blocks
}
