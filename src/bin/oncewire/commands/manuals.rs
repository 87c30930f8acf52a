//! `oncewire completions` and `oncewire man`. Both are generated from the same definitions as `--help`.

use std::path::Path;

use anyhow::Context as _;
use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::cli::Cli;
use crate::failure::{Failure, print};

/// Prints the completion script for a shell.
pub fn print_completions(shell: Shell) -> Result<(), Failure> {
    // Buffer the script, because `clap_complete` panics when writing to a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "oncewire", &mut script);
    print(String::from_utf8_lossy(&script).trim_end())
}

/// Writes one man page per command into a directory, which is created if needed.
pub fn write_man_pages(directory: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command().long_version(None), directory))
        .with_context(|| format!("can't write man pages to {}", directory.display()))
        .map_err(Failure::Runtime)
}
