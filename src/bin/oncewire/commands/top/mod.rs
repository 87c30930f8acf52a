//! `oncewire top`: a live, read-only view of a gateway or a cluster. It uses only the admin API.

mod admin_client;
mod screen;
mod table;
mod terminal;

use std::io::{IsTerminal as _, stdin, stdout};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};

use crate::cli::TopArgs;
use crate::failure::{Failure, print, runtime_failure};
use crate::process::signals::StopSignals;
use admin_client::{AdminClient, Snapshot};
use screen::View;
use terminal::Terminal;

/// The pause between a response and the next request.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Height and width of the non-interactive output.
const PRINTED_SIZE: (usize, usize) = (70, 120);
const CTRL_C: u8 = 3;

/// Shows the gateway until the user quits, or prints it once.
pub fn run(arguments: &TopArgs) -> Result<(), Failure> {
    let runtime = crate::process::runtime::current_thread().map_err(runtime_failure)?;
    runtime.block_on(async {
        let client = AdminClient::new(arguments)?;
        let snapshot = client.fetch_snapshot().await?;
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        if arguments.once || is_dumb_terminal || !stdout().is_terminal() || !stdin().is_terminal() {
            return print(&screen::render(&snapshot, View::Overview, PRINTED_SIZE).join("\n"));
        }
        run_interactive(&client, snapshot).await.map_err(runtime_failure)
    })
}

/// Runs the interactive view. It keeps running if the gateway stops responding, because the operator may be
/// watching a restart.
async fn run_interactive(client: &AdminClient, mut snapshot: Snapshot) -> std::io::Result<()> {
    // Install the handlers first, so that a signal cannot leave the terminal in raw mode.
    let mut signals = StopSignals::listen()?;
    let mut terminal = Terminal::enter_full_screen()?;
    let mut snapshots = std::pin::pin!(stream::repeat(()).then(|()| async {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        client.fetch_snapshot().await
    }));
    let (mut view, mut is_paused, mut last_error) = (View::Overview, false, None::<String>);
    loop {
        let (height, width) = terminal.size();
        let lines = screen::render(&snapshot, view, (height.saturating_sub(1), width));
        terminal.draw(&lines, &screen::render_footer(view, is_paused, last_error.as_deref()))?;
        tokio::select! {
            _ = signals.next() => return Ok(()),
            key = terminal.next_key_or_resize() => match key {
                Some(b'q' | CTRL_C) => return Ok(()),
                Some(b'p' | b' ') => is_paused = !is_paused,
                key => view = key.and_then(View::from_key).unwrap_or(view),
            },
            Some(result) = snapshots.next() => match result {
                _ if is_paused => {}
                Ok(new_snapshot) => (snapshot, last_error) = (new_snapshot, None),
                Err(failure) => last_error = failure.into_code_and_message().1,
            },
        }
    }
}
