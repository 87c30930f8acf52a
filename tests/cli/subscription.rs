//! `oncewire subscription` against a real gateway.

use std::path::PathBuf;

use oncewire::config::DEVELOPMENT_KEY;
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
                started_at.elapsed() < test_timeout(),
                "{counter} is not {expected}: {}",
                self.show(name)
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Sends a REST request to the hub `chat`, expects success, and returns the response's body.
    pub fn post(&self, path: &str, body: &str) -> String {
        let host = address(&self.endpoint);
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let path = format!("/api/hubs/chat/{path}");
        let url = format!("{}{path}", self.endpoint).parse().unwrap();
        let keys = AccessKeys::new(DEVELOPMENT_KEY, None).unwrap();
        let token = keys.sign_rest_token(&url, now_unix_seconds(), 600).unwrap();
        let mut stream = TcpStream::connect(host).unwrap();
        let head = format!(
            "POST {path}?api-version=2024-12-01&{query} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\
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

    /// Pulls the next message as the worker `w1`.
    fn pull(&self, name: &str) -> Value {
        for _ in 0..3 {
            let response = self.post(&format!("subscriptions/{name}/:pull?worker=w1"), "");
            let mut list: Value = serde_json::from_str(&response).unwrap();
            if let Some(message) = list["value"].get_mut(0) {
                return message.take();
            }
        }
        panic!("{name} delivers no message");
    }

    /// Pulls the next message, settles it with a reason, and returns its data.
    fn work(&self, name: &str, outcome: &str) -> Value {
        let mut message = self.pull(name);
        let mut settlement = json!({"delivery": message["delivery"]["id"], "outcome": outcome});
        if outcome != "complete" {
            settlement["reason"] = json!("no\u{1b}route");
        }
        self.post(
            &format!("subscriptions/{name}/:settle"),
            &settlement.to_string(),
        );
        message["data"].take()
    }

    /// Publishes a message to `mail` for each number.
    fn publish_numbers(&self, numbers: std::ops::RangeInclusive<u32>) {
        self.publish(&Vec::from_iter(
            numbers.map(|number| mail(&format!(r#""data":{number}"#))),
        ));
    }

    /// Returns one field of each message that `subscription messages mailer` lists with these flags.
    fn listed(&self, flags: &str, field: &str) -> Vec<Value> {
        let lines = self.subscription_ok(&format!("messages mailer --json {flags}"));
        let field_of = |line| serde_json::from_str::<Value>(line).unwrap()[field].take();
        lines.lines().map(field_of).collect()
    }

    /// Creates `mailer` for the group `mail`. Its message 1 is completed, 2 and 3 are dead, 4 is delayed, 5 is
    /// leased, and 6 to 8 are waiting.
    fn with_messages_in_each_state() -> Self {
        let dev = Self::start(&[]);
        dev.subscription_ok(
            "create mailer --group mail --ack-wait-seconds 600 --backoff-seconds 600",
        );
        dev.publish_numbers(1..=8);
        for outcome in ["complete", "deadLetter", "deadLetter", "abandon"] {
            dev.work("mailer", outcome);
        }
        dev.pull("mailer");
        dev
    }
}

/// Runs a command in the directory of a gateway. The arguments are separated by spaces.
fn run_in(directory: &Path, arguments: &str) -> (i32, String, String) {
    run_to_completion(&mut oncewire_in(
        directory,
        &Vec::from_iter(arguments.split(' ')),
    ))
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
    let created = dev.subscription_ok("create idle --group idle");
    assert!(
        created.starts_with("created subscription idle in hub chat\n"),
        "{created}"
    );
    let help = dev.subscription_ok("create -h");
    for flag in [
        "ack-wait-seconds",
        "deliveries-max",
        "backoff-seconds",
        "outstanding-max",
        "retention-seconds",
        "deliveries-per-second",
        "delay-seconds",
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
                  --outstanding-max 5 --retention-seconds 600 --backlog-max 9 \
                  --backlog-bytes-max 70000 --from new";
    let created: Value =
        serde_json::from_str(&dev.subscription_ok(&format!("{create} --json"))).unwrap();
    let settings = json!({"groups": ["mail", "a.**"], "ackWaitSeconds": 7, "deliveriesMax": 2, "backoffSeconds": [3, 4],
        "outstandingMax": 5, "retentionSeconds": 600, "backlogMax": 9, "backlogBytesMax": 70000});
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
            .take(2)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        Vec::from_iter(list.lines().map(columns)),
        ["NAME WAITING", "idle 0", "mailer 2"]
    );
    assert_eq!(dev.subscription_ok("list --json").lines().count(), 2);
    assert_eq!(dev.subscription_ok("list --json --hub other"), "");
    assert_eq!(
        dev.subscription_ok("delete mailer"),
        "deleted subscription mailer in hub chat; unfinished messages: 2, dead letters: 0\n"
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
        ("create mailer --group mail --ordered", 1, "ordered"),
        ("update mailer --ordered", 2, "--ordered"),
        ("update mailer --delay-seconds 604800", 2, "delaySeconds"),
        (
            "update mailer --deliveries-per-second 0",
            2,
            "deliveriesPerSecond",
        ),
        (
            "update mailer --deliveries-per-second nan",
            2,
            "--deliveries-per-second",
        ),
        ("pause nobody", 1, "not found"),
        ("show nobody", 1, "not found"),
        ("delete mailer --hub other", 1, "hub other"),
        ("update nobody --deliveries-max 2", 1, "not found"),
        ("update mailer --backlog-max few", 2, "--backlog-max"),
        ("update mailer --backlog-bytes-max 0", 2, "backlogBytesMax"),
        ("messages nobody --state dead", 1, "not found"),
        ("messages mailer --state lost", 2, "--state"),
        ("replay nobody", 1, "not found"),
        ("replay mailer --key nonsense", 2, "key"),
        ("replay mailer --key=", 2, "key"),
        ("purge mailer", 2, "--state"),
        ("purge mailer --state dead --group mail", 2, "state=waiting"),
        ("purge nobody --state dead", 1, "not found"),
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
fn the_examples_in_the_help_run_as_printed() {
    let dev = Dev::start(&[]);
    let connection_string = format!("Endpoint={};AccessKey={DEVELOPMENT_KEY};", dev.endpoint);
    std::fs::write(
        dev.directory.path().join("connection-string"),
        connection_string,
    )
    .unwrap();
    let help = dev.subscription_ok("--help");
    let (_, examples) = help.split_once("Examples:\n").unwrap();
    let commands = Vec::from_iter(examples.lines().filter(|line| !line.starts_with("   ")));
    assert_eq!(commands.len(), 5, "{examples}");
    let path = format!(
        "{}:/usr/bin:/bin",
        Path::new(BINARY).parent().unwrap().display()
    );
    for command in commands {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", command])
            .current_dir(dev.directory.path());
        shell.env_clear().env("PATH", &path);
        shell.env("ONCEWIRE_LISTEN", address(&dev.endpoint).to_string());
        let (code, _, stderr) = run_to_completion(&mut shell);
        assert_eq!(code, 0, "{command}: {stderr}");
    }
}

#[test]
fn an_update_changes_only_the_given_settings() {
    let dev = Dev::start(&[]);
    dev.subscription_ok(
        "create mailer --group mail --ack-wait-seconds 7 --backoff-seconds 3,4 --backlog-max 9",
    );
    let mut expected = dev.show("mailer");
    for (flags, name, value) in [
        ("--deliveries-max 2", "deliveriesMax", json!(2)),
        ("--backlog-bytes-max 70000", "backlogBytesMax", json!(70000)),
        (
            "--deliveries-per-second 0.5",
            "deliveriesPerSecond",
            json!(0.5),
        ),
        ("--paused", "paused", json!(true)),
        ("--delay-seconds 60", "delaySeconds", json!(60)),
        ("--paused false", "paused", json!(false)),
        ("--backlog-max none", "backlogMax", Value::Null),
        (
            "--deliveries-per-second none",
            "deliveriesPerSecond",
            Value::Null,
        ),
    ] {
        let output = dev.subscription_ok(&format!("update mailer {flags}"));
        assert!(
            output.starts_with("updated subscription mailer"),
            "{output}"
        );
        let actual = dev.show("mailer");
        expected[name] = value;
        expected["position"] = actual["position"].clone();
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(&actual[name], value, "{name} after {flags}");
        }
    }
}

#[test]
fn a_pause_outlasts_create_and_ends_with_resume() {
    let dev = Dev::start(&[]);
    let create = "create mailer --group mail --ordered --delay-seconds 600";
    dev.subscription_ok(create);
    dev.publish_numbers(1..=2);
    assert_eq!(
        dev.subscription_ok("pause mailer"),
        "paused subscription mailer in hub chat; waiting messages: 2, leased: 0\n"
    );
    let details = dev.subscription_ok(create);
    let settings = "  delay-seconds: 600\n  paused: yes\n  ordered: yes\n";
    assert!(details.contains(settings), "{details}");
    let list = dev.subscription_ok("list");
    assert!(list.contains(" paused,ordered,delay=600s "), "{list}");

    dev.subscription_ok("update mailer --delay-seconds 0");
    let resumed = dev.subscription_ok("resume mailer");
    assert!(resumed.starts_with("resumed subscription"), "{resumed}");
    assert_eq!(dev.work("mailer", "complete"), 1);
}

#[test]
fn messages_are_counted_and_listed_by_state_without_being_leased() {
    let dev = Dev::with_messages_in_each_state();
    assert_eq!(dev.listed("--state waiting", "data"), [6, 7, 8]);
    assert_eq!(dev.listed("--state leased", "worker"), ["w1"]);
    assert_eq!(dev.listed("--state delayed", "data"), [4]);
    assert_eq!(dev.listed("--state dead", "data"), [2, 3]);

    let table = dev.subscription_ok("messages mailer --state dead");
    let rows = Vec::from_iter(
        table
            .lines()
            .map(|line| Vec::from_iter(line.split_whitespace())),
    );
    assert_eq!(
        rows[0],
        [
            "KEY", "AGE", "ATTEMPTS", "WORKER", "REASON", "GROUP", "DATA"
        ]
    );
    assert_eq!(dev.listed("--state dead", "key")[0], rows[1][0]);
    assert_eq!(rows[1][2..], ["1", "-", r"no\u001broute", "mail", "2"]);

    let details = dev.subscription_ok("show mailer");
    assert!(!details.contains("oldest-waiting: none"), "{details}");
    let counts = "  leased: 1\n  delayed: 1\n  dead: 2\n  lost: 0\n  stalled: no\n  completed: 1\n";
    assert!(details.contains(counts), "{details}");
    let list = dev.subscription_ok("list");
    let row = Vec::from_iter(list.lines().nth(1).unwrap().split_whitespace());
    assert_eq!(row[3..8], ["1", "1", "2", "0", "no"]);
    assert_eq!(dev.work("mailer", "complete"), 6);
}

#[test]
fn a_listing_goes_through_the_pages_up_to_its_count() {
    let dev = Dev::start(&[]);
    dev.subscription_ok("create mailer --group mail");
    for numbers in [1..=100, 101..=200, 201..=250] {
        dev.publish_numbers(numbers);
    }
    assert_eq!(
        dev.listed("--state waiting --count 1000", "data"),
        Vec::from_iter(1..=250)
    );
    let (_, stdout, stderr) = dev.subscription("messages mailer --state waiting --count 130");
    assert_eq!(stdout.lines().count(), 1 + 130);
    assert!(stderr.contains("--count"), "{stderr}");
    assert_eq!(
        dev.subscription_ok("messages mailer --state dead"),
        "subscription mailer has no dead messages\n"
    );
}

#[test]
fn a_purge_drops_the_named_dead_letters() {
    let dev = Dev::with_messages_in_each_state();
    let keys = dev.listed("--state dead", "key");
    let purge = format!(
        "purge mailer --state dead --key {}",
        keys[1].as_str().unwrap()
    );
    assert_eq!(dev.subscription_ok(&purge), "purged dead messages: 1\n");
    assert_eq!(dev.listed("--state dead", "key"), keys[..1]);
}

#[test]
fn a_replay_puts_the_named_dead_letters_or_all_at_the_end_of_the_queue() {
    let dev = Dev::with_messages_in_each_state();
    let keys = dev.listed("--state dead", "key");
    let replay_one = format!("replay mailer --key {}", keys[1].as_str().unwrap());
    for (arguments, count) in [
        (&*replay_one, 1),
        (&replay_one, 0),
        ("replay mailer", 1),
        ("replay mailer", 0),
    ] {
        assert_eq!(
            dev.subscription_ok(arguments),
            format!("replayed dead letters: {count}\n")
        );
    }
    assert_eq!(dev.listed("--state waiting", "data"), [6, 7, 8, 3, 2]);
}

#[test]
fn a_purge_drops_only_the_messages_in_its_state_and_counts_them() {
    let dev = Dev::with_messages_in_each_state();
    for (state, count) in [
        ("lost", 0),
        ("dead", 2),
        ("waiting", 3),
        ("delayed", 1),
        ("leased", 1),
    ] {
        assert_eq!(
            dev.subscription_ok(&format!("purge mailer --state {state}")),
            format!("purged {state} messages: {count}\n")
        );
    }
    assert_eq!(dev.show("mailer")["skipped"], 7);
}

#[test]
fn a_purge_of_a_group_drops_only_its_waiting_messages() {
    let dev = Dev::start(&[]);
    dev.subscription_ok("create mailer --group mail --ack-wait-seconds 600 --ordered");
    dev.publish_numbers(1..=3);
    dev.pull("mailer");
    let purge = |group| dev.subscription(&format!("purge mailer --state waiting --group {group}"));
    assert_eq!(purge("other").1, "purged held messages: 0\n");
    assert_eq!(dev.show("mailer")["waiting"], 2);
    assert_eq!(purge("mail").0, 0);
    dev.wait_for_count("mailer", "skipped", 2);
}

#[test]
fn the_stored_log_of_a_subscription_is_inspected_verified_and_audited() {
    let dev = Dev::with_messages_in_each_state();
    let run = |arguments: &str| {
        let (code, stdout, stderr) = run_in(dev.directory.path(), arguments);
        assert_eq!(code, 0, "{stdout}{stderr}");
        stdout
    };
    run("log backup --data-dir .oncewire --to copy");
    let kinds = run("log inspect --data-dir copy");
    for kind in [
        "changes of subscriptions: 1,",
        "workers joined: ",
        "deliveries to workers: ",
    ] {
        assert!(kinds.contains(kind), "{kinds}");
    }
    run("log verify --data-dir copy");
    let audit = run("log audit --data-dir copy");
    let line = "subscription mailer: received 8, waiting 3, leased 1, delayed 1, dead 2, completed 1, replayed 0, skipped 0\n";
    assert!(
        audit.starts_with("hub chat: balanced") && audit.ends_with(line),
        "{audit}"
    );
}

/// Stores three messages in a page and a fourth in the log, and lets `harm` do something to the page's file.
fn check_that_the_loss_of_a_page_is_reported_and_can_be_given_up(harm: fn(PathBuf)) {
    const SETTINGS: &str = "hubs.chat.log_retention_seconds = 3600";
    const VERIFY: &str = "log verify --data-dir .oncewire";
    let gateway = Dev::serve(tempfile::tempdir().unwrap(), SETTINGS);
    gateway.publish_numbers(1..=3);
    // Messages that are older than their subscription are copied into a page at once.
    gateway.subscription_ok("create mailer --group mail --from first");
    gateway.wait_for_count("mailer", "waiting", 3);
    gateway.publish_numbers(4..=4);
    let directory = gateway.stop();
    assert_eq!(run_in(directory.path(), VERIFY).0, 0);

    let mut pages = std::fs::read_dir(directory.path().join(".oncewire/hubs/chat/pages")).unwrap();
    harm(pages.next().unwrap().unwrap().path());
    let (code, stdout, stderr) = run_in(directory.path(), VERIFY);
    assert_eq!(code, 1, "{stdout}{stderr}");
    assert!(
        stdout.contains("lost messages of subscription mailer: 3"),
        "{stdout}"
    );
    assert!(
        stdout.contains("purge mailer --hub chat --state lost"),
        "{stdout}"
    );

    let gateway = Dev::serve(directory, SETTINGS);
    assert_eq!(
        gateway.subscription_ok("purge mailer --state lost"),
        "purged lost messages: 3\n"
    );
    assert_eq!(gateway.work("mailer", "complete"), 4);
    assert_eq!(run_in(gateway.stop().path(), VERIFY).0, 0);
}

#[test]
fn verify_fails_for_a_deleted_page_until_its_messages_are_given_up() {
    check_that_the_loss_of_a_page_is_reported_and_can_be_given_up(|page| {
        std::fs::remove_file(page).unwrap();
    });
}

#[test]
fn verify_fails_for_a_flipped_bit_in_a_page_until_its_messages_are_given_up() {
    check_that_the_loss_of_a_page_is_reported_and_can_be_given_up(|page| {
        let mut bytes = std::fs::read(&page).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(page, bytes).unwrap();
    });
}
