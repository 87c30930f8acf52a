//! `oncewire config`, and reloading the configuration.

use std::fs;

use super::*;

const OTHER_KEY: &str = "another-key-0123456789abcdef-0123456789";

/// Creates a directory with `text` in `oncewire.toml` and [`KEY`] in the file `key`.
fn directory_with(text: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("oncewire.toml"), text).unwrap();
    fs::write(directory.path().join("key"), format!("{KEY}\n")).unwrap();
    directory
}

#[test]
fn check_opens_no_port_and_no_store_and_prints_the_warnings() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = taken.local_addr().unwrap();
    for store in [
        "tls_self_signed = true",
        "store = 'nats'\nnode_name = 'a'\nnats_urls = ['nats://127.0.0.1:1']\nallow_unchecked_sync = true",
    ] {
        let directory = directory_with(&format!(
            "access_key = '{{credential:key}}'\nlisten = '{listen}'\nsession_retention_seconds = 5\n{store}"
        ));
        let mut check = oncewire_in(directory.path(), &["config", "check", "oncewire.toml"]);
        assert!(expect_usage_error(&mut check).contains("LoadCredential=key"));
        let (code, stdout, stderr) =
            run_to_completion(check.env("CREDENTIALS_DIRECTORY", directory.path()));
        assert_eq!(code, 0, "{stderr}");
        assert!(
            stdout.starts_with("warning: session_retention_seconds")
                && stdout.ends_with("is valid\n"),
            "{stdout}"
        );
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}

