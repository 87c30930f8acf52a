//! `oncewire send --stream`, and how `oncewire listen` prints streams.

use std::process::ChildStdin;

use serde_json::{Value, json};

use super::client::{Dev, assert_exits, start_listener, with_input};
use super::*;

/// Starts to write a stream to the group `g`, and returns the command with its input.
fn start_stream(dev: &Dev, id: &str) -> (RunningProcess, ChildStdin) {
    let mut command = dev.command(&["send", "g", "--stream", id]);
    let mut sender = RunningProcess::start(command.stdin(Stdio::piped()));
    let input = sender.child.take_stdin().unwrap();
    (sender, input)
}

fn next_frame(listener: &RunningProcess) -> Value {
    serde_json::from_str(&listener.line()).unwrap()
}

#[test]
fn input_is_sent_as_it_arrives_in_whole_characters_and_across_a_kill() {
    let mut dev = Dev::start(&[]);
    let frames = start_listener(&mut dev.command(&["listen", "g", "--json"]));
    let text = start_listener(&mut dev.command(&["listen", "g", "--count", "1"]));
    let (sender, mut input) = start_stream(&dev, "answer");
    input.write_all(b"gr\xc3").unwrap();
    assert_eq!(next_frame(&frames)["data"], "gr");
    dev.kill();
    input.write_all(b"\xbcn\n\nend").unwrap();
    assert_eq!(next_frame(&frames)["data"], "ün\n\nend");
    drop(input);
    assert_eq!(
        next_frame(&frames)["stream"],
        json!({"streamId": "answer", "streamSequenceId": 3, "endOfStream": true})
    );
    assert_eq!([text.line(), text.line(), text.line()], ["grün", "", "end"]);
    assert_eq!([sender.end().0, text.end().0], [Some(0); 2]);
}

#[test]
fn an_input_larger_than_a_message_is_printed_unchanged() {
    let dev = Dev::start(&[]);
    let text = "€\u{1}\n😀".repeat(150_000) + "\n";
    let mut send = dev.command(&["send", "g", "--stream", "large"]);
    assert_exits(with_input(&mut send, &text), 0, "");
    let mut listen = dev.command(&["listen", "g", "--rewind", "1", "--count", "1"]);
    assert!(run_to_completion(&mut listen).1 == text);
}

#[test]
fn a_message_between_two_parts_gets_a_line_of_its_own() {
    let dev = Dev::start(&[]);
    let text = start_listener(&mut dev.command(&["listen", "g"]));
    let (_sender, mut input) = start_stream(&dev, "s");
    input.write_all(b"one\nhalf").unwrap();
    assert_eq!(text.line(), "one");
    assert_exits(
        run_to_completion(&mut dev.command(&["send", "g", "hi"])),
        0,
        "",
    );
    input.write_all(b"rest\n").unwrap();
    assert_eq!(
        [text.line(), text.line(), text.line()],
        ["half", "hi", "rest"]
    );
}

#[test]
fn a_signal_or_invalid_input_aborts_the_stream() {
    let dev = Dev::start(&[]);
    let listen = || start_listener(&mut dev.command(&["listen", "g", "--count", "1"]));
    let listener = listen();
    let (sender, mut input) = start_stream(&dev, "s");
    input.write_all(b"half\n").unwrap();
    assert_eq!(listener.line(), "half");
    sender.signal("INT");
    assert_eq!(sender.end().0, Some(130));
    assert!(listener.end().1.contains("stream s is incomplete"));

    for invalid in [&b"a\xffb"[..], b"a\xc3"] {
        let listener = listen();
        let mut send = dev.command(&["send", "g", "--stream", "s"]);
        assert_exits(with_input(&mut send, invalid), 2, "not UTF-8");
        assert!(listener.end().1.contains("stream s is incomplete"));
    }
}

#[test]
fn a_cancel_stops_the_command_while_its_input_is_idle() {
    let dev = Dev::start(&[]);
    let listener = start_listener(&mut dev.command(&["listen", "g", "--count", "1"]));
    let (sender, mut input) = start_stream(&dev, "s");
    input.write_all(b"half\n").unwrap();
    assert_eq!(listener.line(), "half");
    dev.post("groups/g/streams/s/:cancel", "");
    for (process, expected_code) in [(sender, 1), (listener, 0)] {
        let (code, said) = process.end();
        assert!(
            code == Some(expected_code) && said.contains("Cancelled"),
            "{code:?}: {said}"
        );
    }
}

#[test]
fn a_pending_cancel_stops_the_command_before_any_input() {
    let dev = Dev::start(&[]);
    dev.post("groups/g/streams/s/:cancel?pendingSeconds=600", "");
    let (sender, _input) = start_stream(&dev, "s");
    let (code, said) = sender.end();
    assert!(
        code == Some(1) && said.contains("Cancelled"),
        "{code:?}: {said}"
    );
}

#[test]
fn options_that_have_no_effect_on_a_stream_are_errors() {
    for options in [&["hello"][..], &["--type", "json"], &["--id", "1"]] {
        let message = expect_usage_error(oncewire(&["send", "g", "--stream", "s"]).args(options));
        assert!(message.contains("cannot be used with"), "{message}");
    }
}

#[test]
fn the_examples_in_the_help_of_send_and_listen_run_as_printed() {
    let dev = Dev::start(&[]);
    let examples = |command| {
        let help = run_to_completion(&mut oncewire(&[command, "--help"])).1;
        let (_, examples) = help.split_once("Examples:\n").unwrap();
        Vec::from_iter(examples.lines().map(str::to_owned))
    };
    let binaries = Path::new(BINARY).parent().unwrap();
    let shell = |line: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).env_clear();
        shell.env("PATH", format!("{}:/usr/bin:/bin", binaries.display()));
        shell.env("ONCEWIRE_LISTEN", address(&dev.endpoint).to_string());
        shell
    };
    let start = |line: &String| start_listener(&mut shell(&format!("exec {line}")));
    let listeners = Vec::from_iter(examples("listen").iter().map(start));
    for line in examples("send") {
        assert_exits(run_to_completion(&mut shell(&line)), 0, "");
    }
    for listener in &listeners {
        assert!(listener.line().contains("hello"));
    }
    listeners[0].line_starting_with("Hello");
}
