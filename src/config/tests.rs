use std::io::Write;

use serde_json::{Value, json};

use super::schema::tests::{all_keys, load};
use super::*;

fn read(text: &str) -> Result<Config, ConfigError> {
    Config::from_toml(text, Overrides::default())
}

fn refusal(text: &str) -> String {
    read(text).unwrap_err().to_string()
}

#[test]
fn an_empty_file_gives_the_documented_defaults() {
    let config = read("").unwrap();
    assert_eq!(config, Config::default());
    assert_eq!(
        config.http_address(),
        Some("127.0.0.1:7080".parse().unwrap())
    );
    assert_eq!(config.https_address(), None);
    assert_eq!(config.access_key, None);
    assert_eq!(
        (config.store, config.data_dir.to_str()),
        (Store::Disk, Some("data"))
    );
    assert_eq!(config.hub("any").durability, Durability::Sync);
    assert_eq!(config.session_retention_seconds, 60);
    assert_eq!(config.outbox_messages_max, 30_000);
    assert_eq!(config.outbox_bytes_max, 33_554_432);
    assert_eq!(config.websocket_ping_seconds, 20);
    assert_eq!(config.message_bytes_max, 1_048_576);
    assert!(!config.hub("any").anonymous);
    assert_eq!(config.warnings(), []);
}

/// Returns the JSON pointer to a key in a serialized `Config`. `header` is the TOML that opens the key's table.
fn pointer_to(header: &str, key: &str) -> String {
    let Some(line) = header.lines().next() else {
        return format!("/{key}");
    };
    let table = line.trim_matches(['[', ']']).replace('.', "/");
    if line.starts_with("[[") {
        return format!("/{table}/0/{key}");
    }
    format!("/{table}/{key}")
}

/// Adds to `header` the keys without which `key` is refused.
fn with_needed_keys(header: &str, key: &str) -> String {
    const NATS: &str =
        "store = 'nats'\nnats_urls = ['nats://a']\nnode_name = 'a'\nallow_unchecked_sync = true";
    if header.starts_with("[[gateway_sets]]") {
        return format!("{NATS}\n{header}\nhubs = ['*']");
    }
    let needed = match key {
        "admin_key" => "admin_listen = '127.0.0.1:1'",
        "client_address_from" => "trusted_proxies = ['10.0.0.0/8']",
        "client_ids" => "required_claims = { token_use = 'access' }",
        "local_auth" => "oidc = [{ issuer = 'https://a' }]",
        "nats_urls" => NATS,
        "tls_cert" | "tls_key" => "tls_cert = 'c'\ntls_key = 'k'",
        "tls_client_ca" | "tls_client_certificates" => {
            "tls_self_signed = true\ntls_client_ca = 'ca'\ntls_client_certificates = 'optional'"
        }
        _ => "",
    };
    format!("{header}\n{needed}")
}

/// Returns a valid value for a key that is not its default.
fn other_value(key: &str, schema: &Value) -> Value {
    for value in valid_values(key, schema) {
        if value != schema["default"] {
            return value;
        }
    }
    panic!("{key}: `valid_values` has no value but the default");
}

/// Returns valid values for a key. Only those with a format that the schema does not describe are listed by name.
fn valid_values(key: &str, schema: &Value) -> Vec<Value> {
    match key {
        "allowed_origins" => vec![json!(["https://app.example.com"])],
        "hubs" => vec![json!(["chat", "*"])],
        // A single gateway set must have the gateway's own prefix.
        "nats_prefix" => vec![json!("ow"), json!("games")],
        "nats_urls" => vec![json!(["nats://nats.example.com"])],
        "public_urls" => vec![json!(["https://chat.example.com/wps"])],
        "tls_listen" => vec![json!("127.0.0.1:9443")],
        "trusted_proxies" => vec![json!(["10.0.0.0/8"])],
        _ => values_from_schema(schema),
    }
}

