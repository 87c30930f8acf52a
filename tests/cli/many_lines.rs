//! `oncewire send` with many lines in flight.

use super::client::{Dev, assert_exits, start_listener, with_input};
use super::*;
use crate::support::HttpRequest;

fn lines(numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}

async fn sync_count(dev: &Dev) -> u32 {
    let address = dev.endpoint.split_once("//").unwrap().1.parse().unwrap();
    let response = HttpRequest::new(address, "GET", "/metrics").send().await;
    let metrics = String::from_utf8(response.body).unwrap();
    let mut counts = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("oncewire_sync_duration_seconds_count "));
    counts.next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn lines_share_syncs_and_arrive_once_and_in_order() {
    let dev = Dev::serve(tempfile::tempdir().unwrap(), "metrics = true");
    let listener = start_listener(&mut dev.command(&["listen", "g"]));
    let before = sync_count(&dev).await;
    let sent = with_input(&mut dev.command(&["send", "g"]), lines(0..5_000));
    assert_exits(sent, 0, "");
    // The gateway caches its metrics for a second, in which a fast machine has sent everything.
    crate::support::wait_until(async || sync_count(&dev).await > before).await;
    let syncs = sync_count(&dev).await - before;
    assert!((1..2_500).contains(&syncs), "{syncs} syncs");
    for number in 0..5_000 {
        assert_eq!(listener.line(), number.to_string());
    }
}

#[test]
fn all_lines_before_a_bad_one_arrive_and_none_after_it() {
    let dev = Dev::with_file(tempfile::tempdir().unwrap(), "message_bytes_max = 10000");
    let listener = start_listener(&mut dev.command(&["listen", "g"]));
    for (bad_line, code) in [
        ("{".to_owned(), 2),
        (format!("{:?}", "x".repeat(10_000)), 1),
    ] {
        let input = format!("{}{bad_line}\n{}", lines(0..700), lines(700..900));
        let mut send = dev.command(&["send", "g", "--type", "json"]);
        assert_exits(with_input(&mut send, input), code, "message 701: ");
        assert_exits(with_input(&mut send, "-1"), 0, "");
        for number in (0..700).chain([-1]) {
            assert_eq!(listener.line(), number.to_string());
        }
    }
}

#[test]
fn a_refusal_ends_the_command_while_its_input_is_still_open() {
    let dev = Dev::start(&[]);
    let mut send = oncewire(&["send", "g", "--connect", &dev.client_url(&[])]);
    let mut sender = RunningProcess::start(send.stdin(Stdio::piped()));
    let mut input = sender.child.take_stdin().unwrap();
    input.write_all(lines(0..3).as_bytes()).unwrap();
    let (code, said) = sender.end();
    assert_eq!(code, Some(1));
    assert!(said.contains("message 1: Forbidden"), "{said}");
}

#[test]
fn a_lost_session_names_the_lines_that_may_have_been_published() {
    let mut dev = Dev::start(&["--store", "memory"]);
    let listener = start_listener(&mut dev.command(&["listen", "g"]));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, lines(0..1_000_000)).unwrap();
    let sender = RunningProcess::start(dev.command(&["send", "g"]).stdin(file.reopen().unwrap()));
    for number in 0..1_000 {
        assert_eq!(listener.line(), number.to_string());
    }
    dev.kill();
    let (code, said) = sender.end();
    assert_eq!(code, Some(1));
    assert!(said.contains("may have been published)"), "{said}");
}
