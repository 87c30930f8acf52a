//! Settings in environment variables.

use std::fs;

use oncewire::config::Config;
use serde_json::Value;

use super::*;

/// Returns `config check` or `config show` for a file with these `settings`.
fn config(directory: &Path, subcommand: &str, settings: &str) -> Command {
    fs::write(directory.join("oncewire.toml"), settings).unwrap();
    let mut command = oncewire_in(directory, &["config", subcommand, "oncewire.toml"]);
    command.env("ONCEWIRE_ACCESS_KEY", KEY);
    command
}

/// Returns the output of a command that must succeed, with single spaces.
fn output(command: &mut Command) -> Vec<String> {
    let (code, stdout, stderr) = run_to_completion(command);
    assert_eq!(code, 0, "{stderr}");
    let squeeze = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
    stdout.lines().map(squeeze).collect()
}

#[test]
fn every_plain_top_level_setting_is_a_variable() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for (key, schema) in Config::schema()["properties"].as_object().unwrap() {
        if schema["type"] == "object" || schema["items"]["type"] == "object" {
            continue;
        }
        let name = format!("ONCEWIRE_{}", key.to_uppercase());
        let value = match schema.get("default").unwrap_or(&schema["examples"][0]) {
            Value::Array(_) if key == "trusted_proxies" => "10.0.0.0/8".to_owned(),
            Value::Array(_) => "http://a.example".to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        // Some settings are invalid on their own. The error then shows that the variable was read.
        let (_, stdout, stderr) = run_to_completion(config(root, "show", "").env(&name, value));
        let is_read = stdout.contains(&format!("# variable {name}\n"))
            || stderr.contains(&format!("(the environment sets {name})"));
        assert!(is_read, "{name}: {stderr}");
    }
}

#[test]
fn a_variable_replaces_the_value_of_the_file_and_a_flag_replaces_both() {
    let directory = tempfile::tempdir().unwrap();
    let settings =
        "metrics = true\nsessions_max = 1\ntrusted_proxies = ['192.0.2.1']\ndrain_seconds = 1";
    let mut show = config(directory.path(), "show", settings);
    show.args(["--drain-seconds", "3"]).envs([
        ("ONCEWIRE_METRICS", "False"),
        ("ONCEWIRE_SESSIONS_MAX", "20 "),
        ("ONCEWIRE_TRUSTED_PROXIES", "10.0.0.0/8, 172.16.0.0/12"),
        ("ONCEWIRE_CLIENT_ADDRESS_FROM", "x-forwarded-for"),
        ("ONCEWIRE_DRAIN_SECONDS", "2"),
        ("ONCEWIRE_NATS_USER", "123"),
        ("ONCEWIRE_DEFAULT_DATA_DIR", "of-the-image"),
        ("ONCEWIRE_DATA_DIR", "mine"),
    ]);
    let lines = output(&mut show);
    for expected in [
        "metrics = false # variable ONCEWIRE_METRICS",
        "sessions_max = 20 # variable ONCEWIRE_SESSIONS_MAX",
        r#"trusted_proxies = ["10.0.0.0/8", "172.16.0.0/12"] # variable ONCEWIRE_TRUSTED_PROXIES"#,
        r#"client_address_from = "x-forwarded-for" # variable ONCEWIRE_CLIENT_ADDRESS_FROM"#,
        "drain_seconds = 3 # flag --drain-seconds",
        r#"nats_user = "123" # variable ONCEWIRE_NATS_USER"#,
        r#"data_dir = "mine" # variable ONCEWIRE_DATA_DIR"#,
    ] {
        assert!(
            lines.iter().any(|line| line == expected),
            "{expected} in {lines:#?}"
        );
    }
}

