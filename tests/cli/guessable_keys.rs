//! Keys that a stranger can guess: those of `oncewire dev`, placeholders, and the paths of files.

use std::fs;

use oncewire::config::{DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_KEY, Secret};

use super::*;

/// The variables of the secrets that let a caller in, and their configuration keys.
const SECRETS: [(&str, &str); 4] = [
    ("ONCEWIRE_ACCESS_KEY", "access_key"),
    ("ONCEWIRE_SECONDARY_KEY", "secondary_access_key"),
    ("ONCEWIRE_ADMIN_KEY", "admin_key"),
    ("ONCEWIRE_RECONNECTION_SECRET", "reconnection_secret"),
];

/// Long enough for a key.
const FILE_NAME: &str = "a-file-whose-name-is-as-long-as-a-key";

/// Writes `settings` and an admin listener to `oncewire.toml`, and returns `config check` for that file.
fn check(directory: &Path, settings: &str) -> Command {
    let text = format!("admin_listen = '127.0.0.1:0'\n{settings}");
    fs::write(directory.join("oncewire.toml"), text).unwrap();
    let mut command = oncewire_in(directory, &["config", "check", "oncewire.toml"]);
    command.env("ONCEWIRE_ACCESS_KEY", KEY);
    command
}

#[test]
fn no_secret_may_be_a_development_key_with_a_proxy_or_a_public_url() {
    let directory = tempfile::tempdir().unwrap();
    for (settings, reason) in [
        ("public_urls = ['https://chat.example.com']", "public_urls"),
        ("trusted_proxies = ['127.0.0.1']", "trusted_proxies"),
    ] {
        for (variable, key) in SECRETS {
            for secret in [DEVELOPMENT_KEY, DEVELOPMENT_ADMIN_KEY] {
                let mut command = check(directory.path(), settings);
                let message = expect_usage_error(command.env(variable, secret));
                let expected = format!("{key}: the key of oncewire dev is public, and {reason}");
                assert!(message.contains(&expected), "{message}");
            }
        }
    }
    let mut serve = oncewire(&["serve", "--listen", "127.0.0.1:0"]);
    serve.env("ONCEWIRE_ACCESS_KEY", DEVELOPMENT_KEY);
    serve.env("ONCEWIRE_PUBLIC_URL", "https://chat.example.com");
    assert!(expect_usage_error(&mut serve).contains("oncewire dev is public"));
}

#[test]
fn no_secret_may_be_a_development_key_if_its_listener_is_not_on_loopback() {
    let directory = tempfile::tempdir().unwrap();
    for (variable, key) in SECRETS {
        let listener = match key {
            "admin_key" => "ONCEWIRE_ADMIN_LISTEN",
            _ => "ONCEWIRE_LISTEN",
        };
        for secret in [DEVELOPMENT_KEY, DEVELOPMENT_ADMIN_KEY] {
            let mut command = check(directory.path(), "");
            let (code, _, stderr) = run_to_completion(command.env(variable, secret));
            assert_eq!(code, 0, "{stderr}");
            let message = expect_usage_error(command.env(listener, "0.0.0.0:0"));
            assert!(message.contains("not on loopback"), "{message}");
        }
    }
}

#[test]
fn the_development_key_does_not_serve_strangers_behind_a_proxy_that_is_not_configured() {
    let arguments = [
        "serve",
        "--access-key",
        DEVELOPMENT_KEY,
        "--listen",
        "127.0.0.1:0",
    ];
    let running = RunningProcess::start(&mut oncewire(&arguments));
    let line = running.line();
    let (_, endpoint) = line.split_once("http://").unwrap();
    let address = endpoint.split(';').next().unwrap();
    for (header, status) in [
        ("X-Forwarded-For: ::ffff:127.0.0.1, ::1", "200"),
        ("X-Forwarded-For: 127.0.0.1, 192.0.2.1", "403"),
        ("X-Forwarded-For: 192.0.2.1, 127.0.0.1", "403"),
        ("Forwarded: for=192.0.2.1", "403"),
    ] {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(
            stream,
            "GET /livez HTTP/1.1\r\nHost: localhost\r\n{header}\r\n\r\n"
        )
        .unwrap();
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).unwrap();
        assert!(line.contains(status), "{header}: {line}");
    }
}

