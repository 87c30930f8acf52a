//! `oncewire send` and `listen` in scripts, against a real gateway.

use serde_json::{Value, json};

use super::*;
use crate::support::marked_encodings;

/// A running `oncewire dev` with a temporary data directory.
pub struct Dev {
    pub directory: tempfile::TempDir,
    pub endpoint: String,
    key: String,
    process: String,
    pub(super) running: RunningProcess,
}

impl Dev {
    pub fn start(flags: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), flags)
    }

    /// Runs `dev` with these settings in `oncewire.toml`, on the `.oncewire` in `directory`.
    pub fn with_file(directory: tempfile::TempDir, settings: &str) -> Self {
        std::fs::write(directory.path().join("oncewire.toml"), settings).unwrap();
        Self::start_in(directory, &["--config", "oncewire.toml"])
    }

    pub fn start_in(directory: tempfile::TempDir, flags: &[&str]) -> Self {
        let address = oncewire_harness::nats::free_address().unwrap().to_string();
        let running = RunningProcess::start(
            oncewire_in(directory.path(), &["dev", "--listen", &address]).args(flags),
        );
        let (endpoint, key) = connection_string(&running.line_starting_with("connection string"));
        let process = running
            .line_starting_with("kill -9 ")
            .replace("kill -9 ", "");
        Self {
            directory,
            endpoint,
            key,
            process,
            running,
        }
    }

    /// Runs `oncewire serve` with these settings instead, on the `.oncewire` in `directory`. It has the access key
    /// that commands assume for `dev`.
    pub fn serve(directory: tempfile::TempDir, settings: &str) -> Self {
        std::fs::write(directory.path().join("oncewire.toml"), settings).unwrap();
        let arguments = "serve --config oncewire.toml --data-dir .oncewire --listen 127.0.0.1:0";
        let mut command = oncewire_in(directory.path(), &Vec::from_iter(arguments.split(' ')));
        command.args(["--access-key", oncewire::config::DEVELOPMENT_KEY]);
        let running = RunningProcess::start(&mut command);
        let (endpoint, key) = connection_string(&running.line_starting_with("connection string"));
        Self {
            directory,
            endpoint,
            key,
            process: running.child.id().to_string(),
            running,
        }
    }

    /// Stops the gateway gracefully, and returns its directory.
    pub fn stop(self) -> tempfile::TempDir {
        self.running.signal("TERM");
        let (code, log) = self.running.end();
        assert_eq!(code, Some(0), "{log}");
        self.directory
    }

    /// Kills the gateway and waits for it to restart.
    pub fn kill(&mut self) {
        const RESTART_PREFIX: &str = "gateway restarted: process ";
        oncewire_soak::send_signal("KILL", self.process.parse().unwrap()).unwrap();
        self.process = self
            .running
            .line_starting_with(RESTART_PREFIX)
            .replace(RESTART_PREFIX, "");
    }

    /// Returns a command whose environment points to this gateway.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = oncewire(arguments);
        command.env("ONCEWIRE_LISTEN", self.endpoint.split_once("//").unwrap().1);
        command
    }

    pub fn client_url(&self, flags: &[&str]) -> String {
        let token = [
            "token",
            "--hub",
            "chat",
            "--endpoint",
            &self.endpoint,
            "--access-key",
            &self.key,
        ];
        run_to_completion(oncewire(&token).args(flags)).1
    }
}

/// Waits for the first notice, which says that the listener is ready.
fn await_join(listener: &RunningProcess) {
    let notice = listener.log_line();
    assert!(notice.starts_with("listening"), "{notice}");
}

pub fn start_listener(command: &mut Command) -> RunningProcess {
    let running = RunningProcess::start(command);
    await_join(&running);
    running
}

pub fn with_input(command: &mut Command, input: impl AsRef<[u8]>) -> (i32, String, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, input).unwrap();
    run_to_completion(command.stdin(file.reopen().unwrap()))
}

#[track_caller]
pub fn assert_exits((code, _, stderr): (i32, String, String), expected: i32, expected_text: &str) {
    assert!(
        code == expected && stderr.contains(expected_text),
        "exit code {code}: {stderr}"
    );
    assert!(
        !stderr.contains(KEY) && !stderr.contains("eyJ"),
        "a secret is shown: {stderr}"
    );
}