#[test]
fn check_refuses_what_a_start_refuses() {
    for (text, reason) in [
        ("lisen = '127.0.0.1:1'", "did you mean listen?"),
        ("secondary_access_key = 'short'", "too short"),
        ("log = 'verbose'", "verbose"),
        ("tls_cert = 'none.pem'\ntls_key = 'none.pem'", "none.pem"),
        (
            "[[hubs.chat.event_handlers]]\nurl_template = 'https://a/'",
            "SSL_CERT_FILE",
        ),
        (
            "store = 'nats'\nnode_name = 'a'\nnats_urls = ['nats://n:1']\nallow_unchecked_sync = true\nnats_credentials = 'none.creds'",
            "none.creds",
        ),
    ] {
        let directory = directory_with(text);
        let arguments = ["config", "check", "oncewire.toml", "--access-key", KEY];
        let mut check = oncewire_in(directory.path(), &arguments);
        let message = expect_usage_error(without_authorities(&mut check));
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn show_names_the_source_of_each_value_and_no_secret() {
    let directory = directory_with(
        "access_key = '{file:key}'\nlog = 'warn'\nallow_unchecked_sync = true\nhubs_max = 1\nnats_password = 'hidden'\n\
         [[hubs.Chat.event_handlers]]\nurl_template = 'https://a/{file:key}?code=hidden'\nbearer_token = 'hidden'",
    );
    let mut show = oncewire_in(
        directory.path(),
        &["config", "show", "oncewire.toml", "--log", "debug"],
    );
    show.arg("--retry-guard");
    show.env("ONCEWIRE_SECONDARY_KEY", "hidden")
        .env("ONCEWIRE_LOG", "error")
        .env("ONCEWIRE_ALLOW_UNCHECKED_SYNC", "false");
    let (code, stdout, stderr) =
        run_to_completion(show.env("ONCEWIRE_NATS_MONITOR_URL", "http://ann:hidden@n1:8222"));
    assert_eq!(code, 0, "{stderr}");
    assert!(
        !stdout.contains("hidden") && !stdout.contains(KEY),
        "{stdout}"
    );
    let lines: Vec<_> = stdout
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    for expected in [
        r#"access_key = "{file:key}" # file"#,
        r#"secondary_access_key = "***" # variable ONCEWIRE_SECONDARY_KEY"#,
        r#"log = "debug" # flag --log"#,
        "retry_guard_seconds = 10 # flag --retry-guard",
        "allow_unchecked_sync = false # variable ONCEWIRE_ALLOW_UNCHECKED_SYNC",
        "hubs_max = 1 # file",
        r#"durability = "sync" # default"#,
        "# sessions_max is not set",
        r#"hubs.chat.event_handlers[0].url_template = "https://a/{file:key}?***" # file"#,
        "hubs.chat.event_handlers[0].timeout_seconds = 100 # default",
    ] {
        assert!(
            lines.iter().any(|line| line == expected),
            "{expected} in\n{stdout}"
        );
    }
}

#[test]
fn the_sample_has_every_key_with_a_value_of_the_right_kind() {
    let (_, sample, _) = run_to_completion(&mut oncewire(&["config", "sample", "--all"]));
    let (_, shown, _) = run_to_completion(&mut oncewire(&["config", "show"]));
    assert!(shown.lines().count() > 50, "{shown}");
    for key in shown
        .lines()
        .filter_map(|line| line.trim_start_matches("# ").split(' ').next())
    {
        let key = key.rsplit('.').next().unwrap();
        assert!(
            sample.contains(&format!("\n#{key} = ")) || sample.contains(&format!("\n#[[{key}]]")),
            "{key}"
        );
    }
    let keys = sample
        .lines()
        .filter_map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')));
    let all_set = keys.collect::<Vec<_>>().join("\n");
    let (_, short_sample, _) = run_to_completion(&mut oncewire(&["config", "sample"]));
    assert!(short_sample.lines().count() <= 60, "{short_sample}");
    // Some keys conflict with each other, which `token` doesn't check.
    for (text, command) in [
        (&short_sample, ["config", "check"]),
        (&sample, ["config", "check"]),
        (&all_set, ["token", "--hub=chat"]),
    ] {
        let directory = directory_with(text);
        let mut command = oncewire_in(directory.path(), &command);
        let (code, _, stderr) =
            run_to_completion(command.args(["--config", "oncewire.toml", "--access-key", KEY]));
        assert_eq!(code, 0, "{stderr}");
    }
}

#[test]
fn schema_prints_the_json_schema_of_the_file() {
    let (code, stdout, stderr) = run_to_completion(&mut oncewire(&["config", "schema"]));
    assert_eq!(code, 0, "{stderr}");
    let schema: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(&schema, oncewire::config::Config::schema());
}

/// A running gateway whose configuration files the test changes.
struct ReloadFixture {
    running: RunningProcess,
    directory: tempfile::TempDir,
    address: SocketAddr,
}

impl ReloadFixture {
    fn start(text: &str) -> Self {
        let directory = directory_with(text);
        let mut serve = oncewire(&[
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--config",
            "oncewire.toml",
        ]);
        let running =
            RunningProcess::start(without_authorities(serve.current_dir(directory.path())));
        let address = address(&connection_string(&running.line()).0);
        Self {
            running,
            directory,
            address,
        }
    }

    fn write(&self, name: &str, text: &str) {
        let next = self.directory.path().join("next");
        fs::write(&next, text).unwrap();
        fs::rename(next, self.directory.path().join(name)).unwrap();
    }

    fn reload(&self, text: &str) {
        self.write("oncewire.toml", text);
        self.running.signal("HUP");
    }

    /// Waits for the next log line that contains all of `words`.
    fn wait_for_log(&self, words: &[&str]) {
        self.running.log_line_with(words);
        let log = self.running.child.log().text();
        assert!(!log.contains(KEY) && !log.contains(OTHER_KEY), "{log}");
    }

    /// Sends a `GET` with these header lines and returns the response head.
    fn get(&self, path: &str, headers: &str) -> String {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(test_timeout())).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: {}\r\n{headers}\r\n\r\n",
            self.address
        )
        .unwrap();
        BufReader::new(stream)
            .lines()
            .map(Result::unwrap)
            .take_while(|line| !line.is_empty())
            .collect()
    }

    /// Returns the status of an upgrade from the origin `https://a.example`, with a token signed with `key`.
    fn upgrade(&self, key: &str) -> String {
        let endpoint = format!("http://{}", self.address);
        let (_, url, _) = run_to_completion(&mut oncewire(&[
            "token",
            "--hub=chat",
            "--access-key",
            key,
            "--endpoint",
            &endpoint,
        ]));
        let headers = "Origin: https://a.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                       Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
        self.get(url[url.find("/client").unwrap()..].trim(), headers)[9..12].to_owned()
    }
}

#[test]
fn a_reload_changes_origins_and_the_log_and_names_what_needs_a_restart() {
    let gateway = ReloadFixture::start("access_key = '{file:key}'");
    let may_read = || {
        gateway
            .get("/api/health", "Origin: https://b.example")
            .contains("allow-origin")
    };
    assert_eq!((gateway.upgrade(KEY).as_str(), may_read()), ("101", false));
    gateway.reload(
        "access_key = '{file:key}'\nallowed_origins = ['https://b.example']\nlog = 'debug'\nhubs_max = 2",
    );
    gateway.wait_for_log(&["oncewire::audit", "reload", "allowed_origins, log"]);
    gateway.wait_for_log(&["WARN", "need a restart", "\"hubs_max\""]);
    gateway.wait_for_log(&["configuration reloaded", "\"allowed_origins, log\""]);
    assert_eq!((gateway.upgrade(KEY).as_str(), may_read()), ("403", true));
    gateway.wait_for_log(&["DEBUG", "origin"]);
}

