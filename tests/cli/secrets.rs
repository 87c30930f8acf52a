//! Secrets never appear in output, whatever the setting, its value or its source.

use std::fs;

use oncewire::config::{Config, Overrides};

use super::*;

/// A substring of every test secret, in upper or lower case. It has no dot, because host names may be shown.
const CANARY: &str = "hunter2";

/// Values with credentials, well-formed and malformed.
const VALUES: [&str; 14] = [
    "http://ann:hunter2@127.0.0.1:99999",
    "https://example.com/a?token=hunter2",
    "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----",
    "nats://hunter2@127.0.0.1:1",
    "nats://127.0.0.1:1?hunter2",
    "https://ann:hunter2@example.com",
    "https://ann:1/hunter2@example.com",
    "https://ann:a#b hunter2\\\"'`@[::1",
    "ann:hunter2@example.com:1",
    "example.com/?token=hunter2",
    "https://example.com/#hunter2",
    "Endpoint=https://example.com;AccessKey=hunter2;Version=1.0;",
    "{env:https://ann:hunter2@example.com}",
    "{file:https://example.com/?token=hunter2}",
];

fn assert_hidden(output: &str, input: &str) {
    assert!(
        !output.to_ascii_lowercase().contains(CANARY),
        "{input}\nshows\n{output}"
    );
}

/// Returns every key of the sample file, with the lines that must precede it.
fn every_setting() -> Vec<(String, String)> {
    let (_, sample, _) = run_to_completion(&mut oncewire(&["config", "sample", "--all"]));
    let lines = sample.lines().filter_map(|line| line.strip_prefix('#'));
    let mut section = "";
    let mut settings = Vec::new();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with(' ')) {
        let Some((key, _)) = line.split_once(" = ") else {
            section = line;
            continue;
        };
        let needed: &[&str] = match section {
            "[[oidc]]" => &["issuer = 'https://example.com'"],
            _ if section.contains("event_handlers") => &["url_template = 'https://example.com'"],
            _ if key.starts_with("nats_") => &[
                "store = 'nats'",
                "node_name = 'a'",
                "nats_urls = ['nats://n:1']",
                "allow_unchecked_sync = true",
            ],
            _ => &[],
        };
        let needed: Vec<_> = needed
            .iter()
            .copied()
            .filter(|line| !line.starts_with(&format!("{key} ")))
            .collect();
        settings.push((
            format!("{section}\n{}\n", needed.join("\n")),
            key.to_owned(),
        ));
    }
    assert!(settings.len() > 100, "{}", settings.len());
    settings
}

/// Returns everything that the gateway could log or show of a configuration, or the error if it is invalid.
fn visible(text: &str) -> Result<String, String> {
    let config =
        Config::from_toml(text, Overrides::default()).map_err(|error| error.to_string())?;
    let settings = config.flatten().unwrap();
    Ok(format!(
        "{config:?} {:?} {:?}",
        config.warnings(),
        settings.display_entries().collect::<Vec<_>>()
    ))
}

#[test]
fn no_key_of_the_file_shows_credentials() {
    for (before, key) in every_setting() {
        for value in VALUES {
            let quoted = serde_json::to_string(value).unwrap();
            for line in [
                format!("{key} = {quoted}"),
                format!("{key} = [{quoted}]"),
                format!("{key} = {{ a = {quoted} }}"),
                format!("{key} = {{ {quoted} = 1 }}"),
                format!("{key} = {value}"),
                format!("{key} = {}", &quoted[..quoted.len() - 1]),
            ] {
                let text = format!("{before}{line}");
                assert_hidden(&visible(&text).unwrap_or_else(|error| error), &text);
            }
        }
    }
    for value in VALUES {
        let quoted = serde_json::to_string(value).unwrap();
        for text in [
            format!("{quoted} = 1"),
            format!("[hubs.{quoted}]"),
            format!("[hubs.{quoted}]\nanonymous = 1"),
        ] {
            assert_hidden(&visible(&text).unwrap_or_else(|error| error), &text);
        }
    }
}

#[test]
fn no_error_of_the_file_repeats_a_bare_password() {
    for (before, key) in every_setting() {
        for value in [
            "'hunter2'",
            "['hunter2']",
            "hunter2",
            "'hunter2",
            "'ann:hunter2'",
        ] {
            let text = format!("{before}{key} = {value}");
            assert_hidden(&visible(&text).err().unwrap_or_default(), &text);
        }
    }
}