#[test]
fn nothing_is_lost_or_duplicated_when_the_gateway_is_killed() {
    let mut dev = Dev::start(&[]);
    let listener = start_listener(&mut dev.command(&["listen", "lobby", "--count", "601"]));
    let mut sender = RunningProcess::start(dev.command(&["send", "lobby"]).stdin(Stdio::piped()));
    let mut input = sender.child.take_stdin().unwrap();
    for first in [0, 200, 400] {
        (first..first + 200).for_each(|number| writeln!(input, "{number}").unwrap());
        for number in first..first + 200 {
            assert_eq!(listener.line(), number.to_string());
            if number == first + 10 {
                dev.kill();
            }
        }
    }
    write!(input, "no newline at the end").unwrap();
    drop(input);
    assert_eq!(listener.line(), "no newline at the end");
    for (code, notices) in [sender.end(), listener.end()] {
        assert!(
            code == Some(0) && notices.contains("resumed the session"),
            "{code:?}: {notices}"
        );
    }
}

#[test]
fn listen_rewinds_in_every_hub_of_dev() {
    let mut dev = Dev::start(&[]);
    for hub in ["chat", "news", "demo"] {
        assert_exits(
            with_input(
                &mut dev.command(&["send", "lobby", "--hub", hub]),
                "1\n2\n3",
            ),
            0,
            "",
        );
    }
    dev.kill();
    let listen = |flags: &[&str]| run_to_completion(dev.command(&["listen", "lobby"]).args(flags));
    for hub in ["chat", "news", "demo"] {
        assert_eq!(
            listen(&["--hub", hub, "--rewind", "2", "--count", "2"]).1,
            "2\n3\n"
        );
    }
    assert_exits(listen(&["--rewind", "0123456789abcdef.1"]), 1, "Compacted");
    assert_exits(listen(&["--rewind", "1d"]), 2, "--rewind");

    let listener = start_listener(&mut dev.command(&["listen", "lobby"]));
    assert_exits(
        run_to_completion(&mut dev.command(&["send", "lobby", "live"])),
        0,
        "",
    );
    assert_eq!(
        listener.line(),
        "live",
        "nothing is rewound unless a client asks"
    );
}

#[test]
fn a_lost_session_is_an_error_and_is_not_replaced() {
    let mut dev = Dev::start(&["--store", "memory"]);
    let listener = start_listener(&mut dev.command(&["listen", "lobby"]));
    dev.kill();
    let (code, said) = listener.end();
    assert!(
        code == Some(1) && said.contains("session is lost") && said.contains("1008"),
        "{said}"
    );
    assert!(!said.contains("resumed"), "{said}");

    let listener = start_listener(&mut dev.command(&["listen", "lobby", "--retry-seconds", "1"]));
    dev.running.signal("TERM");
    let (code, said) = listener.end();
    assert!(
        code == Some(1) && said.contains("session is lost"),
        "{said}"
    );
}

#[test]
fn data_arrives_unchanged_in_a_pipe_and_on_one_line_as_json() {
    let dev = Dev::start(&[]);
    let plain = start_listener(&mut dev.command(&[
        "listen",
        "--connect",
        &dev.client_url(&["--group", "g"]),
    ]));
    let objects = start_listener(&mut dev.command(&["listen", "g", "--json"]));
    for (data_type, data, value) in [
        (
            "text",
            " grüß\t\x1b[2J\u{9b} ",
            json!(" grüß\t\x1b[2J\u{9b} "),
        ),
        ("binary", "AP8=", json!("AP8=")),
        ("json", "{\"a\":\n[1]}", json!({"a": [1]})),
        ("json", "-5", json!(-5)),
    ] {
        let sent = run_to_completion(
            &mut dev.command(&["send", "g", data, "--type", data_type, "--user", "ann"]),
        );
        assert_eq!(sent, (0, String::new(), String::new()));
        data.lines().for_each(|line| assert_eq!(plain.line(), line));
        let line = objects.line();
        assert!(!line.contains(char::is_control), "{line:?}");
        let object: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(
            json!([object["data"], object["dataType"], object["fromUserId"]]),
            json!([value, data_type, "ann"])
        );
    }
    plain.signal("INT");
    objects.signal("TERM");
    assert_eq!([plain.end().0, objects.end().0], [Some(130), Some(143)]);
}