#[test]
fn a_variable_is_in_effect_in_serve_and_dev_and_outlasts_a_reload() {
    for subcommand in ["serve", "dev"] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("oncewire.toml");
        fs::write(&file, "messages_per_second = 1").unwrap();
        let mut command = oncewire(&[subcommand, "--listen", "127.0.0.1:0", "--config"]);
        command.arg(&file).envs([
            ("ONCEWIRE_ACCESS_KEY", KEY),
            ("ONCEWIRE_MESSAGES_PER_SECOND", "5"),
            ("ONCEWIRE_MESSAGE_MEMORY_BYTES_MAX", "123456789"),
        ]);
        let running = RunningProcess::start(&mut command);
        running.line();
        assert!(
            running
                .log_line_with(&["memory budget"])
                .contains("123456789")
        );
        let new_file = directory.path().join("new.toml");
        fs::write(&new_file, "messages_per_second = 2\ncompression = true").unwrap();
        fs::rename(new_file, file).unwrap();
        let line = running.log_line_with(&["configuration reloaded"]);
        assert!(
            line.contains("compression") && !line.contains("messages_per_second"),
            "{line}"
        );
        running.signal("TERM");
        assert_eq!(running.end().0, Some(0));
    }
}

#[test]
fn dev_says_which_variables_it_ignores_and_stays_on_loopback() {
    let mut dev = oncewire(&["dev", "--listen", "127.0.0.1:0"]);
    dev.env("ONCEWIRE_TRUSTED_PROXIES", "127.0.0.1");
    dev.env("ONCEWIRE_ADMIN_LISTEN", "0.0.0.0:0");
    let running = RunningProcess::start(&mut dev);
    running.line();
    running.log_line_with(&["WARN", "dev ignores ONCEWIRE_TRUSTED_PROXIES"]);
    running.log_line_with(&["listening for health checks", "127.0.0.1:"]);
    running.signal("TERM");
    assert_eq!(running.end().0, Some(0));
    let message = expect_usage_error(oncewire(&["dev"]).env("ONCEWIRE_LISTEN", "0.0.0.0:0"));
    assert!(message.contains("loopback only"), "{message}");
}

#[test]
fn token_reads_the_variables_of_the_gateway() {
    let mut token = oncewire(&["token", "--hub", "chat", "--access-key", KEY]);
    let lines = output(token.env("ONCEWIRE_PUBLIC_URLS", "https://a.example"));
    assert!(lines[0].starts_with("wss://a.example/"), "{lines:?}");
    let message = expect_usage_error(token.env("ONCEWIRE_LOCAL_AUTH", "false"));
    assert!(message.contains("local_auth is off"), "{message}");
}

#[test]
fn a_variable_for_a_section_or_one_of_its_keys_stops_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for name in [
        "ONCEWIRE_HISTORY",
        "ONCEWIRE_HUBS",
        "ONCEWIRE_ANONYMOUS",
        "ONCEWIRE_HISTORY_SECONDS",
        "ONCEWIRE_OIDC_ISSUER",
        "ONCEWIRE_OIDC_AUDIENCE",
        "ONCEWIRE_HUBS_CUSTOMER_SERVICE_MESSAGES_PER_SECOND",
        "ONCEWIRE_OIDC_REQUIRED_CLAIMS_TID",
        "ONCEWIRE_HUBS__CHAT__MESSAGES_PER_SECOND",
        "ONCEWIRE_EVENT_HANDLERS_0_URL_TEMPLATE",
        "ONCEWIRE_EVENT_HANDLER_URL_TEMPLATE",
        "ONCEWIRE_BEARER_TOKEN",
    ] {
        let message = expect_usage_error(config(root, "check", "").env(name, "hidden"));
        let expected = format!("{name}: only the configuration file can set");
        assert!(
            message.contains(&expected) && !message.contains("hidden"),
            "{message}"
        );
    }
    for subcommand in ["serve", "dev"] {
        let message =
            expect_usage_error(oncewire(&[subcommand]).env("ONCEWIRE_ANONYMOUS", "false"));
        assert!(message.contains("ONCEWIRE_ANONYMOUS"), "{message}");
    }
    let settings = "[[event_handlers]]\nurl_template = 'http://127.0.0.1:1/'\n\
                    bearer_token = '{env:ONCEWIRE_BEARER_TOKEN}'";
    output(config(root, "check", settings).env("ONCEWIRE_BEARER_TOKEN", "hidden"));
}

