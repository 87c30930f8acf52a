//! `oncewire top`: a live, read-only view of a gateway or a cluster. It uses only the admin API.

mod screen;
mod source;
mod table;
mod terminal;

use std::io::{IsTerminal as _, stdin, stdout};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};

use crate::cli::Top;
use crate::failure::{Failure, print, runtime_failure};
use crate::signals::Signals;
use screen::View;
use source::{Snapshot, Source};
use terminal::Terminal;

/// The pause between a response and the next request.
const REFRESH: Duration = Duration::from_secs(1);
/// Height and width of the non-interactive output.
const PRINTED_SIZE: (usize, usize) = (70, 120);
const CTRL_C: u8 = 3;

/// Shows the gateway until the user quits, or prints it once.
pub fn run(arguments: &Top) -> Result<(), Failure> {
    let runtime = crate::runtime::on_this_thread().map_err(runtime_failure)?;
    runtime.block_on(async {
        let source = Source::new(arguments)?;
        let snapshot = source.snapshot().await?;
        let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        if arguments.once || is_dumb || !stdout().is_terminal() || !stdin().is_terminal() {
            return print(&screen::lines(&snapshot, View::Overview, PRINTED_SIZE).join("\n"));
        }
        watch(&source, snapshot).await.map_err(runtime_failure)
    })
}

/// Runs the interactive view. It keeps running if the gateway stops responding, because the operator may be
/// watching a restart.
async fn watch(source: &Source, mut snapshot: Snapshot) -> std::io::Result<()> {
    // Install the handlers first, so that a signal cannot leave the terminal in raw mode.
    let mut signals = Signals::listen()?;
    let mut terminal = Terminal::take()?;
    let mut snapshots = std::pin::pin!(stream::repeat(()).then(|()| async {
        tokio::time::sleep(REFRESH).await;
        source.snapshot().await
    }));
    let (mut view, mut is_paused, mut trouble) = (View::Overview, false, None::<String>);
    loop {
        let (height, width) = terminal.size();
        let lines = screen::lines(&snapshot, view, (height.saturating_sub(1), width));
        terminal.draw(&lines, &screen::footer(view, is_paused, trouble.as_deref()))?;
        tokio::select! {
            _ = signals.next() => return Ok(()),
            key = terminal.key_or_resize() => match key {
                Some(b'q' | CTRL_C) => return Ok(()),
                Some(b'p' | b' ') => is_paused = !is_paused,
                key => view = key.and_then(View::of_key).unwrap_or(view),
            },
            Some(next) = snapshots.next() => match next {
                _ if is_paused => {}
                Ok(next) => (snapshot, trouble) = (next, None),
                Err(failure) => trouble = failure.outcome().1,
            },
        }
    }
}