#[test]
fn errors_say_what_to_do_and_show_no_secret() {
    let dev = Dev::start(&[]);
    let no_roles = dev.client_url(&[]);
    for (target, code, expected_text) in [
        ("http://127.0.0.1:1".to_owned(), 1, "Start `oncewire dev`"),
        (
            format!("Endpoint={};AccessKey={KEY};", dev.endpoint),
            1,
            "401 Unauthorized",
        ),
        (
            format!("endpoint={};accesskey={KEY};Port=1", dev.endpoint),
            1,
            "127.0.0.1:1/client/hubs/chat",
        ),
        (
            format!("Endpoint=nowhere;AccessKey={KEY}"),
            2,
            "Endpoint must be",
        ),
        (KEY.to_owned(), 2, "give a connection string"),
        (no_roles.clone(), 1, "message 1: Forbidden"),
    ] {
        assert_exits(
            run_to_completion(oncewire(&["send", "g", "hi"]).env("ONCEWIRE_CONNECT", target)),
            code,
            expected_text,
        );
    }
    let mut listen = oncewire(&["listen", "g", "--connect", &no_roles]);
    assert_exits(run_to_completion(&mut listen), 1, "can't join g: Forbidden");
    assert_exits(
        run_to_completion(listen.args(["--hub", "other"])),
        2,
        "--hub and --user are not allowed",
    );

    let send = |data_type, input: &[u8]| {
        with_input(&mut dev.command(&["send", "g", "--type", data_type]), input)
    };
    assert_exits(
        send("text", b"fine\n\xff\n"),
        2,
        "message 2: it is not UTF-8",
    );
    assert_exits(
        send("text", &vec![b'x'; 1 << 20]),
        1,
        "the gateway's message_bytes_max is 1048576",
    );
    assert_exits(send("json", b"{"), 2, "write one message per line");
    assert_exits(send("json", b"[1, NaN]"), 2, "expected value at column 5");
    assert_exits(send("text", b"h\0i\0"), 2, "it has a NUL");
    assert_eq!(send("json", "\u{feff}1\n\u{feff}2\n".as_bytes()).0, 0);
    assert_exits(send("binary", &vec![b'!'; 16 << 20]), 2, "not valid base64");
    assert_exits(
        send("binary", &vec![b'!'; (16 << 20) + 1]),
        2,
        "longer than 16777216 bytes",
    );
}

#[test]
fn send_streams_input_that_has_a_byte_order_mark() {
    let dev = Dev::start(&[]);
    let listener = start_listener(&mut dev.command(&["listen", "g"]));
    for arguments in [&["send", "g"][..], &["send", "g", "--stream", "s"]] {
        for bytes in marked_encodings("grüß 😀\n\nਊ\n") {
            let mut sender = RunningProcess::start(dev.command(arguments).stdin(Stdio::piped()));
            let mut input = sender.child.take_stdin().unwrap();
            for byte in bytes {
                input.write_all(&[byte]).unwrap();
            }
            for line in ["grüß 😀", "", "ਊ"] {
                assert_eq!(listener.line(), line);
            }
            drop(input);
            assert_eq!(sender.end().0, Some(0));
        }
    }
}

#[test]
fn send_skips_the_empty_lines_of_json_lines() {
    let dev = Dev::start(&[]);
    let listener = start_listener(&mut dev.command(&["listen", "g"]));
    let send = || dev.command(&["send", "g", "--type", "json"]);
    assert_exits(with_input(&mut send(), "\n1\n \n2\n\n"), 0, "");
    assert_exits(with_input(send().args(["--id", "a"]), "3\n\n"), 0, "");
    let [_, powershell, _] = marked_encodings("4\r\n\r\n{\r\n");
    assert_exits(
        with_input(&mut send(), powershell),
        2,
        "message 2 (line 3): ",
    );
    for line in ["1", "2", "3", "4"] {
        assert_eq!(listener.line(), line);
    }
}

#[test]
fn wss_works_only_with_a_trusted_certificate() {
    let dev = Dev::start(&["--tls", "--tls-listen", "127.0.0.1:0"]);
    let trusted = dev
        .directory
        .path()
        .join(".oncewire")
        .join(oncewire::edge::SELF_SIGNED_CERTIFICATE_FILE);
    let other = dev.directory.path().join("other.pem");
    std::fs::write(
        &other,
        rcgen::generate_simple_self_signed(["other".to_owned()])
            .unwrap()
            .cert
            .pem(),
    )
    .unwrap();
    let target = format!(
        "Endpoint={};AccessKey={};Version=1.0;",
        dev.endpoint, dev.key
    );
    assert!(dev.endpoint.starts_with("https://"), "{}", dev.endpoint);
    let listener =
        start_listener(oncewire(&["listen", "g", "--connect", &target, "--tls-ca"]).arg(&trusted));
    let send = |ca| {
        run_to_completion(oncewire(&["send", "g", "hi", "--connect", &target, "--tls-ca"]).arg(ca))
    };
    assert_exits(send(trusted), 0, "");
    assert_eq!(listener.line(), "hi");
    assert_exits(send(other), 1, "--tls-ca");
}