#[test]
fn a_changed_secret_file_is_used_without_a_signal() {
    let gateway = ReloadFixture::start("access_key = '{file:key}'");
    for (new, old) in [(OTHER_KEY, KEY), (KEY, OTHER_KEY)] {
        gateway.write("key", new);
        gateway.wait_for_log(&["configuration reloaded", "\"access_key\""]);
        assert_eq!([gateway.upgrade(new), gateway.upgrade(old)], ["101", "401"]);
    }
}

#[test]
fn a_reload_does_not_bring_a_guessable_key_behind_a_proxy() {
    let settings =
        "access_key = '{file:key}'\ntrusted_proxies = ['127.0.0.1']\nadmin_listen = '127.0.0.1:0'";
    let gateway = ReloadFixture::start(settings);
    let admin_key = format!("admin_key = '{}'", oncewire::config::DEVELOPMENT_ADMIN_KEY);
    // The proxy stays trusted until a restart, even if the new file does not name it.
    let without_proxy = settings.replace("trusted_proxies = ['127.0.0.1']", &admin_key);
    gateway.reload(&without_proxy);
    gateway.wait_for_log(&["the old one stays", "admin_key: the key of oncewire dev"]);
    gateway.reload(&format!("{settings}\nsecondary_access_key = './key'"));
    gateway.wait_for_log(&["the old one stays", "the path of a file"]);
    assert_eq!(gateway.upgrade(KEY), "101");
}

#[test]
fn a_file_with_one_mistake_changes_nothing() {
    let gateway = ReloadFixture::start("access_key = '{file:key}'");
    let good = format!("access_key = '{OTHER_KEY}'\nallowed_origins = ['https://b.example']\n");
    let asks = "[[hubs.chat.event_handlers]]\nurl_template = 'http://127.0.0.1:1/'\nsystem_events = ['connect']";
    for (text, reason) in [
        (format!("{good}log = 'verbose'\n{asks}"), "verbose"),
        (
            format!("{good}secondary_access_key = 'short'\n{asks}"),
            "too short",
        ),
        (
            format!(
                "{good}secondary_access_key = '{}'",
                oncewire::config::DEVELOPMENT_KEY
            ),
            "oncewire dev is public",
        ),
        (
            format!("{good}[[hubs.chat.event_handlers]]\nurl_template = 'https://a/'"),
            "SSL_CERT_FILE",
        ),
        ("log = 'debug'".to_owned(), "access_key is missing"),
        (String::new(), "is empty"),
        (
            format!("{good}secondary_access_key = '{{file:late}}'"),
            "from late",
        ),
    ] {
        gateway.reload(&text);
        gateway.wait_for_log(&["WARN", "the old one stays", reason]);
        assert_eq!(gateway.upgrade(KEY), "101", "{text}");
    }
    gateway.write("late", KEY);
    gateway.wait_for_log(&["configuration reloaded"]);
    assert_eq!(gateway.upgrade(KEY), "403");
}

#[test]
fn the_variables_of_the_image_yield_to_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let run = |file: &str, arguments: &[&str]| {
        std::fs::write(directory.path().join("image.toml"), file).unwrap();
        let mut command = oncewire_in(directory.path(), arguments);
        command.envs([
            ("ONCEWIRE_CONFIG", "image.toml"),
            ("ONCEWIRE_DEFAULT_LISTEN", "0.0.0.0:1001"),
            ("ONCEWIRE_DEFAULT_TLS_LISTEN", "0.0.0.0:1002"),
            ("ONCEWIRE_DEFAULT_ADMIN_LISTEN", "0.0.0.0:1003"),
            ("ONCEWIRE_DEFAULT_DATA_DIR", "of-the-image"),
        ]);
        let output = command.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let file = "listen = '[::]:1'\ntls_listen = '[::]:2'\nadmin_listen = '[::1]:3'\ndata_dir = 'of-the-file'";
    for (file, expected, unexpected) in [
        ("", [":1001", ":1002", ":1003", "of-the-image"], "[::"),
        (
            file,
            ["[::]:1", "[::]:2", "[::1]:3", "of-the-file"],
            "0.0.0.0",
        ),
    ] {
        let shown = run(file, &["config", "show"]);
        assert!(
            expected.iter().all(|value| shown.contains(value)) && !shown.contains(unexpected),
            "{shown}"
        );
        assert!(run(file, &["health"]).contains(expected[2]));
        assert!(run(file, &["log", "inspect"]).contains(expected[3]));
        assert!(run(file, &["log", "backup", "--to", "copy"]).contains(expected[3]));
    }
}