#[test]
fn the_variables_of_kubernetes_and_of_our_other_programs_are_harmless() {
    let directory = tempfile::tempdir().unwrap();
    let mut check = config(directory.path(), "check", "");
    let expected = output(&mut check);
    for service in [
        "",
        "ADMIN_",
        "NATS_",
        "METRICS_",
        "TLS_",
        "HISTORY_",
        "HUBS_PRESENCE_",
    ] {
        for suffix in [
            "PORT",
            "SERVICE_HOST",
            "SERVICE_PORT_METRICS",
            "PORT_7080_TCP",
            "PORT_7080_TCP_ADDR",
        ] {
            check.env(format!("ONCEWIRE_{service}{suffix}"), "tcp://10.0.0.1:7080");
        }
    }
    let others = "ADMIN_URL BINARY BIN_DIR CHECKER_SEEDS CHROMIUM COMMIT CONNECT CONNECTION_STRING DOCS_URL FIREFOX \
                  FULL_SIZE GROUP HUB MINUTES NATS_SERVER PACKAGES_DIR PYTHON ROLE SCHEMATHESIS SEED SITE_PATH \
                  TEST_TIMEOUT_SECONDS TLS_CA UNPATCHED_PYTHON USER WEBHOOK_SECRET";
    for name in others.split(' ') {
        check.env(format!("ONCEWIRE_{name}"), "1");
    }
    assert_eq!(output(&mut check), expected);
    let lines = output(check.env("ONCEWIRE_LOCAL_AUTHS", "false"));
    assert!(
        lines.concat().contains("did you mean ONCEWIRE_LOCAL_AUTH?"),
        "{lines:?}"
    );
}

#[test]
fn the_error_for_a_bad_value_names_its_variable() {
    let directory = tempfile::tempdir().unwrap();
    for (name, value, reason) in [
        ("ONCEWIRE_STORE", "Disk", "one of memory, disk, nats"),
        ("ONCEWIRE_LOCAL_AUTH", "never", "true or false"),
        ("ONCEWIRE_SESSIONS_MAX", "10k", "whole number"),
        ("ONCEWIRE_SESSIONS_MAX", "0", "out of range"),
        ("ONCEWIRE_NATS_REPLICAS", "300", "out of range"),
        ("ONCEWIRE_LISTEN", "7080", "needs an address"),
        ("ONCEWIRE_TRUSTED_PROXIES", "[\"10.0.0.1\"]", "commas"),
        (
            "ONCEWIRE_PUBLIC_URL",
            "https://a.example,ann:hidden@b",
            "URL",
        ),
        (
            "ONCEWIRE_TLS_CLIENT_CERTIFICATES",
            "required",
            "tls_client_certificates",
        ),
        ("ONCEWIRE_LOG", "loud", "not a level"),
        ("ONCEWIRE_LOG_FORMAT", "JSON", "json"),
        ("ONCEWIRE_DEMO", "maybe", "boolean"),
    ] {
        let message = expect_usage_error(config(directory.path(), "check", "").env(name, value));
        assert!(
            message.contains(name) && message.contains(reason),
            "{message}"
        );
        assert!(!message.contains("hidden"), "{message}");
    }
}

#[test]
fn the_two_names_of_a_setting_must_agree() {
    let directory = tempfile::tempdir().unwrap();
    let mut check = config(directory.path(), "check", "");
    check.env("ONCEWIRE_ALLOWED_ORIGIN", "https://a.example");
    output(check.env("ONCEWIRE_ALLOWED_ORIGINS", "https://a.example"));
    let message = expect_usage_error(check.env("ONCEWIRE_ALLOWED_ORIGINS", "https://b.example"));
    assert!(message.contains("keep only one"), "{message}");
}

#[test]
fn a_value_with_a_windows_line_ending_is_refused_for_that() {
    let directory = tempfile::tempdir().unwrap();
    for (name, value) in [
        ("ONCEWIRE_NATS_USER", "ada\r"),
        ("ONCEWIRE_LISTEN", "127.0.0.1:7080\r"),
    ] {
        let message = expect_usage_error(config(directory.path(), "check", "").env(name, value));
        assert!(message.contains(name), "{message}");
        assert!(message.contains("line endings"), "{message}");
    }
}

