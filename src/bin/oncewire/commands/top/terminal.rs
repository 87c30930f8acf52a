//! Full-screen terminal handling for `top`. Dropping the `Terminal` restores the previous state.

use std::io::{self, Read as _, Write as _, stdin, stdout};

use console::{Term, truncate_str};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Switches to the alternate screen, hides the cursor, and disables line wrapping.
const ENTER_FULL_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_FULL_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

pub struct Terminal {
    /// The original terminal modes. The `console` crate can read keys too, but cannot restore the modes if a
    /// signal arrives during a read.
    original_modes: Termios,
    keys: mpsc::Receiver<u8>,
    resizes: Signal,
}

impl Terminal {
    pub fn enter_full_screen() -> io::Result<Self> {
        let (key_tx, keys) = mpsc::channel(1);
        let terminal =
            Self { original_modes: tcgetattr(stdin())?, keys, resizes: signal(SignalKind::window_change())? };
        let mut raw_modes = terminal.original_modes.clone();
        raw_modes.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw_modes)?;
        write_and_flush(ENTER_FULL_SCREEN)?;
        let read_keys = move || {
            stdin().lock().bytes().map_while(Result::ok).try_for_each(|key| key_tx.blocking_send(key))
        };
        std::thread::Builder::new().name("keys".to_owned()).spawn(read_keys)?;
        Ok(terminal)
    }

    /// Returns the height and width, in characters.
    pub fn size(&self) -> (usize, usize) {
        let (height, width) = Term::stdout().size();
        (height.into(), width.into())
    }

    /// Waits for a key press, or returns `None` on a resize. The end of the input counts as `q`.
    pub async fn next_key_or_resize(&mut self) -> Option<u8> {
        tokio::select! {
            key = self.keys.recv() => key.or(Some(b'q')),
            _ = self.resizes.recv() => None,
        }
    }

    /// Replaces the screen with one write, so that it does not flicker.
    pub fn draw(&self, lines: &[String], footer: &str) -> io::Result<()> {
        let (height, width) = self.size();
        let lines = lines.iter().map(String::as_str).chain(std::iter::repeat(""));
        let lines = lines.take(height.saturating_sub(1)).chain([footer]).zip(1..);
        let positioned_lines =
            lines.map(|(line, row)| format!("\x1b[{row};1H\x1b[K{}", truncate_str(line, width, "")));
        write_and_flush(&positioned_lines.collect::<Vec<_>>().concat())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // These fail only if the terminal is gone.
        let _ = write_and_flush(LEAVE_FULL_SCREEN);
        let _ = tcsetattr(stdin(), OptionalActions::Flush, &self.original_modes);
    }
}

fn write_and_flush(text: &str) -> io::Result<()> {
    stdout().write_all(text.as_bytes())?;
    stdout().flush()
}
