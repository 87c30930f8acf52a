//! The `oncewire` executable.
//!
//! [`commands`] has one module per subcommand. The other modules contain what the commands share.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod access;
mod args;
mod commands;
mod failure;
mod process;
mod progress;

use std::io::Write as _;
use std::process::ExitCode;

use oncewire::telemetry;

fn main() -> ExitCode {
    process::allocator::shorten_purge_delay();
    process::disable_nss_plugins();
    let result = commands::run();
    let is_stderr_drained = telemetry::shutdown();
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    let (code, message) = failure.into_code_and_message();
    // If the buffered log lines could not be written in time, nobody is reading standard error. Skip the
    // message then, because writing it would block.
    if is_stderr_drained && let Some(message) = message {
        let prefix = console::style("oncewire:").for_stderr().red().bold();
        let _ = writeln!(std::io::stderr(), "{prefix} {message}");
    }
    ExitCode::from(code)
}
