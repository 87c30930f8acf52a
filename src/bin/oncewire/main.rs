//! The `oncewire` executable: dispatches to a subcommand and sets the exit code.

mod access;
mod allocator;
mod cli;
mod client;
mod cluster_command;
mod config_command;
mod dev_command;
mod failure;
mod fold_check;
mod greeting;
mod health_command;
mod lifecycle;
mod log_command;
mod manuals;
mod nats_log;
mod progress;
mod record_kinds;
mod resolver;
mod runtime;
mod serve_command;
mod signals;
mod supervisor;
mod systemd;
mod token_command;
mod top;

use std::io::Write as _;
use std::process::ExitCode;

use oncewire::telemetry;

use crate::cli::{Cli, Command};

fn main() -> ExitCode {
    allocator::shorten_purge_delay();
    resolver::disable_nss_plugins();
    if std::env::args_os().len() == 1 {
        let _ = writeln!(std::io::stderr(), "{}", cli::FIRST_STEPS);
        return ExitCode::from(2);
    }
    let result = match Cli::parse_or_exit().command {
        Command::Serve(arguments) => serve_command::run(&arguments),
        Command::Dev(arguments) => dev_command::run(&arguments),
        Command::Client(arguments) => client::interactive::run(&arguments),
        Command::Send(arguments) => client::send::run(&arguments),
        Command::Listen(arguments) => client::listen::run(&arguments),
        Command::Completions { shell } => manuals::print_completions(shell),
        Command::Man { directory } => manuals::write_man_pages(&directory),
        Command::Token(arguments) => token_command::run(&arguments),
        Command::Config(command) => config_command::run(&command),
        Command::Health(arguments) => health_command::run(&arguments),
        Command::Top(arguments) => top::run(&arguments),
        Command::Cluster(command) => cluster_command::run(&command),
        Command::Log(command) => log_command::run(&command),
    };
    let is_stderr_drained = telemetry::shutdown();
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    let (code, message) = failure.into_code_and_message();
    if let Some(message) = message.filter(|_| is_stderr_drained) {
        // Ignore write errors. The message is skipped if standard error is not being read, as it would block.
        let _ = writeln!(
            std::io::stderr(),
            "{} {message}",
            console::style("oncewire:").for_stderr().red().bold()
        );
    }
    ExitCode::from(code)
}