#[test]
fn no_flag_and_no_variable_shows_credentials() {
    let output = |command: &mut Command| {
        let (_, stdout, stderr) = run_to_completion(command);
        stdout + &stderr
    };
    let help = output(&mut oncewire(&["serve", "--help"]));
    let words = || help.split([' ', '\n', '=', ']', ',']);
    let flags: std::collections::BTreeSet<_> =
        words().filter(|word| word.starts_with("--")).collect();
    let keys = Config::schema()["properties"].as_object().unwrap().keys();
    let variables: Vec<_> = words()
        .filter(|word| word.starts_with("ONCEWIRE_"))
        .map(|word| word.trim_end_matches('.').to_owned())
        .chain(keys.map(|key| format!("ONCEWIRE_{}", key.to_uppercase())))
        .collect();
    assert!(flags.len() > 30 && variables.len() > 30, "{help}");
    let show = || oncewire(&["config", "show"]);
    for value in &VALUES[..3] {
        for flag in &flags {
            assert_hidden(&output(show().arg(format!("{flag}={value}"))), flag);
        }
        for variable in &variables {
            assert_hidden(&output(show().env(variable, value)), variable);
        }
        let all = variables.iter().map(|variable| (variable, value));
        assert_hidden(
            &output(oncewire(&["serve", "--help"]).envs(all)),
            "the help",
        );
    }
    for value in VALUES.into_iter().chain([CANARY]) {
        assert_hidden(
            &output(&mut oncewire(&["serve", "--nats-user", "ann", value])),
            "a stray argument",
        );
        assert_hidden(
            &output(&mut oncewire(&["serve", "--listen", value])),
            "--listen",
        );
    }
}

#[test]
fn a_value_that_cannot_be_a_secret_is_shown() {
    for (flag, value) in [
        ("--listen", "8080"),
        ("--listen", "80800"),
        ("--listen", ":8080"),
        ("--listen", "*:8080"),
        ("--listen", "localhost:"),
        ("--listen", "::"),
        ("--listen", "[::]"),
        ("--listen", "[::1]:80800"),
        ("--admin-listen", "http://0.0.0.0:8080/"),
        ("--public-url", "wss://chat.example.com"),
        ("--drain-seconds", "30s"),
        ("--drain-seconds", "1.5"),
        ("--nats-replicas", "-1"),
        ("--store", "disc"),
    ] {
        let message = expect_usage_error(&mut oncewire(&["serve", &format!("{flag}={value}")]));
        assert!(message.contains(&format!("'{value}'")), "{message}");
    }
}

#[test]
fn a_value_that_only_resembles_a_number_or_an_address_is_masked() {
    for value in [
        "73914628",
        "7hunter2",
        ":hunter2",
        "7391:73914628",
        "localhost:hunter2",
        "hunter2://localhost",
        "https://example.com/hunter2",
        "disk-hunter2",
    ] {
        for flag in ["--listen", "--store"] {
            let message = expect_usage_error(&mut oncewire(&["serve", flag, value]));
            assert!(!message.contains(value), "{message}");
        }
    }
}

#[test]
fn the_error_for_a_port_alone_says_what_to_write() {
    const ADVICE: &str = "write 127.0.0.1:8080, or 0.0.0.0:8080";
    for value in ["8080", ":8080", "*:8080"] {
        let message = expect_usage_error(oncewire(&["serve"]).env("ONCEWIRE_LISTEN", value));
        assert!(message.contains(ADVICE), "{message}");
        let message = visible(&format!("listen = '{value}'")).unwrap_err();
        assert!(message.contains(ADVICE), "{message}");
    }
}

#[test]
fn a_reload_with_a_malformed_url_does_not_log_its_password() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("oncewire.toml");
    fs::write(
        &file,
        "secondary_access_key = 'hunter2-0123456789abcdef-0123456789abcdef'",
    )
    .unwrap();
    let arguments = [
        "serve",
        "--listen=127.0.0.1:0",
        "--log=trace",
        "--access-key",
        KEY,
        "--config",
    ];
    let gateway = RunningProcess::start(oncewire(&arguments).arg(&file));
    gateway.line();
    fs::write(
        file.with_extension("new"),
        format!("public_urls = ['{}']", VALUES[0]),
    )
    .unwrap();
    fs::rename(file.with_extension("new"), &file).unwrap();
    gateway.signal("HUP");
    gateway.log_line_with(&["the old one stays", "public_urls"]);
    assert_hidden(&gateway.child.log().text(), "a reload");
}