fn values_from_schema(schema: &Value) -> Vec<Value> {
    if schema["x-secret"] == true {
        return vec![json!("a-secret-of-at-least-thirty-two-bytes")];
    }
    if let Some(values) = schema["examples"].as_array().or(schema["enum"].as_array()) {
        return values.clone();
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices
            .iter()
            .map(|choice| choice["const"].clone())
            .collect();
    }
    match schema["type"].as_str().unwrap() {
        "boolean" => vec![json!(true), json!(false)],
        "integer" => vec![schema["maximum"].clone(), schema["minimum"].clone()],
        "array" => {
            let items = values_from_schema(&schema["items"]);
            items.iter().map(|item| json!([item])).collect()
        }
        _ => vec![json!("other")],
    }
}

fn assert_is_loaded(header: &str, key: &str, value: &Value) {
    let pointer = pointer_to(header, key);
    let config = match load(&with_needed_keys(header, key), key, value) {
        Ok(config) => config,
        Err(error) => panic!(
            "{pointer} = {value} is refused: {error}. See `valid_values` and `with_needed_keys`"
        ),
    };
    let loaded = json!(config);
    let arrived = loaded.pointer(&pointer).unwrap_or(&Value::Null);
    // A secret and a URL template are serialized with a digest in place of what must not be shown.
    if arrived.get("digest").is_some() {
        let secret = json!(Secret::new(value.as_str().unwrap()));
        let is_same = *arrived == secret || arrived["display_text"] == *value;
        assert!(is_same, "{pointer} = {value} became {arrived}");
        return;
    }
    assert_eq!(arrived, value, "{pointer}");
}

#[test]
fn every_key_can_be_set() {
    let mut pointers = Vec::new();
    let mut tables = Vec::new();
    for (header, key, schema) in all_keys() {
        let pointer = pointer_to(header, key);
        if schema["items"]["type"] == "object" || schema["additionalProperties"]["type"] == "object"
        {
            tables.push(format!("{pointer}/"));
            continue;
        }
        assert_is_loaded(header, key, &other_value(key, schema));
        pointers.push(pointer);
    }
    for table in tables {
        let is_covered = pointers.iter().any(|pointer| pointer.starts_with(&table));
        assert!(is_covered, "add {table} to `tables` in schema.rs");
    }
}

#[test]
fn a_hub_inherits_unset_keys_from_the_general_settings() {
    let config = read(
        "session_retention_seconds = 45\noutbox_messages_max = 2000\ndurability = \"os\"\n\
         [hubs.Chat]\nanonymous = true\noutbox_messages_max = 3000\ndurability = \"memory\"",
    )
    .unwrap();
    for name in ["chat", "CHAT", "Chat"] {
        let hub = config.hub(name);
        assert!(hub.anonymous);
        assert_eq!(
            (hub.session_retention_seconds, hub.outbox_messages_max),
            (45, 3000)
        );
        assert_eq!(hub.durability, Durability::Memory);
    }
    let other = config.hub("other");
    assert!(!other.anonymous);
    assert_eq!(
        (other.session_retention_seconds, other.outbox_messages_max),
        (45, 2000)
    );
    assert_eq!(other.durability, Durability::Os);
}

