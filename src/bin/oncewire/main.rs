//! The `oncewire` executable: dispatches to a subcommand and sets the exit code.

mod access;
mod cli;
mod commands;
mod failure;
mod process;
mod progress;

use std::io::Write as _;
use std::process::ExitCode;

use oncewire::telemetry;

use crate::cli::{Cli, Command};
use crate::commands::{client, cluster, config, dev, health, log, manuals, serve, token, top};
use crate::process::{allocator, resolver};

fn main() -> ExitCode {
    allocator::shorten_purge_delay();
    resolver::disable_nss_plugins();
    if std::env::args_os().len() == 1 {
        let _ = writeln!(std::io::stderr(), "{}", cli::FIRST_STEPS);
        return ExitCode::from(2);
    }
    let result = match Cli::parse_or_exit().command {
        Command::Serve(arguments) => serve::run(&arguments),
        Command::Dev(arguments) => dev::run(&arguments),
        Command::Client(arguments) => client::interactive::run(&arguments),
        Command::Send(arguments) => client::send::run(&arguments),
        Command::Listen(arguments) => client::listen::run(&arguments),
        Command::Completions { shell } => manuals::print_completions(shell),
        Command::Man { directory } => manuals::write_man_pages(&directory),
        Command::Token(arguments) => token::run(&arguments),
        Command::Config(command) => config::run(&command),
        Command::Health(arguments) => health::run(&arguments),
        Command::Top(arguments) => top::run(&arguments),
        Command::Cluster(command) => cluster::run(&command),
        Command::Log(command) => log::run(&command),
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
