//! A gateway's log, and the search for panics and errors in it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

/// How many lines at the end of a log are printed.
const PRINTED_LINES_MAX: usize = 500;
/// The most faults that a check quotes.
const QUOTED_FAULTS_MAX: usize = 10;

/// The log of one gateway, also across restarts. Clones share it.
///
/// Dropping the last clone runs [`GatewayLog::check`], and panics if that fails. So no test can forget the check.
#[derive(Clone)]
pub struct GatewayLog(Arc<Shared>);

struct Shared {
    file: File,
    /// True if nobody can read the file after the drop.
    is_temporary: bool,
    state: Mutex<State>,
}

struct State {
    allowed_errors: Vec<String>,
    checked_bytes: u64,
}

/// The panics in a log, and its errors that were not allowed.
#[derive(Debug, thiserror::Error)]
#[error(
    "the gateway has panicked or logged an ERROR. If the test provokes the ERROR, allow it with `allow_error`.\n{}",
    .0.join("\n")
)]
pub struct LogFaults(Vec<String>);

impl GatewayLog {
    /// Creates a log in a temporary file. Its end is printed on drop, which `cargo test` shows if the test fails.
    ///
    /// # Errors
    /// The file can't be created.
    pub fn temporary() -> io::Result<Self> {
        let file = tempfile::Builder::new().append(true).tempfile()?;
        Self::new(file.into_file(), true)
    }

    /// Creates a log that appends to the file at `path`. Its end is printed on drop only if the test fails.
    ///
    /// # Errors
    /// The file can't be opened.
    pub fn at(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.create(true).read(true).append(true);
        Self::new(options.open(path)?, false)
    }

    fn new(file: File, is_temporary: bool) -> io::Result<Self> {
        let state = State {
            allowed_errors: Vec::new(),
            // The lines of an earlier run are not the faults of this one.
            checked_bytes: file.metadata()?.len(),
        };
        Ok(Self(Arc::new(Shared {
            file,
            is_temporary,
            state: Mutex::new(state),
        })))
    }

    /// Allows the ERROR lines that contain `text`, also those logged since the last check. A panic can't be allowed.
    pub fn allow_error(&self, text: &str) {
        self.0.state.lock().allowed_errors.push(text.to_owned());
    }

    /// Checks the lines that were logged since the last check.
    ///
    /// # Errors
    /// They contain a panic, or an ERROR that is not allowed.
    pub fn check(&self) -> Result<(), LogFaults> {
        self.0.check()
    }

    /// Returns all that was logged so far.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.read_from(0)).into_owned()
    }

    /// Adds text that reached the test by another way, such as a terminal.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn append(&self, text: &str) -> io::Result<()> {
        (&self.0.file).write_all(text.as_bytes())
    }

    /// Returns a handle that appends to the log.
    ///
    /// # Errors
    /// No descriptor is free.
    pub fn writer(&self) -> io::Result<File> {
        self.0.file.try_clone()
    }

    /// Checks the log, and empties it. No gateway may be running.
    ///
    /// # Errors
    /// The check fails, or the file can't be truncated.
    pub fn clear(&self) -> io::Result<()> {
        self.check().map_err(io::Error::other)?;
        self.0.state.lock().checked_bytes = 0;
        self.0.file.set_len(0)
    }
}

impl Shared {
    fn check(&self) -> Result<(), LogFaults> {
        let mut state = self.state.lock();
        let bytes = self.read_from(state.checked_bytes);
        // The gateway may still be writing the last line.
        let Some(last_newline) = bytes.iter().rposition(|byte| *byte == b'\n') else {
            return Ok(());
        };
        state.checked_bytes += last_newline as u64 + 1;
        let text = String::from_utf8_lossy(&bytes[..last_newline]);
        let mut faults = find_faults(&text, &state.allowed_errors);
        if faults.is_empty() {
            return Ok(());
        }
        faults.truncate(QUOTED_FAULTS_MAX);
        Err(LogFaults(faults))
    }

