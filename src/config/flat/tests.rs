use std::fs;

use super::*;
use crate::config::{DEVELOPMENT_ADMIN_KEY, Overrides, SECRET_BYTES_MAX, Secret};

fn read(text: &str) -> Result<Config, String> {
    Config::from_toml(text, Overrides::default()).map_err(|error| error.to_string())
}

#[test]
fn any_secret_can_come_from_a_file_or_a_variable() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "a/b\r\n").unwrap();
    let reference = format!("{{file:{}}}", file.path().display());
    let handler = "[[hubs.chat.event_handlers]]\nurl_template";
    let config = read(&format!(
        "access_key = '{reference}'\nsecondary_access_key = '{{env:CARGO_PKG_NAME}}'\n\
         {handler} = 'http://a/'\nbearer_token = '{reference}'"
    ))
    .unwrap();
    assert_eq!(config.access_key.as_ref().unwrap().expose(), "a/b");
    assert_eq!(
        config.secondary_access_key.as_ref().unwrap().expose(),
        "oncewire"
    );
    assert_eq!(
        config.own_event_handlers("chat").unwrap()[0]
            .bearer_token
            .as_ref()
            .unwrap()
            .expose(),
        "a/b"
    );
    let config = read(&format!("{handler} = 'http://a/?code={reference}'")).unwrap();
    let url = config.own_event_handlers("chat").unwrap()[0]
        .url_template
        .for_hub("chat")
        .unwrap();
    assert_eq!(url.for_event("e"), "http://a/?code=a%2Fb");
    assert_eq!(
        config.flatten().unwrap().secret_files(),
        [file.path().to_owned()].into()
    );
}

#[test]
fn a_secret_that_cannot_be_read_is_refused_by_its_key() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let with = |contents: String| {
        fs::write(&file, contents).unwrap();
        read(&format!(
            "reconnection_secret = '{{file:{}}}'",
            file.path().display()
        ))
    };
    assert!(with("x".repeat(SECRET_BYTES_MAX)).is_ok());
    for (refusal, reason) in [
        (
            with("x".repeat(SECRET_BYTES_MAX + 1)),
            "more than 16384 bytes",
        ),
        (with("\n".to_owned()), "it is empty"),
        (
            read("reconnection_secret = '{file:/dev/zero}'"),
            "not a regular file",
        ),
        (
            read("reconnection_secret = '{file:/nowhere/key}'"),
            "/nowhere/key",
        ),
        (
            read("reconnection_secret = '{env:ONCEWIRE_NOT_SET}'"),
            "ONCEWIRE_NOT_SET is not set",
        ),
    ] {
        let message = refusal.unwrap_err();
        assert!(
            message.starts_with("reconnection_secret: ") && message.contains(reason),
            "{message}"
        );
    }
}

#[test]
fn a_misspelt_reference_is_not_used_as_the_secret() {
    for config_value in [
        "{flie:/run/key}",
        "{file:/run/key",
        "${env:KEY}",
        "\"{file:/run/key}\"",
        "{env:}",
        "file:/run/key",
        "${KEY}",
        "/etc/passwd",
    ] {
        assert!(
            Secret::resolve(config_value).problem().is_some(),
            "{config_value}"
        );
    }
    for config_value in ["{x7:Q}", "a{file:b}", "{}"] {
        assert_eq!(Secret::resolve(config_value).expose(), config_value);
    }
}

#[test]
fn a_secret_is_not_needed_when_a_flag_replaces_it_or_the_command_does_not_use_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flag = || Overrides {
        access_key: Some(Secret::new("key")),
        ..Overrides::default()
    };
    assert!(Config::from_toml("access_key = '{file:/nowhere}'", flag()).is_ok());
    fs::write(
        &file,
        "access_key = '{file:/nowhere}'\nnats_password = '{file:/nowhere}'",
    )
    .unwrap();
    assert!(Config::load_for_tokens(Some(file.path()), flag()).is_ok());
    assert!(Config::load_for_tokens(Some(file.path()), Overrides::default()).is_err());
    fs::write(
        &file,
        "access_key = '{file:/nowhere}'\nstore = 'nats'\nnats_urls = ['nats://n:1']",
    )
    .unwrap();
    assert!(Config::load_for_cluster(Some(file.path()), Overrides::default()).is_ok());
}

