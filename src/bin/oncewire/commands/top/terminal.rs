//! The full-screen terminal of `top`.

use std::io::{self, Write as _, stdout};

use console::truncate_str;
use crossterm::event::{self, Event};
use crossterm::terminal::{self, Clear, ClearType, DisableLineWrap, EnableLineWrap};
use crossterm::{cursor, execute, queue};
use tokio::sync::mpsc;

/// The terminal in raw mode (keys arrive at once and are not echoed), showing its alternate screen (a blank
/// one that leaves the shell's output intact). Dropping this restores the terminal.
pub struct Terminal {
    /// Key presses and resizes. The channel closes if reading from the terminal fails.
    pub events: mpsc::Receiver<Event>,
}

impl Terminal {
    /// Takes over the terminal, and starts a thread that reads its events.
    pub fn enter_full_screen() -> io::Result<Self> {
        let (event_tx, events) = mpsc::channel(1);
        terminal::enable_raw_mode()?;
        // From here on, an error drops `full_screen`, which restores the terminal.
        let full_screen = Self { events };
        execute!(
            stdout(),
            terminal::EnterAlternateScreen,
            cursor::Hide,
            DisableLineWrap
        )?;
        let forward_events =
            move || while event::read().is_ok_and(|event| event_tx.blocking_send(event).is_ok()) {};
        std::thread::Builder::new()
            .name("terminal-events".to_owned())
            .spawn(forward_events)?;
        Ok(full_screen)
    }

    /// Returns the height and width in characters, or 24 by 80 if the terminal does not report them.
    pub fn size(&self) -> (usize, usize) {
        let (height, width) = console::Term::stdout().size();
        (height.into(), width.into())
    }

    /// Replaces the screen's contents, with `footer` on the last row. Text that does not fit is cut off. The
    /// output is buffered and written at once, to avoid flicker.
    pub fn draw(&self, lines: &[String], footer: &str) -> io::Result<()> {
        let (height, width) = self.size();
        let lines = lines
            .iter()
            .map(String::as_str)
            .chain(std::iter::repeat(""));
        let mut buffer = Vec::new();
        for (line, row) in lines
            .take(height.saturating_sub(1))
            .chain([footer])
            .zip(0..)
        {
            queue!(
                buffer,
                cursor::MoveTo(0, row),
                Clear(ClearType::UntilNewLine)
            )?;
            buffer.write_all(truncate_str(line, width, "").as_bytes())?;
        }
        stdout().write_all(&buffer)?;
        stdout().flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // These fail only if the terminal is gone.
        let _ = execute!(
            stdout(),
            EnableLineWrap,
            cursor::Show,
            terminal::LeaveAlternateScreen
        );
        let _ = terminal::disable_raw_mode();
    }
}
