//! `oncewire subscription` against a real gateway.

use oncewire::auth::DEVELOPMENT_KEY;
use serde_json::{Value, json};

use super::client::Dev;
use super::*;

impl Dev {
    /// Runs `oncewire subscription` with arguments that are separated by spaces.
    fn subscription(&self, arguments: &str) -> (i32, String, String) {
        run_to_completion(
            self.command(&["subscription"])
                .args(arguments.split_whitespace()),
        )
    }

    /// Like `subscription`, but expects success and returns standard output.
    fn subscription_ok(&self, arguments: &str) -> String {
        let (code, stdout, stderr) = self.subscription(arguments);
        assert_eq!(code, 0, "{arguments}: {stderr}");
        stdout
    }

    fn show(&self, name: &str) -> Value {
        serde_json::from_str(&self.subscription_ok(&format!("show {name} --json"))).unwrap()
    }

    fn wait_for_count(&self, name: &str, counter: &str, expected: u64) {
        let started_at = std::time::Instant::now();
        while self.show(name)[counter] != expected {
            assert!(
                started_at.elapsed() < TEST_TIMEOUT,
                "{counter} is not {expected}: {}",
                self.show(name)
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Sends a REST request to the hub `chat`, expects success, and returns the response's body.
    fn post(&self, path: &str, body: &str) -> String {
        let host = address(&self.endpoint);
        let path = format!("/api/hubs/chat/{path}");
        let url = format!("{}{path}", self.endpoint).parse().unwrap();
        let keys = AccessKeys::new(DEVELOPMENT_KEY, None).unwrap();
        let token = keys.sign_rest_token(&url, now_unix_seconds(), 600).unwrap();
        let mut stream = TcpStream::connect(host).unwrap();
        let head = format!(
            "POST {path}?api-version=2024-12-01 HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all((head + body).as_bytes()).unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 20"), "{response}");
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    fn publish(&self, messages: &[String]) {
        self.post(
            ":transaction",
            &format!(r#"{{"messages":[{}]}}"#, messages.join(",")),
        );
    }

    /// Pulls the next message and settles it. Returns the pull's response.
    fn work(&self, name: &str, outcome: &str) -> String {
        let (response, message) =
            std::iter::repeat_with(|| self.post(&format!("subscriptions/{name}/:pull"), ""))
                .take(3)
                .find_map(|text| {
                    Some((
                        text.clone(),
                        serde_json::from_str::<Value>(&text).ok()?["value"]
                            .get(0)?
                            .clone(),
                    ))
                })
                .unwrap();
        let settlement = json!({"delivery": message["delivery"]["id"], "outcome": outcome});
        self.post(
            &format!("subscriptions/{name}/:settle"),
            &settlement.to_string(),
        );
        response
    }

    /// Creates `mailer` for the group `mail`, and `dead` for its dead letters.
    fn with_dead_letters(flags: &str) -> Self {
        let dev = Self::start(&[]);
        dev.subscription_ok("create dead --group dead --backoff-seconds 0 --ack-wait-seconds 600");
        dev.subscription_ok(&format!(
            "create mailer --group mail --dead-letter-group dead --ack-wait-seconds 600 {flags}"
        ));
        dev
    }
}

fn mail(content: &str) -> String {
    format!(r#"{{"group":"mail",{content}}}"#)
}

#[test]
fn a_subscription_is_created_changed_listed_and_deleted() {
    let mut dev = Dev::start(&[]);
    assert_eq!(
        dev.subscription_ok("list"),
        "hub chat has no subscriptions\n"
    );
    let created = dev.subscription_ok("create dead --group dead");
    assert!(
        created.starts_with("created subscription dead in hub chat\n"),
        "{created}"
    );
    let help = dev.subscription_ok("create -h");
    for flag in [
        "ack-wait-seconds",
        "deliveries-max",
        "backoff-seconds",
        "outstanding-max",
        "retention-seconds",
    ] {
        let value = created
            .lines()
            .find_map(|line| line.strip_prefix(&format!("  {flag}: ")))
            .unwrap();
        let documented = help
            .split_once(&format!("--{flag} <"))
            .unwrap()
            .1
            .split(['[', ']'])
            .nth(1)
            .unwrap();
        assert_eq!(
            documented.split_whitespace().last().unwrap(),
            value.replace(' ', ""),
            "{flag}"
        );
    }

    let create = "create mailer --group mail --group a.** --ack-wait-seconds 7 --deliveries-max 2 --backoff-seconds 3,4 \
                  --outstanding-max 5 --dead-letter-group dead --retention-seconds 600 --backlog-max 9 \
                  --on-backlog-full skip --from new";
    let created: Value =
        serde_json::from_str(&dev.subscription_ok(&format!("{create} --json"))).unwrap();
    let settings = json!({"groups": ["mail", "a.**"], "ackWaitSeconds": 7, "deliveriesMax": 2, "backoffSeconds": [3, 4],
        "outstandingMax": 5, "deadLetterGroup": "dead", "retentionSeconds": 600, "backlogMax": 9, "onBacklogFull": "skip"});
    for (name, value) in settings.as_object().unwrap() {
        assert_eq!(&created[name], value, "{name}");
    }
    dev.publish(&[mail(r#""data":1"#), mail(r#""data":2"#)]);
    dev.kill();
    assert!(
        dev.subscription_ok(create)
            .starts_with("updated subscription mailer")
    );
    assert!(
        dev.subscription_ok("show mailer")
            .contains("\n  waiting: 2\n")
    );
    let list = dev.subscription_ok("list");
    let columns = |line: &str| {
        line.split_whitespace()
            .take(3)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        Vec::from_iter(list.lines().map(columns)),
        ["NAME WAITING OUTSTANDING", "dead 0 0", "mailer 2 0"]
    );
    assert_eq!(dev.subscription_ok("list --json").lines().count(), 2);
    assert_eq!(dev.subscription_ok("list --json --hub other"), "");
    assert_eq!(
        dev.subscription_ok("delete mailer"),
        "deleted subscription mailer in hub chat; unfinished messages: 2\n"
    );
    assert_eq!(dev.subscription_ok("list --json").lines().count(), 1);
}

#[test]
fn errors_say_what_is_wrong() {
    let dev = Dev::start(&[]);
    dev.subscription_ok("create mailer --group mail");
    let wrong_key = format!("list --connect Endpoint={};AccessKey={KEY};", dev.endpoint);
    for (arguments, expected_code, expected) in [
        ("create x", 2, "--group"),
        ("create a/b --group g", 2, "NAME"),
        ("create x --group g --deliveries-max 0", 2, "deliveriesMax"),
        ("create x --group g --from yesterday", 2, "from"),
        ("create mailer --group other", 1, "groups"),
        ("show nobody", 1, "not found"),
        ("delete mailer --hub other", 1, "hub other"),
        ("replay nobody", 1, "not found"),
        (
            "list --connect ws://127.0.0.1:1/client",
            2,
            "connection string",
        ),
        ("list --connect http://127.0.0.1:1", 1, "oncewire dev"),
        (&wrong_key, 2, "access key"),
    ] {
        let (code, stdout, stderr) = dev.subscription(arguments);
        assert_eq!(
            (code, stdout.as_str()),
            (expected_code, ""),
            "{arguments}: {stderr}"
        );
        assert!(
            stderr.contains(expected) && !stderr.contains(KEY),
            "{arguments}: {stderr}"
        );
    }
}

#[test]
fn each_dead_letter_is_replayed_once_and_unchanged() {
    let dev = Dev::with_dead_letters("--outstanding-max 1");
    let contents = [
        r#""dataType":"json","data":{"id":123456789012345678901234567890}"#,
        r#""dataType":"json","data":null"#,
        r#""dataType":"binary","data":"AAEC/w==""#,
        r#""dataType":"text","data":"é\n""#,
    ];
    dev.publish(&contents.map(|content| mail(&format!(r#"{content},"metadata":{{"trace":"7"}}"#))));
    for _ in contents {
        dev.work("mailer", "deadLetter");
    }
    dev.wait_for_count("dead", "waiting", 4);
    for (arguments, count) in [
        ("replay dead --count 1", 1),
        ("replay dead", 3),
        ("replay dead", 0),
    ] {
        assert_eq!(
            dev.subscription_ok(arguments),
            format!("replayed dead letters: {count}\n")
        );
    }
    assert_eq!(
        (
            &dev.show("dead")["completed"],
            &dev.show("mailer")["waiting"]
        ),
        (&json!(4), &json!(4))
    );
    for content in contents {
        let response = dev.work("mailer", "deadLetter");
        assert!(
            response.contains(content) && response.contains(r#""metadata":{"trace":"7"}"#),
            "{response}"
        );
    }

    dev.wait_for_count("dead", "waiting", 4);
    dev.subscription_ok("create retry --group retry");
    dev.subscription_ok("replay dead --to retry");
    assert_eq!(
        (
            &dev.show("retry")["waiting"],
            &dev.show("mailer")["waiting"]
        ),
        (&json!(4), &json!(0))
    );
}

#[test]
fn a_replay_decodes_the_name_of_the_source_group() {
    let dev = Dev::with_dead_letters("--outstanding-max 1");
    dev.subscription_ok("create cafe --group caf* --dead-letter-group dead --ack-wait-seconds 600");
    dev.publish(&[r#"{"group":"café%41","dataType":"text","data":"a"}"#.to_owned()]);
    dev.work("cafe", "deadLetter");
    dev.wait_for_count("dead", "waiting", 1);
    dev.subscription_ok("replay dead");
    let response = dev.work("cafe", "complete");
    assert!(response.contains(r#""group":"café%41""#), "{response}");
}

#[test]
fn a_replay_waits_for_a_full_backlog_and_leaves_other_messages_alone() {
    let dev = Dev::with_dead_letters("--backlog-max 1 --backoff-seconds 0");
    dev.publish(&[mail(r#""data":"first""#)]);
    dev.work("mailer", "deadLetter");
    dev.wait_for_count("dead", "waiting", 1);
    dev.publish(&[mail(r#""data":"second""#)]);
    let (code, stdout, stderr) = dev.subscription("replay mailer");
    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(stderr.contains("--dead-letter-group"), "{stderr}");
    dev.subscription_ok("create mixed --group dead --group mail");
    assert_eq!(dev.subscription("replay mixed").0, 1);
    dev.subscription_ok("delete mixed");
    // It has never been leased.
    dev.wait_for_count("mailer", "waiting", 1);

    let replay = RunningProcess::start(&mut dev.command(&["subscription", "replay", "dead"]));
    dev.wait_for_count("dead", "outstanding", 1);
    assert!(dev.work("mailer", "complete").contains("second"));
    assert_eq!(replay.line(), "replayed dead letters: 1");
    assert!(dev.work("mailer", "complete").contains("first"));
}

#[test]
fn a_replay_that_is_killed_at_the_last_attempt_keeps_the_dead_letter() {
    let dev = Dev::with_dead_letters("--backlog-max 1 --backoff-seconds 0");
    dev.subscription_ok(
        "create last --group dead --deliveries-max 1 --backoff-seconds 0 --ack-wait-seconds 3",
    );
    dev.publish(&[mail(r#""data":"first""#)]);
    dev.work("mailer", "deadLetter");
    dev.wait_for_count("last", "waiting", 1);
    // The full backlog makes the replay wait while it holds the dead letter.
    dev.publish(&[mail(r#""data":"second""#)]);
    let replay = RunningProcess::start(&mut dev.command(&["subscription", "replay", "last"]));
    dev.wait_for_count("last", "outstanding", 1);
    drop(replay);
    assert!(dev.work("mailer", "complete").contains("second"));
    assert_eq!(
        dev.subscription_ok("replay last").trim(),
        "replayed dead letters: 1"
    );
    assert!(dev.work("mailer", "complete").contains("first"));
    assert_eq!(dev.show("last")["deliveriesMax"], 2);
}

#[test]
fn a_replay_that_cannot_add_an_attempt_does_not_use_the_last_one() {
    let dev = Dev::with_dead_letters("");
    let create =
        "create last --group dead --deliveries-max 100 --backoff-seconds 0 --ack-wait-seconds 600";
    dev.subscription_ok(create);
    let fail = |attempts| {
        dev.work("mailer", "deadLetter");
        (0..attempts).for_each(|_| drop(dev.work("last", "abandon")));
    };
    dev.publish(&[mail(r#""data":"first""#)]);
    fail(0);
    assert_eq!(
        dev.subscription_ok("replay last").trim(),
        "replayed dead letters: 1"
    );

    fail(99);
    let (code, _, stderr) = dev.subscription("replay last");
    assert!(
        code == 1 && stderr.contains("--dead-letter-group of its own"),
        "{stderr}"
    );
    dev.subscription_ok("create spare --group spare");
    dev.subscription_ok(&format!("{create} --dead-letter-group spare"));
    assert_eq!(
        dev.subscription_ok("replay last").trim(),
        "replayed dead letters: 1"
    );
    assert!(dev.work("mailer", "complete").contains("first"));
}

#[test]
fn a_replay_drops_no_message_that_is_not_a_dead_letter() {
    let dev = Dev::with_dead_letters("");
    for (name, pattern, group) in [("wide", "dead*", "deadline"), ("exact", "dead", "dead")] {
        dev.subscription_ok(&format!(
            "create {name} --group {pattern} --deliveries-max 1 --backoff-seconds 0 --ack-wait-seconds 600"
        ));
        dev.publish(&[format!(r#"{{"group":"{group}","data":"live"}}"#)]);
        assert_eq!(dev.subscription(&format!("replay {name}")).0, 1);
        assert!(dev.work(name, "complete").contains("live"));
    }
    assert_eq!(dev.show("wide")["redelivered"], 0);
}

#[test]
fn the_stored_log_of_a_subscription_is_inspected_verified_and_audited() {
    let dev = Dev::with_dead_letters("");
    dev.publish(&[1, 2, 3].map(|number| mail(&format!(r#""data":{number}"#))));
    dev.work("mailer", "complete");
    dev.work("mailer", "deadLetter");
    dev.wait_for_count("dead", "waiting", 1);
    let run = |arguments: &str| {
        let arguments: Vec<_> = arguments.split(' ').collect();
        let (code, stdout, stderr) =
            run_to_completion(&mut oncewire_in(dev.directory.path(), &arguments));
        assert_eq!(code, 0, "{stderr}");
        stdout
    };
    run("log backup --data-dir data --to copy");
    let kinds = run("log inspect --data-dir copy");
    for kind in [
        "changes of subscriptions: 2,",
        "workers joined: ",
        "deliveries to workers: ",
    ] {
        assert!(kinds.contains(kind), "{kinds}");
    }
    run("log verify --data-dir copy");
    let audit = run("audit --data-dir copy");
    let line = "subscription mailer: received 3, waiting 1, outstanding 0, completed 1, deadLettered 1, skipped 0\n";
    assert!(
        audit.starts_with("hub chat: balanced") && audit.ends_with(line),
        "{audit}"
    );
}