#[test]
fn the_credentials_in_any_url_are_masked() {
    for (text, expected) in [
        ("nats://ann:hidden@n1:4222", "nats://***@n1:4222"),
        (
            "https://hidden@a.example/x?key=hidden",
            "https://***@a.example/x?***",
        ),
        ("https://a.example", "https://a.example"),
        ("info,oncewire::edge=debug", "info,oncewire::edge=debug"),
    ] {
        assert_eq!(
            display_value(&serde_json::json!([text])),
            format!("[\"{expected}\"]")
        );
    }
}

#[test]
fn a_reload_applies_reloadable_keys_and_lists_those_that_need_a_restart() {
    let handler =
        |code| format!("[[hubs.Chat.event_handlers]]\nurl_template = 'http://a/?code={code}'\n");
    let running = read(&format!(
        "access_key = 'a'\n{}[hubs.old]\noutbox_bytes_max = 9",
        handler(1)
    ))
    .unwrap();
    let new_config = format!(
        "access_key = 'b'\nhubs_max = 2\n{}[hubs.new]\nanonymous = true",
        handler(2)
    );
    let reload = running.reload(read(&new_config).unwrap()).unwrap();
    assert_eq!(
        reload.applied_keys,
        [
            "access_key",
            "hubs.chat.event_handlers",
            "hubs.new.anonymous"
        ]
    );
    assert_eq!(
        reload.restart_keys,
        ["hubs.old.outbox_bytes_max", "hubs_max"]
    );
    let config = reload.config;
    assert_eq!(
        (
            config.hubs_max,
            config.hub("old").outbox_bytes_max,
            config.hub("new").anonymous
        ),
        (None, 9, true)
    );
    let again = config.reload(read(&new_config).unwrap()).unwrap();
    assert_eq!(
        (again.applied_keys.len(), again.restart_keys),
        (0, reload.restart_keys)
    );
    let back = config.reload(running.clone()).unwrap();
    assert_eq!((back.config, back.restart_keys.len()), (running, 0));
}

#[test]
fn a_new_nats_password_needs_a_restart_only_if_it_is_not_read_from_the_same_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let config = |password: &str| {
        let text = "store = 'nats'\nnats_urls = ['nats://n1']\nallow_unchecked_sync = true\nnats_user = 'ann'";
        read(&format!("{text}\nnats_password = '{password}'")).unwrap()
    };
    let from_file = |password| {
        std::fs::write(&file, password).unwrap();
        config(&format!("{{file:{}}}", file.path().display()))
    };
    assert!(
        from_file("first")
            .reload(from_file("second"))
            .unwrap()
            .restart_keys
            .is_empty()
    );
    assert_eq!(
        config("first")
            .reload(config("second"))
            .unwrap()
            .restart_keys,
        ["nats_password"]
    );
}

#[test]
fn a_reload_refuses_the_development_admin_key_until_the_listener_is_on_loopback() {
    let running = read("admin_listen = '0.0.0.0:1'").unwrap();
    let new_config = read(&format!(
        "admin_listen = '127.0.0.1:1'\nadmin_key = '{DEVELOPMENT_ADMIN_KEY}'"
    ))
    .unwrap();
    let message = running.reload(new_config).unwrap_err().to_string();
    assert!(
        message.starts_with("restart the gateway to change admin_listen"),
        "{message}"
    );
}

#[test]
fn an_unreadable_handler_secret_does_not_prevent_creating_tokens() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "[[hubs.chat.event_handlers]]\nurl_template = 'http://a/?code={env:NONE}'";
    fs::write(&file, text).unwrap();
    assert!(Config::load_for_tokens(Some(file.path()), Overrides::default()).is_ok());
    let message = read(text).unwrap_err();
    assert!(
        message
            .contains("event_handlers[0].url_template: the environment variable NONE is not set"),
        "{message}"
    );
}