#[test]
fn overrides_win_over_the_file_and_the_file_over_the_defaults() {
    let file = r#"
        listen = "127.0.0.1:1"
        tls_cert = "/file/cert.pem"
        tls_key = "/file/key.pem"
        tls_listen = "127.0.0.1:4"
        access_key = "the file's key"
        secondary_access_key = "the file's other key"
        public_urls = ["https://file.example"]
        allowed_origins = ["https://page.file.example", "https://other.file.example"]
        data_dir = "/file"
        "#;
    let overrides = Overrides {
        variables: Variables::default(),
        listen: Some("127.0.0.1:2".parse().unwrap()),
        admin_listen: Some("127.0.0.1:5".parse().unwrap()),
        admin_key: Some(Secret::new("an-admin-key-of-thirty-two-bytes")),
        tls_cert: None,
        tls_key: Some("/flag/key.pem".into()),
        tls_self_signed: false,
        tls_listen: Some("127.0.0.1:3".parse().unwrap()),
        access_key: Some(Secret::new("the flag's key")),
        secondary_access_key: None,
        public_urls: vec!["https://flag.example".parse().unwrap()],
        allowed_origins: vec!["https://page.flag.example".parse().unwrap()],
        storage: StorageArgs {
            store: Some(Store::Memory),
            data_dir: Some("/flag".into()),
            durability: Some(Durability::Os),
            defaults: DefaultArgs::default(),
        },
        demo: true,
        dev_mode: None,
        rules: RuleArgs { retry_guard: true },
        cluster: NodeArgs::default(),
        log: None,
    };
    let config = Config::from_toml(file, overrides).unwrap();
    assert_eq!(config.http_address(), Some("127.0.0.1:2".parse().unwrap()));
    assert_eq!(config.https_address(), Some("127.0.0.1:3".parse().unwrap()));
    assert_eq!(config.admin_listen, Some("127.0.0.1:5".parse().unwrap()));
    assert_eq!(
        config.tls_cert.as_ref().unwrap().to_str(),
        Some("/file/cert.pem")
    );
    assert_eq!(
        config.tls_key.as_ref().unwrap().to_str(),
        Some("/flag/key.pem")
    );
    assert_eq!(
        config.access_key.as_ref().unwrap().expose(),
        "the flag's key"
    );
    assert_eq!(
        config.secondary_access_key.as_ref().unwrap().expose(),
        "the file's other key"
    );
    assert_eq!(
        config.public_urls,
        ["https://flag.example".parse().unwrap()]
    );
    assert_eq!(
        config.allowed_origins,
        ["https://page.flag.example".parse().unwrap()]
    );
    assert_eq!(config.data_dir.to_str(), Some("/flag"));
    assert_eq!(config.durability, Some(Durability::Os));
    assert!(config.demo && !read(file).unwrap().demo);
    assert!(config.warnings().contains(&ConfigWarning::DemoEnabled));
    assert_eq!(config.rules("any").retry_guard_seconds, 10);
    let from_file = read(file).unwrap();
    assert_eq!(
        from_file.http_address(),
        Some("127.0.0.1:1".parse().unwrap())
    );
    assert_eq!(
        from_file.https_address(),
        Some("127.0.0.1:4".parse().unwrap())
    );
}

#[test]
fn an_unknown_key_is_refused_by_name_and_line() {
    let message = refusal("listen = \"127.0.0.1:1\"\noutbox_message_max = 5\n");
    assert!(
        message.contains("line 2") && message.contains("outbox_message_max"),
        "{message}"
    );
    let message = refusal("[hubs.chat]\nanonymus = true\n");
    assert!(
        message.contains("hubs.chat") && message.contains("anonymus"),
        "{message}"
    );
    assert!(
        matches!(read("[limits]\nx = 1"), Err(ConfigError::UnknownKey { key, line: 1, .. }) if key == "limits")
    );
}

#[test]
fn a_wrong_type_is_refused_by_key_and_line() {
    let message = refusal("\nsession_retention_seconds = \"60\"\n");
    assert!(
        message.contains("line 2") && message.contains("session_retention_seconds"),
        "{message}"
    );
    let message = refusal("[hubs.chat]\nwebsocket_ping_seconds = 1.5\n");
    assert!(
        message.contains("hubs.chat.websocket_ping_seconds"),
        "{message}"
    );
    for (text, key) in [
        ("outbox_messages_max = -1", "outbox_messages_max"),
        ("listen = \"8080\"", "listen"),
        ("store = \"tape\"", "store"),
        ("durability = \"fsync\"", "durability"),
        ("public_urls = \"https://a.example\"", "public_urls"),
        ("public_urls = [\"chat.example.com\"]", "public_urls"),
        (
            "allowed_origins = [\"chat.example.com\"]",
            "allowed_origins",
        ),
        ("allowed_origins = \"*\"", "allowed_origins"),
        ("trusted_proxies = [\"proxy\"]", "trusted_proxies"),
        ("client_address_from = 'forwarded'", "trusted_proxies"),
        ("drain_delay_seconds = 301", "drain_delay_seconds"),
        ("messages_per_second = 1000001", "messages_per_second"),
        ("is_key_public = true", "is_key_public"),
    ] {
        assert!(refusal(text).contains(key), "{}", refusal(text));
    }
}