#[test]
fn the_path_of_a_file_is_not_a_secret_and_is_not_shown() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::write(root.join(FILE_NAME), KEY).unwrap();
    fs::create_dir(root.join(format!("{FILE_NAME}.d"))).unwrap();
    std::os::unix::fs::symlink("none", root.join(format!("{FILE_NAME}.link"))).unwrap();
    let absolute = root.join(FILE_NAME).display().to_string();
    let assert_refused = |command: &mut Command, key: &str| {
        let message = expect_usage_error(command.env("HOME", root).env("HOLDS_PATH", &absolute));
        assert!(
            message.contains(key) && message.contains("{file:PATH}"),
            "{message}"
        );
        assert!(!message.contains(FILE_NAME), "{message}");
    };
    for path in [
        FILE_NAME.to_owned(),
        format!("./{FILE_NAME}"),
        format!("~/{FILE_NAME}"),
        format!("{absolute}.d"),
        format!("{absolute}.link"),
        "{env:HOLDS_PATH}".to_owned(),
        absolute.clone(),
    ] {
        for (variable, key) in SECRETS {
            assert_refused(check(root, "").env(variable, &path), key);
        }
        let handler = "[[hubs.chat.event_handlers]]\nurl_template = 'http://127.0.0.1:1/'\n";
        for (section, key) in [
            ("", "secondary_access_key"),
            ("", "nats_password"),
            (handler, "bearer_token"),
        ] {
            assert_refused(&mut check(root, &format!("{section}{key} = '{path}'")), key);
        }
    }
    let mut command = check(root, &format!("secondary_access_key = '{FILE_NAME}.d'"));
    let (code, _, stderr) = run_to_completion(&mut command);
    assert_eq!(code, 0, "{stderr}");
}

#[test]
fn a_placeholder_or_the_path_of_an_unmounted_secret_is_not_a_secret() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let handler = "[[event_handlers]]\nurl_template = 'http://127.0.0.1:1/'\n";
    for text in [
        "$(cat /run/secrets/oncewire_access_key)",
        "\"$(cat /run/secrets/oncewire_access_key)\"",
        "`cat /run/secrets/oncewire_access_key`",
        "{{ vault_oncewire_access_key_production }}",
        "${{ secrets.ONCEWIRE_PRODUCTION_ACCESS_KEY }}",
        "production-${ONCEWIRE_PRODUCTION_ACCESS_KEY}",
        "$ONCEWIRE_PRODUCTION_ACCESS_KEY_2027",
        "%ONCEWIRE_PRODUCTION_ACCESS_KEY_2027%",
        "<the-access-key-of-your-own-gateway>",
        "op://production/oncewire/the-access-key",
        "$CREDENTIALS_DIRECTORY/oncewire-access-key",
        "/run/secrets/oncewire_access_key_2027",
        "/run/keys/OncewireProductionAccessKey",
        "/mounted/oncewire/production/accesskey",
        "/Secrets/OncewireProductionAccessKey",
        "./keys/oncewire-production-access-key",
        "secrets/oncewire-production-access-key",
        "config/keys/oncewire-production-access-key.txt",
        "prod-$(cat /run/secrets/oncewire_access_key)",
        "$(cat /run/secrets/oncewire_access_key) # signs tokens",
        "/run/secrets/oncewire_access_key # signs tokens",
    ] {
        let assert_refused = |command: &mut Command, key: &str| {
            let message = expect_usage_error(command.env("HOLDS_TEXT", text));
            let is_explained = message.contains(key) && message.contains("{file:PATH}");
            assert!(is_explained && !message.contains(text), "{text}: {message}");
        };
        for (variable, key) in SECRETS {
            assert_refused(check(root, "").env(variable, text), key);
        }
        let mut command = check(root, "");
        assert_refused(command.env("ONCEWIRE_NATS_PASSWORD", text), "nats_password");
        let settings = format!("{handler}bearer_token = '{{env:HOLDS_TEXT}}'");
        assert_refused(&mut check(root, &settings), "bearer_token");
    }
}

#[test]
fn random_keys_and_ordinary_passwords_are_secrets() {
    let mut secrets = Vec::from(
        [
            "$uperSecret1",
            "pa$(s)word",
            "50%off%today",
            "pass/word-1",
            "/x7$Q_p!2.m#",
            "1//0gAbC-dEf_123",
            "ws://localhost:7080/secrets/client/hubs/chat",
        ]
        .map(str::to_owned),
    );
    for seed in 0..20_000_u32 {
        let bytes = <sha2::Sha256 as sha2::Digest>::digest(seed.to_le_bytes());
        secrets.push(format!("/{}", &data_encoding::BASE64.encode(&bytes)[1..]));
        secrets.push(data_encoding::BASE64URL_NOPAD.encode(&bytes));
    }
    for secret in secrets {
        assert_eq!(Secret::resolve(&secret).expose(), secret);
    }
}
