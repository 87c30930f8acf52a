//! Output to a terminal, on a pseudo-terminal provided by `script` from util-linux.
#![cfg(target_os = "linux")]

use std::process::ChildStdin;
use std::sync::mpsc::{Receiver, channel};

use super::client::{Dev, with_input};
use super::*;

/// A shell command running on a terminal, and its output so far.
struct Terminal {
    running: RunningProcess,
    keyboard: ChildStdin,
    pieces: Receiver<String>,
    screen: String,
}

impl Terminal {
    fn run(directory: &Path, line: &str) -> Self {
        let binaries = Path::new(BINARY).parent().unwrap();
        let mut command = Command::new("script");
        command
            .args(["-qec", line, "/dev/null"])
            .current_dir(directory)
            .env_clear()
            .env("TERM", "xterm")
            .env("PATH", format!("{}:/usr/bin:/bin", binaries.display()))
            .stdin(Stdio::piped());
        let (mut output, writer) = std::io::pipe().unwrap();
        let mut running = RunningProcess::start_with_stdout(&mut command, writer);
        // A terminal mixes the log into the output.
        let mut log = running.child.log().writer().unwrap();
        let (sender, pieces) = channel();
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(length @ 1..) = output.read(&mut piece) {
                log.write_all(&piece[..length]).unwrap();
                let _ = sender.send(String::from_utf8_lossy(&piece[..length]).into_owned());
            }
        });
        Self {
            keyboard: running.child.take_stdin().unwrap(),
            running,
            pieces,
            screen: String::new(),
        }
    }

    fn wait_for(&mut self, text: &str) {
        while !self.screen.contains(text) {
            let piece = self.pieces.recv_timeout(test_timeout());
            self.screen += &piece.unwrap_or_else(|_| panic!("no {text:?} in {:?}", self.screen));
        }
    }

    fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }
}

#[test]
#[ignore = "needs the program script"]
fn another_client_cannot_send_control_characters_to_a_terminal() {
    let dev = Dev::start(&[]);
    let line = format!("oncewire listen g --count 1 --connect {}", dev.endpoint);
    let mut terminal = Terminal::run(dev.directory.path(), &line);
    terminal.wait_for("listening to g");
    assert_eq!(
        run_to_completion(&mut dev.command(&["send", "g", "\x1b]0;title\x07\n\u{9b}\u{202e}"])).0,
        0
    );
    terminal.wait_for("\x1b[36m[g]\x1b[0m \\u001b]0;title\\u0007\\n\\u009b\\u202e\r\n");
}

#[test]
#[ignore = "needs the program script"]
fn each_line_of_a_stream_shows_its_group_on_a_terminal() {
    let dev = Dev::start(&[]);
    let line = format!("oncewire listen g --count 1 --connect {}", dev.endpoint);
    let mut terminal = Terminal::run(dev.directory.path(), &line);
    terminal.wait_for("listening to g");
    let mut send = dev.command(&["send", "g", "--stream", "s"]);
    assert_eq!(with_input(&mut send, "a\x1b\nb").0, 0);
    terminal.wait_for("\x1b[36m[g]\x1b[0m a\\u001b\r\n\x1b[36m[g]\x1b[0m b\r\n");
}

#[test]
#[ignore = "needs the program script"]
fn progress_bars_and_colours_appear_only_on_a_terminal() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    for (command, bar) in [
        ("log verify --data-dir data", "reading "),
        ("log backup --data-dir data --to backup", "backing up "),
    ] {
        let piped = run_to_completion(
            oncewire_in(directory.path(), &Vec::from_iter(command.split(' '))).env("TERM", "xterm"),
        );
        assert_eq!(
            (piped.0, piped.1.contains('\x1b'), piped.2.as_str()),
            (0, false, "")
        );
        let mut terminal = Terminal::run(
            directory.path(),
            &format!("rm -rf backup; oncewire {command}"),
        );
        terminal.wait_for(bar);
        assert_eq!(terminal.running.end().0, Some(0));
    }
    for (variable, has_colours) in [("", true), ("NO_COLOR=1", false)] {
        let line = format!(
            "exec env {variable} setpriv --pdeathsig KILL oncewire serve --listen 127.0.0.1:0 --access-key {KEY}"
        );
        let mut terminal = Terminal::run(directory.path(), &line);
        terminal.wait_for("ready: ");
        terminal.press("\x03");
        terminal.wait_for("stopped");
        terminal.wait_for("restoring hubs ");
        assert_eq!(
            terminal.screen.contains("\x1b[0m"),
            has_colours,
            "{:?}",
            terminal.screen
        );
        terminal.running.end();
    }
}

#[test]
#[ignore = "needs the program script"]
fn a_hub_is_emptied_only_if_its_name_is_typed() {
    let dev = Dev::start(&[]);
    let line = format!("oncewire empty --hub chat --connect {}", dev.endpoint);
    for (answer, result) in [
        ("y\n", "nothing has changed"),
        ("chat\n", "emptied hub chat"),
    ] {
        let mut terminal = Terminal::run(dev.directory.path(), &line);
        terminal.wait_for("Type the hub's name");
        terminal.press(answer);
        terminal.wait_for(result);
    }
}

#[test]
#[ignore = "needs the program script"]
fn serve_prints_its_key_on_a_terminal_only_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let serve =
        format!("exec oncewire serve --store memory --listen 127.0.0.1:0 --access-key {KEY}");
    for (flag, is_printed) in [("", false), ("--print-connection-string", true)] {
        let mut terminal = Terminal::run(directory.path(), &format!("{serve} --log off {flag}"));
        terminal.wait_for("\n");
        terminal.press("\x03");
        assert!(
            terminal.screen.contains("http://127.0.0.1:"),
            "{}",
            terminal.screen
        );
        assert_eq!(terminal.screen.contains(KEY), is_printed);
        terminal.running.end();
    }
}