#[test]
fn numbers_out_of_range_are_refused_by_key() {
    for (header, key, schema) in all_keys() {
        if schema["type"] != "integer" || schema.get("enum").is_some() {
            continue;
        }
        let (Some(minimum), Some(maximum)) =
            (schema["minimum"].as_i64(), schema["maximum"].as_i64())
        else {
            panic!("{key} needs a range");
        };
        for good in [minimum, maximum] {
            assert_is_loaded(header, key, &json!(good));
        }
        for bad in [minimum - 1, maximum + 1] {
            let Err(error) = load(&with_needed_keys(header, key), key, &json!(bad)) else {
                panic!("{} = {bad} is accepted", pointer_to(header, key));
            };
            let message = error.to_string();
            assert!(
                message.contains(key) && message.contains("out of range"),
                "{message}"
            );
        }
    }
    let message = refusal("[hubs.\"chat\"]\nwebsocket_ping_seconds = 121");
    assert!(
        message.starts_with("hubs.\"chat\".websocket_ping_seconds"),
        "{message}"
    );
}

#[test]
fn questionable_values_cause_warnings() {
    let warnings = |text: &str| read(text).unwrap().warnings();
    let key = |key: &str| key.to_owned();
    assert_eq!(
        warnings("session_retention_seconds = 29"),
        [ConfigWarning::ShortRetention {
            key: key("session_retention_seconds")
        }]
    );
    assert_eq!(warnings("session_retention_seconds = 30"), []);
    for durability in ["sync", "os"] {
        let text = format!("store = \"memory\"\n[hubs.chat]\ndurability = \"{durability}\"");
        assert_eq!(
            warnings(&text),
            [ConfigWarning::DurabilityIgnored {
                key: key("hubs.\"chat\".durability")
            }]
        );
        assert_eq!(
            read(&text).unwrap().hub("chat").durability,
            Durability::Memory
        );
    }
}

#[test]
fn a_hub_section_needs_a_valid_hub_name() {
    let message = refusal("[hubs.\"no hub\"]");
    assert!(message.starts_with("hubs.\"no hub\": "), "{message}");
}

#[test]
fn public_urls_are_plain_base_urls() {
    for good in [
        "http://a.example",
        "https://a.example:8443/x/y/",
        "http://[::1]:8080",
    ] {
        assert!(
            read(&format!("public_urls = [\"{good}\"]")).is_ok(),
            "{good}"
        );
    }
    for bad in [
        "ws://a.example",
        "ftp://a.example",
        "mailto:a@example",
        "https://user@a.example",
        "https://user:hidden@a.example",
        "https://a.example?x",
        "https://a.example#x",
    ] {
        let message = refusal(&format!(
            "public_urls = [\"https://good.example\", \"{bad}\"]"
        ));
        assert!(
            message.contains("public_urls: ") && !message.contains("hidden"),
            "{message}"
        );
    }
}

#[test]
fn a_certificate_and_its_key_must_be_set_together() {
    for (text, missing) in [
        ("tls_cert = \"c\"", "tls_key"),
        ("tls_key = \"k\"", "tls_cert"),
    ] {
        assert!(
            refusal(text).contains(&format!("{missing} is not")),
            "{}",
            refusal(text)
        );
    }
    let both = refusal("tls_cert = \"c\"\ntls_key = \"k\"\ntls_self_signed = true");
    assert!(both.contains("tls_self_signed are both set"), "{both}");
    let self_signed = read("tls_self_signed = true").unwrap();
    assert_eq!(
        (self_signed.http_address(), self_signed.https_address()),
        (None, Some(self_signed.tls_listen))
    );
}

