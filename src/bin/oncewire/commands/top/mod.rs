//! `oncewire top`: a live, read-only view of a gateway or a cluster. It uses only the admin API.

mod screen;
mod snapshot;
mod table;
mod terminal;

use std::io::{IsTerminal as _, stdin, stdout};
use std::time::Duration;

use clap::Args;
use crossterm::event::{Event, KeyCode, KeyModifiers};
use futures_util::stream::{self, StreamExt as _};
use oncewire_protocol::wire::HubName;

use super::admin_client::{AdminArgs, AdminClient};
use crate::failure::{Failure, print};
use crate::process::block_on;
use crate::process::signals::StopSignals;
use screen::View;
use snapshot::Snapshot;
use terminal::Terminal;

/// The pause between two fetches of the data from the admin API.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Height and width of the non-interactive output, in lines and characters.
const PRINTED_SIZE: (usize, usize) = (70, 120);

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    #[command(flatten)]
    admin: AdminArgs,

    /// List only the connections, groups and ended sessions of this hub
    #[arg(long, value_name = "HUB", value_parser = HubName::new)]
    hub: Option<HubName>,

    /// Print once and exit. This is the default without a terminal
    #[arg(long)]
    once: bool,
}

/// Shows the live view until the user quits. With `--once` or without a terminal, prints the overview once.
pub fn run(args: &TopArgs) -> Result<(), Failure> {
    block_on(async {
        let client = AdminClient::new(&args.admin)?;
        let snapshot = Snapshot::fetch(&client, args.hub.as_ref()).await?;
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        if args.once || is_dumb_terminal || !stdout().is_terminal() || !stdin().is_terminal() {
            return print(&screen::render(&snapshot, View::Overview, PRINTED_SIZE).join("\n"));
        }
        Ok(run_interactive(&client, args.hub.as_ref(), snapshot).await?)
    })
}

/// Runs the interactive view, which shows `snapshot` until the first refresh. The view keeps running if the
/// gateway stops responding, because the operator may be watching a restart.
async fn run_interactive(
    client: &AdminClient,
    hub: Option<&HubName>,
    mut snapshot: Snapshot,
) -> std::io::Result<()> {
    // Install the signal handlers before the terminal is switched to raw mode (no echo and no line editing).
    // Otherwise a signal could end the process and leave the terminal in that mode.
    let mut signals = StopSignals::listen()?;
    let mut terminal = Terminal::enter_full_screen()?;
    let mut snapshots = std::pin::pin!(stream::repeat(()).then(|()| async {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        Snapshot::fetch(client, hub).await
    }));
    let mut view = View::Overview;
    let mut is_paused = false;
    let mut last_error = None::<String>;
    loop {
        let (height, width) = terminal.size();
        let lines = screen::render(&snapshot, view, (height.saturating_sub(1), width));
        terminal.draw(
            &lines,
            &screen::render_footer(view, is_paused, last_error.as_deref()),
        )?;
        tokio::select! {
            _ = signals.next() => return Ok(()),
            event = terminal.events.recv() => match event {
                None => return Ok(()),
                Some(Event::Key(key)) => match key.code {
                    KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return Ok(()),
                    KeyCode::Char('q') => return Ok(()),
                    KeyCode::Char('p' | ' ') => is_paused = !is_paused,
                    code => view = code.as_char().and_then(View::from_key).unwrap_or(view),
                },
                // After a resize, the next iteration redraws the screen.
                Some(_) => {}
            },
            Some(result) = snapshots.next() => match result {
                _ if is_paused => {}
                Ok(new_snapshot) => (snapshot, last_error) = (new_snapshot, None),
                Err(failure) => last_error = failure.into_code_and_message().1,
            },
        }
    }
}
