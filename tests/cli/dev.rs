//! The rules, addresses, data directory and warnings of `oncewire dev`, with and without a configuration file.

use std::time::Instant;

use super::client::{Dev, assert_exits};
use super::*;

fn run(dev: &Dev, arguments: &str) -> (i32, String, String) {
    run_to_completion(&mut dev.command(&Vec::from_iter(arguments.split(' '))))
}

/// Asserts that the group `lobby` has `text` as its last message, and can be watched.
#[track_caller]
fn assert_history_and_presence(dev: &Dev, hub: &str, text: &str) {
    let (_, last, errors) = run(
        dev,
        &format!("listen lobby --hub {hub} --rewind 1 --count 1"),
    );
    assert_eq!(last.trim_end(), text, "{errors}");
    let (_, list, errors) = run(dev, &format!("listen lobby!presence --hub {hub} --count 1"));
    assert!(list.contains(r#""event":"present""#), "{errors}");
}

#[test]
fn without_a_file_every_hub_has_history_and_presence() {
    let dev = Dev::start(&[]);
    assert_exits(run(&dev, "send lobby --hub shop hello"), 0, "");
    assert_history_and_presence(&dev, "shop", "hello");
}

#[test]
fn serve_takes_over_from_dev_with_the_rules_that_it_prints() {
    let running = RunningProcess::start(&mut oncewire(&["dev", "--listen", "127.0.0.1:0"]));
    let mut rules = running.line_starting_with("  [[");
    for line in std::iter::repeat_with(|| running.line()).take_while(|line| !line.is_empty()) {
        rules = format!("{rules}\n{line}");
    }
    let dev = Dev::start(&[]);
    assert_exits(run(&dev, "send lobby hello"), 0, "");

    let serve = Dev::serve(dev.stop(), &rules);
    assert_history_and_presence(&serve, "chat", "hello");
    let apply = ["rules", "apply", "--dry-run", "--hub", "chat"];
    let (_, changes, errors) = run_to_completion(&mut oncewire_in(serve.directory.path(), &apply));
    assert!(
        changes.starts_with("nothing to change"),
        "{changes}{errors}"
    );
}

#[test]
fn with_a_file_the_hubs_have_its_rules_and_follow_its_changes() {
    let history = "hubs.chat.history = [{ groups = 'lobby' }]";
    let mut dev = Dev::with_file(tempfile::tempdir().unwrap(), history);
    assert_exits(run(&dev, "send lobby hello"), 0, "");
    assert_exits(
        run(&dev, "listen lobby --hub shop --rewind 1"),
        1,
        r#"[[hubs."NAME".history]]"#,
    );
    let watch = "listen lobby!presence --count 1";
    assert_exits(run(&dev, watch), 1, "has no presence rule");

    dev.kill();
    let with_presence = format!("{history}\nhubs.chat.presence = [{{ groups = 'lobby' }}]");
    std::fs::write(dev.directory.path().join("oncewire.toml"), with_presence).unwrap();
    let deadline = Instant::now() + test_timeout();
    while run(&dev, watch).0 != 0 {
        assert!(Instant::now() < deadline, "the file was not reloaded");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_history_and_presence(&dev, "chat", "hello");
}

#[test]
fn with_a_file_a_change_that_deletes_data_waits_for_the_operator() {
    let dev = Dev::start(&[]);
    assert_exits(run(&dev, "send lobby hello"), 0, "");

    let dev = Dev::with_file(dev.stop(), "# No history.");
    assert_history_and_presence(&dev, "chat", "hello");
    let apply = ["rules", "apply", "--hub", "chat"];
    assert_exits(
        run_to_completion(&mut oncewire_in(dev.directory.path(), &apply)),
        0,
        "",
    );
    assert_exits(run(&dev, "listen lobby --rewind 1"), 1, "keeps no history");
}

#[test]
fn without_a_file_a_change_that_deletes_data_waits_for_the_operator() {
    let history = "hubs.chat.history = [{ groups = 'lobby', seconds = 200000 }]";
    let dev = Dev::with_file(tempfile::tempdir().unwrap(), history);
    assert_exits(run(&dev, "send lobby hello"), 0, "");

    let dev = Dev::start_in(dev.stop(), &[]);
    let watch = "listen lobby!presence --count 1";
    assert_exits(run(&dev, watch), 1, "rules is waiting");
    let apply = ["rules", "apply", "--hub", "chat"];
    assert_exits(
        run_to_completion(&mut oncewire_in(dev.directory.path(), &apply)),
        0,
        "",
    );
    assert_history_and_presence(&dev, "chat", "hello");
}

#[test]
fn a_file_for_production_does_not_open_dev_to_other_machines() {
    let directory = tempfile::tempdir().unwrap();
    let port = oncewire_harness::nats::free_address().unwrap().port();
    let settings = format!(
        "listen = '0.0.0.0:{port}'\nadmin_listen = '[::]:0'\ntls_listen = '0.0.0.0:0'\ntls_self_signed = true\n\
         access_key = '{KEY}'\nadmin_key = '{{env:UNSET}}'\n\
         public_urls = ['https://chat.example.com']\nallowed_origins = ['*']\n\
         trusted_proxies = ['127.0.0.1']\nclient_address_from = 'proxy-protocol'"
    );
    std::fs::write(directory.path().join("oncewire.toml"), settings).unwrap();
    let arguments = ["dev", "--config", "oncewire.toml"];
    let running = RunningProcess::start(&mut oncewire_in(directory.path(), &arguments));
    let (endpoint, key) = connection_string(&running.line_starting_with("connection string"));
    assert!(endpoint.starts_with("https://127.0.0.1:"), "{endpoint}");
    assert_eq!(key, oncewire::config::DEVELOPMENT_KEY);

    for (headers, status) in [
        ("Host: localhost", "200"),
        ("Host: chat.example.com", "403"),
        ("Host: localhost\r\nOrigin: https://evil.example", "403"),
    ] {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        write!(stream, "GET /api/health HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).unwrap();
        assert!(line.contains(status), "{headers}: {line}");
    }

    running.signal("TERM");
    let (_, log) = running.end();
    let listeners = Vec::from_iter(log.lines().filter(|line| line.contains("listening")));
    assert_eq!(listeners.len(), 3, "{log}");
    assert!(
        listeners
            .iter()
            .all(|line| line.contains("address=127.0.0.1:")),
        "{log}"
    );
    for key in [
        "access_key",
        "admin_key",
        "public_urls",
        "allowed_origins",
        "trusted_proxies",
        "client_address_from",
    ] {
        assert!(log.contains(&format!("dev ignores {key}")), "{log}");
    }
    for key in ["listen", "tls_listen", "admin_listen"] {
        assert!(
            log.contains(&format!("dev moves {key} to loopback")),
            "{log}"
        );
    }
    assert!(!log.contains(KEY), "{log}");
}

#[test]
fn each_cause_of_a_refused_page_is_logged_once_with_its_remedy() {
    let running = RunningProcess::start(&mut oncewire(&["dev", "--listen", "127.0.0.1:0"]));
    let (endpoint, _) = connection_string(&running.line_starting_with("connection string"));
    let address = endpoint.split_once("//").unwrap().1;
    let long_origin = format!("https://{}.example", "a".repeat(300));
    let causes = [
        (
            "Host: localhost\r\nOrigin: null".to_owned(),
            "from a file; serve the page from localhost",
            r#"origin="null""#.to_owned(),
        ),
        (
            format!("Host: localhost\r\nOrigin: {long_origin}"),
            "open the page at http://localhost",
            format!(r#"origin="{}…""#, &long_origin[..200]),
        ),
        (
            "Host: laptop.example".to_owned(),
            "connect to localhost",
            r#"host="laptop.example""#.to_owned(),
        ),
        (
            "Host: localhost\r\nX-Forwarded-For: 192.0.2.1".to_owned(),
            "connect from this machine",
            r#"host="localhost""#.to_owned(),
        ),
    ];
    for (headers, _, _) in causes.iter().chain(&causes) {
        let mut stream = TcpStream::connect(address).unwrap();
        let target = "/client/hubs/chat?access_token=not-for-the-log";
        write!(
            stream,
            "GET {target} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(
            response.starts_with("HTTP/1.1 403"),
            "{headers}: {response}"
        );
        assert!(response.contains("`oncewire serve`"), "{response}");
    }

    running.signal("TERM");
    let (_, log) = running.end();
    let warnings = Vec::from_iter(
        log.lines()
            .filter(|line| line.contains("refusing a request")),
    );
    assert_eq!(warnings.len(), causes.len(), "{log}");
    for (warning, (_, remedy, header)) in warnings.iter().zip(&causes) {
        assert!(warning.contains(remedy), "{warning}");
        assert!(warning.contains(header), "{warning}");
    }
    assert!(!log.contains("not-for-the-log"), "{log}");
}

#[test]
fn a_file_that_dev_cannot_use_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("cluster.toml"), "store = 'nats'").unwrap();
    std::fs::write(directory.path().join("typo.toml"), "histroy = []").unwrap();
    for (file, expected) in [
        ("cluster.toml", "single gateway"),
        ("typo.toml", "histroy"),
        ("missing.toml", "missing.toml"),
        ("/dev/stdin", "regular file"),
    ] {
        let mut command = oncewire_in(directory.path(), &["dev", "--config", file]);
        let message = expect_usage_error(&mut command);
        assert!(message.contains(expected), "{message}");
    }
}

/// Returns the sorted names in a directory.
fn names_in(directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        names.push(entry.unwrap().file_name().into_string().unwrap());
    }
    names.sort();
    names
}

#[test]
fn dev_leaves_the_data_folder_of_a_project_alone_and_has_git_ignore_its_own() {
    let project = tempfile::tempdir().unwrap();
    let root = project.path().to_owned();
    std::fs::create_dir(root.join("data")).unwrap();
    std::fs::write(root.join("data/prices.csv"), "").unwrap();
    let dev = Dev::start_in(project, &[]);
    assert_exits(run(&dev, "send lobby hello"), 0, "");
    dev.running.signal("TERM");
    let (code, log) = dev.running.end();
    assert_eq!(code, Some(0), "{log}");
    assert!(!log.contains("unknown file"), "{log}");

    assert_eq!(names_in(&root.join("data")), ["prices.csv"]);
    let ignored = std::fs::read_to_string(root.join(".oncewire/.gitignore")).unwrap();
    assert_eq!(ignored, "*\n");
    let metadata = std::fs::metadata(root.join(".oncewire")).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o777, 0o700);

    let mut verify = oncewire_in(&root, &["log", "verify"]);
    assert_exits(run_to_completion(&mut verify), 2, "--data-dir .oncewire");
    let (_, report, errors) = run_to_completion(verify.args(["--data-dir", ".oncewire"]));
    assert!(report.contains("hub chat: "), "{report}{errors}");
}

#[test]
fn dev_creates_no_folder_of_its_own_if_it_is_given_one_or_needs_none() {
    for (flags, variable, created) in [
        ("--data-dir data", None, &["data"][..]),
        ("--config file.toml", None, &["data"]),
        ("", Some("ONCEWIRE_DATA_DIR"), &["data"]),
        ("", Some("ONCEWIRE_DEFAULT_DATA_DIR"), &["data"]),
        ("--store memory", None, &[]),
    ] {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        std::fs::write(root.join("file.toml"), "data_dir = 'data'").unwrap();
        let mut command = oncewire_in(root, &["dev", "--listen", "127.0.0.1:0"]);
        command.args(flags.split_whitespace());
        command.envs(variable.map(|name| (name, "data")));
        let running = RunningProcess::start(&mut command);
        running.line_starting_with("demo page: ");
        running.signal("TERM");
        assert_eq!(running.end().0, Some(0));
        assert_eq!(names_in(root), [created, &["file.toml"]].concat());
        assert!(!root.join("data/.gitignore").exists());
    }
}

#[test]
fn dev_and_listen_say_that_groups_have_no_wildcards() {
    const NOTICE: &str = "groups have no wildcards";
    let dev = Dev::start(&[]);
    // A hub's warnings are throttled, so each name has a hub of its own.
    for (hub, group) in [("a", "room.*"), ("b", "room/#"), ("c", "room.>")] {
        let arguments = ["listen", "#general", group, "--hub", hub];
        let listener = RunningProcess::start(&mut dev.command(&arguments));
        let notice = listener.log_line_with(&[NOTICE]);
        assert!(notice.contains(group), "{notice}");
        dev.running.log_line_with(&["WARN", NOTICE, group]);
    }

    let url = dev.client_url(&["--group", "by.token.*"]);
    let arguments = ["listen", "--connect", url.trim_end()];
    let _listener = RunningProcess::start(&mut oncewire(&arguments));
    dev.running.log_line_with(&["WARN", NOTICE, "by.token.*"]);
}
