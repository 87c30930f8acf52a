//! `oncewire empty` against a real gateway. `terminal.rs` tests its question.

use super::client::{Dev, assert_exits, start_listener};
use super::*;

#[test]
fn without_a_terminal_a_hub_is_emptied_only_with_yes() {
    let dev = Dev::start(&[]);
    let run = |arguments: &[&str]| run_to_completion(&mut dev.command(arguments));
    let listener = start_listener(&mut dev.command(&["listen", "lobby"]));
    assert_exits(run(&["empty", "--yes"]), 2, "--hub");
    assert_exits(
        run(&["empty", "--hub", "chat"]),
        2,
        "add --yes to empty hub chat",
    );
    assert_exits(run(&["empty", "--hub", "other", "--yes"]), 0, "");

    let (code, stdout, stderr) = run(&["empty", "--hub", "chat", "--yes"]);
    assert_eq!((code, &*stdout), (0, "emptied hub chat\n"), "{stderr}");
    let (code, said) = listener.end();
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("session is lost"), "{said}");
}
