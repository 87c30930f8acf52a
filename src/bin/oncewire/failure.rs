//! Command failures with their exit codes, and a `print` that fails instead of panicking.

use std::io::{ErrorKind, Write as _};

/// The exit code that a shell reports for SIGPIPE, which ends most commands whose output pipe is closed.
const BROKEN_PIPE_EXIT_CODE: u8 = 128 + 13;

/// The reason a command failed.
pub enum Failure {
    /// The user has to change the command or the configuration: exit code 2.
    Usage(String),
    /// Something failed while running: exit code 1.
    Runtime(anyhow::Error),
    /// The cluster's other gateways have concluded that this one is gone, and ignore its writes. It must be
    /// restarted to rejoin: exit code 3.
    DeclaredGone(String),
    /// The program that reads standard output has closed the pipe: exit code 141, without a message.
    BrokenPipe,
    /// Exit with this code, without a message. The reason has already been printed, or is a stop signal.
    ExitCode(u8),
}

impl Failure {
    /// Returns the exit code, and the message for standard error if there is one.
    pub fn into_code_and_message(self) -> (u8, Option<String>) {
        match self {
            Self::Usage(message) => (2, Some(message)),
            Self::Runtime(error) => (1, Some(format!("{error:#}"))),
            Self::DeclaredGone(message) => (3, Some(message)),
            Self::BrokenPipe => (BROKEN_PIPE_EXIT_CODE, None),
            Self::ExitCode(code) => (code, None),
        }
    }
}

/// Lets `?` turn any error into [`Failure::Runtime`].
impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Runtime(error.into())
    }
}

/// Creates a failure that the user can fix by changing the command or the configuration.
pub fn usage_failure(error: impl ToString) -> Failure {
    Failure::Usage(error.to_string())
}

/// Prints a line to standard output.
///
/// # Errors
/// Fails if the write fails. A broken pipe yields `Failure::BrokenPipe`.
pub fn print(text: &str) -> Result<(), Failure> {
    print_now(&format!("{text}\n"))
}

/// Like [`print()`], but adds no line ending.
pub fn print_now(text: &str) -> Result<(), Failure> {
    let mut output = std::io::stdout();
    let outcome = output.write_all(text.as_bytes());
    outcome
        .and_then(|()| output.flush())
        .map_err(|error| match error.kind() {
            ErrorKind::BrokenPipe => Failure::BrokenPipe,
            _ => Failure::Runtime(
                anyhow::Error::new(error).context("can't write to standard output"),
            ),
        })
}