#[test]
fn with_tls_plain_http_is_served_only_if_listen_is_set() {
    const PAIR: &str = "tls_cert = \"c\"\ntls_key = \"k\"\n";
    let config = read(PAIR).unwrap();
    assert_eq!(config.http_address(), None);
    assert_eq!(
        config.https_address(),
        Some("127.0.0.1:8443".parse().unwrap())
    );
    // A different default address, as a container image has, doesn't enable plain HTTP either.
    let in_image = |text| {
        let mut overrides = Overrides::default();
        overrides.storage.defaults.default_listen = Some("0.0.0.0:7081".parse().unwrap());
        Config::from_toml(text, overrides).unwrap().http_address()
    };
    assert_eq!(in_image(PAIR), None);
    assert_eq!(in_image(""), Some("0.0.0.0:7081".parse().unwrap()));
    let both = read(&format!("{PAIR}listen = \"127.0.0.1:8080\"")).unwrap();
    assert_eq!(both.http_address(), Some("127.0.0.1:8080".parse().unwrap()));
    assert_eq!(both.https_address(), config.https_address());
    let without = read("tls_listen = \"127.0.0.1:1\"").unwrap();
    assert_eq!(without.https_address(), None);
    assert_eq!(without.warnings(), [ConfigWarning::HttpsWithoutCertificate]);
}

#[test]
fn duplicate_hub_sections_are_refused() {
    let message = refusal("[hubs.chat]\n[hubs.Chat]\n");
    assert!(message.contains("\"chat\" is defined twice"), "{message}");
}

#[test]
fn the_endpoint_is_one_that_clients_can_reach() {
    let bare = Config::default();
    let public = Config {
        public_urls: vec!["https://chat.example.com/wps/".parse().unwrap()],
        ..Config::default()
    };
    let endpoint =
        |config: &Config, local: &str| config.endpoint(Scheme::Http, local.parse().unwrap());
    assert_eq!(endpoint(&bare, "127.0.0.1:8080"), "http://127.0.0.1:8080");
    assert_eq!(endpoint(&bare, "[::1]:80"), "http://[::1]:80");
    assert_eq!(endpoint(&bare, "0.0.0.0:8080"), "http://127.0.0.1:8080");
    assert_eq!(endpoint(&bare, "[::]:8080"), "http://[::1]:8080");
    assert_eq!(
        endpoint(&public, "0.0.0.0:8080"),
        "https://chat.example.com/wps"
    );
    assert_eq!(
        endpoint(&public, "127.0.0.1:8080"),
        "https://chat.example.com/wps"
    );
    let secured =
        |config: &Config, local: &str| config.endpoint(Scheme::Https, local.parse().unwrap());
    assert_eq!(secured(&bare, "0.0.0.0:8443"), "https://127.0.0.1:8443");
    assert_eq!(
        secured(&public, "0.0.0.0:8443"),
        "https://chat.example.com/wps"
    );
}

#[test]
fn the_public_hosts_have_no_ports_or_duplicates() {
    for (text, host) in [
        ("", "127.0.0.1"),
        ("listen = \"0.0.0.0:9000\"", "127.0.0.1"),
        ("listen = \"[::]:9000\"", "[::1]"),
        ("listen = \"192.0.2.7:80\"", "192.0.2.7"),
        (
            "tls_self_signed = true\ntls_listen = \"192.0.2.8:443\"",
            "192.0.2.8",
        ),
        (
            "public_urls = [\"https://Chat.example.com:8443/wps\", \"https://b.example\", \"http://chat.example.com\"]",
            "chat.example.com,b.example",
        ),
        (
            "public_urls = [\"http://[2001:db8::1]:80\"]",
            "[2001:db8::1]",
        ),
    ] {
        let hosts = read(text).unwrap().public_hosts();
        assert_eq!(hosts.join(","), host, "{text}");
    }
}