#[test]
fn the_switch_for_the_retry_guard_keeps_a_longer_period() {
    let directory = tempfile::tempdir().unwrap();
    let mut show = config(directory.path(), "show", "");
    show.env("ONCEWIRE_RETRY_GUARD", "true");
    let shown = output(show.env("ONCEWIRE_RETRY_GUARD_SECONDS", "30"));
    let is_long = |line: &String| line.starts_with("retry_guard_seconds = 30");
    assert!(shown.iter().any(is_long), "{shown:?}");
}

#[test]
fn a_key_that_comes_with_more_than_itself_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let check = |saved: String| {
        fs::write(root.join("key"), saved).unwrap();
        let mut command = config(root, "check", "");
        run_to_completion(command.env("ONCEWIRE_ACCESS_KEY", "{file:key}"))
    };
    for (saved, cause) in [
        (format!("\"{KEY}\""), "includes quotes"),
        (format!("'{KEY}' # rotated in May"), "includes quotes"),
        (
            format!("# Keys\nexport ONCEWIRE_ACCESS_KEY={KEY}\n"),
            "NAME=VALUE",
        ),
        (format!("{{\n  \"key\": \"{KEY}\"\n}}"), "this is JSON"),
        (format!("\u{200b}{KEY}"), "zero-width space"),
        (format!("{KEY}\u{202c}"), "invisible"),
        (format!("{KEY} # production"), "a comment"),
        (format!("\"{KEY}\","), "includes quotes"),
        (format!("access_key: {KEY}"), "NAME=VALUE"),
        (format!("ACCESS_KEY_2={KEY}"), "NAME=VALUE"),
        (format!("{KEY} \n"), "a space at one end"),
    ] {
        client::assert_exits(check(saved), 2, cause);
    }
    for saved in [
        format!("{KEY}\r\n"),
        format!("{KEY}key=="),
        format!("monkey={KEY}"),
        format!("'{KEY} \"x=1"),
    ] {
        assert_eq!(check(saved).0, 0);
    }

    let mut command = config(root, "check", "");
    command.env("ONCEWIRE_ACCESS_KEY_FILE", "key");
    assert_eq!(run_to_completion(&mut command).0, 0);
    let refusal = run_to_completion(command.env_remove("ONCEWIRE_ACCESS_KEY"));
    client::assert_exits(refusal, 2, "ONCEWIRE_ACCESS_KEY={file:PATH}");
}

#[test]
fn a_rule_without_effect_and_an_empty_path_are_named() {
    let directory = tempfile::tempdir().unwrap();
    let check =
        |settings: &str| run_to_completion(&mut config(directory.path(), "check", settings));
    client::assert_exits(check("data_dir = ''"), 2, "data_dir: the path is empty");
    for key in ["history", "presence", "hubs.chat.history"] {
        let rules = |patterns: &[&str]| {
            let sections = patterns
                .iter()
                .map(|text| format!("[[{key}]]\ngroups = '{text}'\n"));
            check(&String::from_iter(sections))
        };
        for pattern in [
            "room.*, dm.*",
            "room.* ",
            "{room,dm}.*",
            "room.*, lobby",
            "a.*;b.*",
            "room.{id}",
            "\"a.*\"",
        ] {
            client::assert_exits(rules(&[pattern]), 2, "must be one pattern");
        }
        for hiding in [
            ["**", "room.*"],
            ["room.*", "room.7"],
            ["r*.**", "room.?.*"],
            ["a", "a"],
        ] {
            client::assert_exits(rules(&hiding), 2, "[1]: the rule for");
        }
        let useful = [
            "room.7",
            "room.?",
            "room.*",
            "room.**",
            "*",
            "tile.*,*",
            "user.auth0|*",
            "Sales, EMEA.x.y",
            "**",
        ];
        assert_eq!(rules(&useful).0, 0);
    }
}