    fn read_from(&self, offset: u64) -> Vec<u8> {
        let metadata = self.file.metadata().expect("the log has a length");
        let mut bytes = vec![0; metadata.len().saturating_sub(offset) as usize];
        let read = self.file.read_exact_at(&mut bytes, offset);
        read.expect("the log can be read");
        bytes
    }

    fn print_end(&self) {
        let bytes = self.read_from(0);
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        if lines.is_empty() {
            return;
        }
        let first = lines.len().saturating_sub(PRINTED_LINES_MAX);
        let end = lines[first..].join("\n");
        eprintln!("=== A gateway's log, from line {}\n{end}", first + 1);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let verdict = self.check();
        // A test may still fail after it has stopped its gateway, so a temporary log is printed in any case.
        if self.is_temporary || verdict.is_err() || std::thread::panicking() {
            self.print_end();
        }
        let Err(faults) = verdict else {
            return;
        };
        // A second panic would abort all tests.
        if std::thread::panicking() {
            eprintln!("{faults}");
            return;
        }
        panic!("{faults}");
    }
}

fn find_faults(text: &str, allowed_errors: &[String]) -> Vec<String> {
    let mut faults = Vec::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        if line.contains("panicked at") {
            let message = lines.peek().unwrap_or(&"");
            faults.push(format!("{line} {message}"));
        } else if is_error(line) && !allowed_errors.iter().any(|text| line.contains(text)) {
            faults.push(line.to_owned());
        }
    }
    faults
}

/// Returns true if `line` has the word `ERROR`, as text, in colours or in JSON. `INTERNAL_ERROR` is another word.
fn is_error(line: &str) -> bool {
    if !line.contains("ERROR") {
        return false;
    }
    let mut words = line.split(|c: char| !c.is_ascii_uppercase() && c != '_');
    words.any(|word| word == "ERROR")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_with(text: &str) -> GatewayLog {
        let log = GatewayLog::temporary().unwrap();
        log.append(text).unwrap();
        log
    }

    #[test]
    fn an_error_is_found_in_each_format_and_reported_once() {
        for line in [
            "2027-01-01T00:00:00Z ERROR oncewire: broken\n",
            "\x1b[2m2027-01-01T00:00:00Z\x1b[0m \x1b[31mERROR\x1b[0m oncewire: broken\n",
            "{\"level\":\"ERROR\",\"fields\":{\"message\":\"broken\"}}\n",
        ] {
            let log = log_with(line);
            assert!(log.check().is_err(), "{line}");
            log.check().unwrap();
        }
    }

    #[test]
    fn a_warning_is_no_fault() {
        let line = "2027-01-01T00:00:00Z  WARN oncewire: a call failed error=INTERNAL_ERROR\n";
        log_with(line).check().unwrap();
    }

    #[test]
    fn only_the_named_error_is_allowed_and_never_a_panic() {
        let log = log_with("ERROR one\nERROR two\nthread 'one' panicked at a.rs:1:1:\nthree\n");
        log.allow_error("one");
        let LogFaults(faults) = log.check().unwrap_err();
        let expected = ["ERROR two", "thread 'one' panicked at a.rs:1:1: three"];
        assert_eq!(faults, expected);
    }

    #[test]
    fn the_faults_of_an_earlier_run_in_the_same_file_do_not_count() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "ERROR earlier\n").unwrap();
        GatewayLog::at(file.path()).unwrap().check().unwrap();
    }

    #[test]
    fn a_line_is_checked_when_it_is_complete() {
        let log = log_with("INFO ready\nERR");
        log.check().unwrap();
        log.append("OR broken\n").unwrap();
        assert!(log.check().is_err());
    }

    #[test]
    fn clearing_hides_no_fault_before_or_after_it() {
        let log = log_with("ERROR before, and long\n");
        assert!(log.clear().is_err());
        log.clear().unwrap();
        log.append("ERROR after\n").unwrap();
        assert!(log.check().is_err());
    }
}
