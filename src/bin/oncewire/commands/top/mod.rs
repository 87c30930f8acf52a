//! `oncewire top`: a live, read-only view of a gateway or a cluster. It uses only the admin API.

mod admin_client;
mod screen;
mod table;
mod terminal;

use std::io::{IsTerminal as _, stdin, stdout};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use crossterm::event::{Event, KeyCode, KeyModifiers};
use futures_util::stream::{self, StreamExt as _};
use oncewire::config::{Secret, parse_public_url};
use oncewire_protocol::wire::HubName;
use url::Url;

use crate::args::parse_secret;
use crate::failure::{Failure, print};
use crate::process::block_on;
use crate::process::signals::StopSignals;
use admin_client::{AdminClient, Snapshot};
use screen::View;
use terminal::Terminal;

/// The pause between a response and the next request.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Height and width of the non-interactive output.
const PRINTED_SIZE: (usize, usize) = (70, 120);

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// URL of the admin listener. In a cluster, any gateway will do [default: admin_listen from the
    /// configuration file, else http://127.0.0.1:7081]
    #[arg(long, value_name = "URL", env = "ONCEWIRE_ADMIN_URL", value_parser = parse_public_url)]
    url: Option<Url>,

    /// Admin key of the gateway; not needed for oncewire dev. Prefer the variable, because other users can
    /// see the command line
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ADMIN_KEY", hide_env_values = true, value_parser = parse_secret)]
    admin_key: Option<Secret>,

    /// Configuration file of the gateway, to read admin_listen and admin_key from
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    config: Option<PathBuf>,

    /// The gateway's admin address. Reading its variable lets top run without flags in the gateway's
    /// container
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_ADMIN_LISTEN", hide = true)]
    admin_listen: Option<SocketAddr>,

    /// Certificates to trust, in PEM, if a proxy serves the admin listener over HTTPS
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,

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
        let client = AdminClient::new(args)?;
        let snapshot = client.fetch_snapshot().await?;
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        if args.once || is_dumb_terminal || !stdout().is_terminal() || !stdin().is_terminal() {
            return print(&screen::render(&snapshot, View::Overview, PRINTED_SIZE).join("\n"));
        }
        Ok(run_interactive(&client, snapshot).await?)
    })
}

/// Runs the interactive view. It keeps running if the gateway stops responding, because the operator may be
/// watching a restart.
async fn run_interactive(client: &AdminClient, mut snapshot: Snapshot) -> std::io::Result<()> {
    // Install the signal handlers before entering raw mode, so that a signal cannot leave the terminal in
    // that mode.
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
