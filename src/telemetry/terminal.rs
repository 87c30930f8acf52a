//! Lets log lines and progress bars share standard error without writing over each other.

use std::io::{self, IsTerminal as _};
use std::sync::LazyLock;

use indicatif::{MultiProgress, ProgressBar};

static PROGRESS_BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Creates a progress bar that stays below the log lines. It is hidden unless standard error is a terminal.
pub fn progress_bar() -> ProgressBar {
    // If standard error is a pipe, using `PROGRESS_BARS` could block forever. The thread that writes log
    // lines holds the lock of `PROGRESS_BARS` during each write, even while it waits for a full pipe to
    // drain.
    if io::stderr().is_terminal() {
        PROGRESS_BARS.add(ProgressBar::no_length())
    } else {
        ProgressBar::hidden()
    }
}

/// A writer for standard error that prints above the progress bars.
pub(super) struct StderrAboveBars;

impl io::Write for StderrAboveBars {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        PROGRESS_BARS
            .suspend(|| io::stderr().write_all(lines))
            .map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