#[test]
fn no_output_contains_a_key() {
    const KEY: &str = "Zq9secretsecretsecretsecretsecret";
    let config = read(&format!(
        "access_key = \"{KEY}\"\nsecondary_access_key = \"{KEY}\""
    ))
    .unwrap();
    assert!(!format!("{config:?}").contains(KEY));
    let overrides = Overrides {
        access_key: Some(Secret::new(KEY)),
        ..Overrides::default()
    };
    assert!(!format!("{overrides:?}").contains(KEY));
    for text in [
        format!("access_key = {KEY}"),
        format!("access_key = \"{KEY}"),
        format!("access_key = \"{KEY}\\q\""),
        format!("access_key = [\"{KEY}\"]"),
        format!("access_key = {{ {KEY} = 1 }}"),
        format!("access_key = \"{KEY}\" x"),
        format!("access_key: \"{KEY}\""),
        format!("access_key = \"{KEY}\"\naccess_key = \"{KEY}\""),
        "access_key = 77665544332211".to_owned(),
        "access_key = 776655443322.11".to_owned(),
        "secondary_access_key = 1979-05-27T07:32:00Z".to_owned(),
    ] {
        let error = read(&text).unwrap_err();
        let shown = format!("{error} {error:?}");
        for secret in [KEY, "7766554433", "1979"] {
            assert!(!shown.contains(secret), "{shown}");
        }
    }
}

#[test]
fn a_file_is_read_and_a_missing_one_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("oncewire.toml");
    let missing = Config::load(Some(&path), Overrides::default()).unwrap_err();
    assert!(missing.to_string().contains("oncewire.toml"), "{missing}");
    std::fs::File::create(&path)
        .unwrap()
        .write_all(b"outbox_messages_max = 1234")
        .unwrap();
    assert_eq!(
        Config::load(Some(&path), Overrides::default())
            .unwrap()
            .outbox_messages_max,
        1234
    );
    assert_eq!(
        Config::load(None, Overrides::default()).unwrap(),
        Config::default()
    );
}

#[test]
fn idempotency_has_two_values() {
    let read =
        |value: &str| read(&format!("idempotency = \"{value}\"")).map(|config| config.idempotency);
    for (value, expected) in [("sends", Idempotency::Sends), ("off", Idempotency::Off)] {
        assert_eq!(read(value).unwrap(), expected);
    }
    for value in ["strict", "all", "on", "Sends", ""] {
        let message = read(value).unwrap_err().to_string();
        assert!(message.contains("idempotency: "), "{message}");
        assert!(message.ends_with("expected `sends` or `off`"), "{message}");
    }
    assert_eq!(Config::default().idempotency, Idempotency::Sends);
}

#[test]
fn type_errors_are_reported_in_plain_words() {
    for (text, expected) in [
        (
            "session_retention_seconds = \"60\"",
            "line 1: session_retention_seconds: must be a whole number without quotes",
        ),
        (
            "session_retention_seconds = 1.5",
            "must be a whole number without quotes: session_retention_seconds = 1",
        ),
        ("hubs_max = -1", "hubs_max: the number is out of range"),
        (
            "hubs_max = 99999999999999999999",
            "the number is out of range",
        ),
        ("hubs_max = nan", "hubs_max: must be a whole number"),
        (
            "data_dir = 1979-05-27",
            "data_dir: must be a string in quotes",
        ),
        ("store = 1", "store: must be a string in quotes"),
        (
            "public_urls = \"http://hidden\"",
            "public_urls: must be a list: public_urls = [\"…\"]",
        ),
        ("trusted_proxies = \"hidden\"", "trusted_proxies = [\"…\"]"),
        (
            "[hubs.\"chat\".history]\ngroups = \"hidden\"",
            "double brackets: [[hubs.chat.history]]",
        ),
        ("tls_cert = 5", "tls_cert: must be a string in quotes"),
        (
            "metrics = \"hidden\"",
            "metrics: must be true or false, without quotes",
        ),
        (
            "\n[hubs.\"chat\"]\noutbox_messages_max = \"hidden\"",
            "line 3: hubs.chat.outbox_messages_max: must be a whole",
        ),
    ] {
        let message = Config::from_toml(text, Overrides::default())
            .unwrap_err()
            .to_string();
        assert!(message.contains(expected), "{text}: {message}");
        assert!(
            !message.contains("hidden") && !message.contains("expected"),
            "{text}: {message}"
        );
    }
}
