//! Progress bars for long work. They appear only on a terminal, and vanish when they are dropped.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use oncewire::telemetry;

/// How often [`Watched`] measures.
const MEASURE_EVERY: Duration = Duration::from_millis(200);

/// A bar for `total` units of work, which the caller moves.
pub fn bar(label: &'static str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:30.cyan} {percent}% {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = telemetry::progress_bar().with_style(style).with_message(label);
    // An empty bar would look full.
    bar.set_length(total.max(1));
    bar
}

/// A bar for work that happens elsewhere.
pub struct Watched {
    /// The bar itself.
    pub bar: ProgressBar,
    /// The thread that measures ends when this is dropped.
    _alive: mpsc::Sender<()>,
}

impl Watched {
    /// `measure` returns how much is done, and of how much. Without a terminal it is never called.
    pub fn new(label: &'static str, measure: impl Fn() -> (u64, u64) + Send + 'static) -> Self {
        let (bar, (alive, dropped)) = (bar(label, 0), mpsc::channel());
        if !bar.is_hidden() {
            let bar = bar.clone();
            std::thread::spawn(move || {
                while dropped.recv_timeout(MEASURE_EVERY) == Err(RecvTimeoutError::Timeout) {
                    let (done, total) = measure();
                    bar.set_length(total.max(1));
                    // An estimate may shrink, but work that is done stays done.
                    bar.set_position(done.max(bar.position()));
                }
            });
        }
        Self { bar, _alive: alive }
    }

    /// Estimates a copy from the disk space that it takes, because another process may be making it.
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

/// Follows no links. Files that vanish meanwhile count as empty.
fn disk_blocks(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let metadata = entry.metadata().ok()?;
            Some(if metadata.is_dir() { disk_blocks(&entry.path()) } else { metadata.blocks() })
        })
        .sum()
}
