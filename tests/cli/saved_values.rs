//! Files, paths and log filters, as editors and env files deliver them.

use std::fs;

use super::*;

const CHECK: [&str; 4] = ["config", "check", "--access-key", KEY];

/// Returns `text` in UTF-8 and in UTF-16, each with a byte order mark and a Windows line ending.
fn with_marks(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{text}\r\n");
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

#[test]
fn a_byte_order_mark_is_no_part_of_a_key() {
    let directory = tempfile::tempdir().unwrap();
    for bytes in with_marks(KEY) {
        fs::write(directory.path().join("key"), bytes).unwrap();
        let arguments = ["token", "--hub", "chat", "--access-key", "{file:key}"];
        let (code, url, stderr) = run_to_completion(&mut oncewire_in(directory.path(), &arguments));
        assert_eq!(code, 0, "{stderr}");
        assert!(verify(url.trim_end(), "127.0.0.1:7080", "chat", KEY, 0).is_ok());
    }
}

#[test]
fn a_byte_order_mark_is_no_part_of_a_password() {
    let directory = tempfile::tempdir().unwrap();
    // A token may have only ASCII, so the check fails if the mark stays. All secrets are read alike.
    let settings = "nats_password = '{file:password}'\n[[event_handlers]]\n\
                    url_template = 'http://127.0.0.1:1/'\nbearer_token = '{file:password}'";
    fs::write(directory.path().join("oncewire.toml"), settings).unwrap();
    let password = directory.path().join("password");
    for bytes in with_marks("hush") {
        fs::write(&password, bytes).unwrap();
        let mut check = oncewire_in(directory.path(), &CHECK);
        let (code, _, stderr) = run_to_completion(check.arg("oncewire.toml"));
        assert_eq!(code, 0, "{stderr}");
        assert_eq!(
            oncewire::config::read_secret_file(&password).unwrap(),
            "hush"
        );
    }
}

#[test]
fn a_configuration_file_may_have_a_byte_order_mark() {
    let directory = tempfile::tempdir().unwrap();
    for bytes in with_marks("sessions_max = 77") {
        fs::write(directory.path().join("oncewire.toml"), bytes).unwrap();
        let mut show = oncewire_in(directory.path(), &["config", "show", "oncewire.toml"]);
        let (_, stdout, stderr) = run_to_completion(&mut show);
        assert!(stdout.contains("sessions_max = 77 "), "{stderr}");
    }
}

#[test]
fn no_log_filter_hides_warnings_unless_it_says_so() {
    for (filter, is_logged) in [
        ("info ", true),
        (" info", true),
        ("oncewire::edge=debug, info", true),
        ("error, oncewire = warn,", true),
        ("oncewire::edge=debug", true),
        ("oncewir=debug", true),
        ("off,oncewire::edge=debug", false),
        ("error", false),
    ] {
        let mut serve = oncewire(&[
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--access-key",
            KEY,
            "--demo",
        ]);
        let running = RunningProcess::start(serve.env("ONCEWIRE_LOG", filter));
        running.line();
        running.signal("TERM");
        let (_, log) = running.end();
        assert_eq!(log.contains("WARN"), is_logged, "{filter:?}: {log}");
    }
    for filter in [
        ",",
        "1",
        "oncewire=0",
        "info oncewire=debug",
        "oncewire debug",
        "\"info\"",
    ] {
        let message = expect_usage_error(oncewire(&CHECK).env("ONCEWIRE_LOG", filter));
        assert!(message.contains("invalid log filter"), "{message}");
    }
}

#[test]
fn a_path_that_was_not_meant_literally_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for (path, reason) in [
        ("~/data", "no shell has expanded"),
        ("$HOME/data", "no shell has expanded"),
        ("/home/$USER/data", "no shell has expanded"),
        ("\"data\"", "includes quotes"),
        ("data\r", "line endings"),
        ("data ", "line endings"),
    ] {
        let assert_refused = |command: &mut Command, name: &str| {
            let message = expect_usage_error(command);
            assert!(
                message.contains(name) && message.contains(reason),
                "{message}"
            );
        };
        for key in ["data_dir", "nats_credentials", "nats_tls_ca"] {
            fs::write(root.join("oncewire.toml"), format!("{key} = {path:?}")).unwrap();
            assert_refused(oncewire_in(root, &CHECK).arg("oncewire.toml"), key);
        }
        for name in [
            "ONCEWIRE_DATA_DIR",
            "ONCEWIRE_DEFAULT_DATA_DIR",
            "ONCEWIRE_CONFIG",
        ] {
            assert_refused(oncewire_in(root, &CHECK).env(name, path), name);
            assert_refused(oncewire_in(root, &["log", "inspect"]).env(name, path), name);
        }
        assert_refused(
            oncewire_in(root, &CHECK).args(["--tls-cert", path]),
            "--tls-cert",
        );
        assert_refused(
            &mut oncewire_in(root, &["log", "backup", "--to", path]),
            "--to",
        );
        assert_refused(&mut oncewire_in(root, &["man", path]), "DIR");
        let reference = format!("{{file:{path}}}");
        assert_refused(
            oncewire_in(root, &CHECK).env("ONCEWIRE_ADMIN_KEY", reference),
            "admin_key",
        );
    }
    for path in ["./~/data", "Ann's data/a~1", "/var/lib/données"] {
        let (code, _, stderr) =
            run_to_completion(oncewire_in(root, &CHECK).env("ONCEWIRE_DATA_DIR", path));
        assert_eq!(code, 0, "{stderr}");
    }
}

#[test]
fn check_and_serve_say_which_file_they_read() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().canonicalize().unwrap();
    let file = root.join("oncewire.toml");
    fs::write(&file, "").unwrap();
    let with_file = format!("read the configuration file {}", file.display());
    for (name, expected) in [
        ("", "read no configuration file"),
        ("oncewire.toml", &with_file),
    ] {
        let (_, stdout, _) =
            run_to_completion(oncewire_in(&root, &CHECK).env("ONCEWIRE_CONFIG", name));
        assert!(stdout.starts_with(expected), "{stdout}");
        assert_eq!(
            stdout.contains("the configuration is valid"),
            !name.is_empty()
        );

        let mut serve = oncewire(&["serve", "--listen", "127.0.0.1:0", "--access-key", KEY]);
        let running = RunningProcess::start(serve.current_dir(&root).env("ONCEWIRE_CONFIG", name));
        running.log_line_with(&[expected]);
    }
}

#[test]
fn the_error_for_a_top_level_key_below_a_section_says_to_move_it_up() {
    let directory = tempfile::tempdir().unwrap();
    for section in ["[[history]]\ngroups = '*'", "[hubs.chat]"] {
        let settings = format!("{section}\n\ndata_dir = 'data'");
        fs::write(directory.path().join("oncewire.toml"), settings).unwrap();
        let message =
            expect_usage_error(oncewire_in(directory.path(), &CHECK).arg("oncewire.toml"));
        assert!(
            message.contains("data_dir is a top-level key: move it up"),
            "{message}"
        );
    }
}
