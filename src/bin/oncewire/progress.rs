//! Progress bars. They appear only on a terminal, and are cleared when dropped.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use oncewire::telemetry;

/// Polling interval of [`Watched`].
const MEASURE_EVERY: Duration = Duration::from_millis(200);

/// Creates a bar for `total` units of work. The caller advances it.
pub fn bar(label: &'static str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:30.cyan} {percent}% {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = telemetry::progress_bar().with_style(style).with_message(label);
    // A bar of length zero would be drawn as full.
    bar.set_length(total.max(1));
    bar
}

/// A progress bar that a background thread updates by polling.
pub struct Watched {
    /// The bar itself.
    pub bar: ProgressBar,
    /// Dropping this stops the polling thread.
    _alive: mpsc::Sender<()>,
}

impl Watched {
    /// Creates a bar that polls `measure` for `(done, total)`. Without a terminal, `measure` is never called.
    pub fn new(label: &'static str, measure: impl Fn() -> (u64, u64) + Send + 'static) -> Self {
        let (bar, (alive, dropped)) = (bar(label, 0), mpsc::channel());
        if !bar.is_hidden() {
            let bar = bar.clone();
            std::thread::spawn(move || {
                while dropped.recv_timeout(MEASURE_EVERY) == Err(RecvTimeoutError::Timeout) {
                    let (done, total) = measure();
                    bar.set_length(total.max(1));
                    // Never move the bar backwards, even if the estimate shrinks.
                    bar.set_position(done.max(bar.position()));
                }
            });
        }
        Self { bar, _alive: alive }
    }

    /// Creates a bar for a backup. Progress is estimated from disk usage, because another process may be
    /// writing the backup.
    pub fn copy(from: &Path, to: &Path) -> Self {
        let (from, to) = (from.to_owned(), to.to_owned());
        Self::new("copying", move || (disk_blocks(&to), disk_blocks(&from)))
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Returns the disk blocks used by the files under `directory`. Does not follow symbolic links, and skips
/// files deleted during the scan.
fn disk_blocks(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let metadata = entry.metadata().ok()?;
            Some(if metadata.is_dir() { disk_blocks(&entry.path()) } else { metadata.blocks() })
        })
        .sum()
}
