//! Lets the log and progress bars share standard error without writing over each other.

use std::io::{self, IsTerminal as _};
use std::sync::LazyLock;

use indicatif::{MultiProgress, ProgressBar};

static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// A progress bar that stays below the log. It is hidden unless standard error is a terminal.
pub fn progress_bar() -> ProgressBar {
    // The log's thread holds the lock of the bars while it waits for a full pipe.
    if io::stderr().is_terminal() { BARS.add(ProgressBar::no_length()) } else { ProgressBar::hidden() }
}

/// Standard error, above the progress bars.
pub(super) struct AboveBars;

impl io::Write for AboveBars {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        BARS.suspend(|| io::stderr().write_all(lines)).map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
