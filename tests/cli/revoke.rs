//! `oncewire revoke` against a real gateway.

use super::client::{Dev, assert_exits, start_listener};
use super::*;

fn url_of(dev: &Dev, user: &str) -> String {
    let url = dev.client_url(&["--user", user, "--role", "webpubsub.sendToGroup"]);
    url.trim_end().to_owned()
}

fn send_with(dev: &Dev, url: &str) -> (i32, String, String) {
    run_to_completion(&mut dev.command(&["send", "--connect", url, "lobby", "hello"]))
}

#[test]
fn only_the_older_tokens_of_the_user_are_revoked() {
    let dev = Dev::start(&[]);
    let [old_url, other_url] = ["ann/1", "bob"].map(|user| url_of(&dev, user));
    let listener = start_listener(&mut dev.command(&["listen", "--user", "ann/1", "lobby"]));

    let (code, stdout, stderr) = run_to_completion(&mut dev.command(&["revoke", "ann/1"]));
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout.contains("tokens of ann/1 in hub chat"), "{stdout}");

    let (code, said) = listener.end();
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("session is lost"), "{said}");
    assert!(said.contains("4001"), "{said}");
    assert_exits(send_with(&dev, &old_url), 1, "401");
    assert_exits(send_with(&dev, &other_url), 0, "");
    assert_exits(send_with(&dev, &url_of(&dev, "ann/1")), 0, "");
}

#[test]
fn issued_before_spares_later_tokens_and_must_be_a_time() {
    let dev = Dev::start(&[]);
    let url = url_of(&dev, "ann");
    let revoke =
        |time| run_to_completion(&mut dev.command(&["revoke", "ann", "--issued-before", time]));
    assert_exits(revoke("2020-01-31T12:00:00+01:00"), 0, "");
    assert_exits(revoke("yesterday"), 2, "RFC 3339");
    assert_exits(revoke("2999-01-01T00:00:00Z"), 2, "ahead");
    assert_exits(send_with(&dev, &url), 0, "");
}