#[test]
#[cfg(target_os = "linux")]
fn listen_ends_when_its_pipe_is_closed_without_waiting_for_a_message() {
    let dev = Dev::start(&[]);
    let (reader, writer) = std::io::pipe().unwrap();
    let listener = RunningProcess::start_with_stdout(&mut dev.command(&["listen", "g"]), writer);
    await_join(&listener);
    drop(reader);
    assert_eq!(listener.end(), (Some(141), String::new()));
}

#[test]
fn send_publishes_an_id_once_however_often_it_runs() {
    let serve = ["serve", "--access-key", KEY, "--listen", "127.0.0.1:0"];
    let gateway = RunningProcess::start(&mut oncewire(&serve));
    let target = gateway.line().replace("connection string: ", "");
    let command = |arguments: &[&str]| oncewire(&[arguments, &["--connect", &target]].concat());
    let listener = start_listener(&mut command(&["listen", "g"]));
    let send = |arguments: &[&str]| run_to_completion(command(&["send", "g"]).args(arguments));
    let silent_success = (0, String::new(), String::new());
    assert_eq!(send(&["--id", "1", "a"]), silent_success);
    assert_exits(send(&["--id", "1", "a"]), 0, "duplicate");
    assert_exits(
        send(&["--id", "1", "b"]),
        1,
        "PayloadMismatch: Another message",
    );
    for arguments in [
        &["--id", ""][..],
        &["--id", "é"],
        &["--id", "2", "--id-key", "key"],
    ] {
        assert_exits(send(&[arguments, &["never"]].concat()), 2, "--id");
    }
    assert_exits(
        with_input(&mut command(&["send", "g", "--id", "2"]), "c\nnever\n"),
        2,
        "a second line",
    );
    assert_eq!(send(&["d"]), silent_success);
    assert_eq!(
        [listener.line(), listener.line(), listener.line()],
        ["a", "c", "d"]
    );
}

#[test]
fn token_accepts_only_a_well_formed_producer_role() {
    let token = |role| {
        run_to_completion(&mut oncewire(&[
            "token",
            "--hub",
            "chat",
            "--access-key",
            KEY,
            "--role",
            role,
        ]))
    };
    let role = "oncewire.producer.billing@0123456789abcdef.7";
    let (code, url, stderr) = token(role);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert_eq!(
        verify(url.trim_end(), "127.0.0.1:7080", "chat", KEY, 0)
            .unwrap()
            .roles,
        [role]
    );
    assert_exits(token("oncewire.producer.billing"), 2, "NAME@POSITION");
}

#[test]
fn listen_takes_a_configuration_file_names_its_hub_and_stays_out_of_presence() {
    let address = oncewire_harness::nats::free_address().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let settings = format!(
        "listen = '{address}'\naccess_key = '{KEY}'\nstore = 'memory'\npresence = [{{ groups = '**' }}]"
    );
    std::fs::write(directory.path().join("oncewire.toml"), settings).unwrap();
    let command = |arguments: &[&str]| {
        let mut command = oncewire_in(directory.path(), arguments);
        command.args(["--config", "oncewire.toml"]);
        command
    };
    let gateway = RunningProcess::start(&mut command(&["serve", "--print-connection-string"]));
    gateway.line_starting_with("connection string");

    let listener = RunningProcess::start(&mut command(&["listen", "room", "--hub", "desk"]));
    assert_eq!(listener.log_line(), "listening to room in the hub desk");
    let watch = ["listen", "room!presence", "--hub", "desk", "--count", "1"];
    let (code, list, stderr) = run_to_completion(&mut command(&watch));
    assert_eq!(code, 0, "{stderr}");
    let list: Value = serde_json::from_str(&list).unwrap();
    assert_eq!(list["members"], json!([]));

    let send = ["send", "room", "21", "--latest", "--hub", "desk"];
    assert_exits(run_to_completion(&mut command(&send)), 0, "");
    assert_eq!(listener.line(), "21");
}

#[test]
fn a_configuration_file_beside_a_connection_string_names_the_variable() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["send", "room", "21", "--config", "oncewire.toml"];
    let mut command = oncewire_in(directory.path(), &arguments);
    command.env(
        "ONCEWIRE_CONNECT",
        format!("Endpoint=http://127.0.0.1:1;AccessKey={KEY};"),
    );
    assert_exits(
        run_to_completion(&mut command),
        2,
        "ONCEWIRE_CONNECT: not allowed with --config",
    );
}
