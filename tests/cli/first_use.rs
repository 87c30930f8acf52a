//! First use: errors that say what to do, and the example commands that are printed at startup.

use super::*;

/// Parses the endpoint from the first line that `serve` prints, with or without a key.
fn printed_endpoint(running: &RunningProcess) -> String {
    let line = running.line();
    match line.strip_prefix("ready: ") {
        Some(endpoint) => endpoint.trim_end_matches('/').to_owned(),
        None => connection_string(&line).0,
    }
}

#[test]
fn a_host_name_is_accepted_as_a_listen_address() {
    let running = RunningProcess::start(&mut oncewire(&[
        "serve",
        "--access-key",
        KEY,
        "--listen",
        "localhost:0",
    ]));
    assert!(address(&printed_endpoint(&running)).ip().is_loopback());
    let running = RunningProcess::start(&mut oncewire(&["dev", "--listen", "localhost:0"]));
    assert!(running.line().starts_with("demo page: http://127.0.0.1:"));
    let message = expect_usage_error(&mut oncewire(&[
        "serve",
        "--access-key",
        KEY,
        "--listen",
        "7080",
    ]));
    assert!(message.contains("127.0.0.1:7080"), "{message}");
}

#[test]
fn a_public_url_without_a_scheme_gets_a_helpful_error() {
    let serve = &["serve", "--access-key", KEY, "--public-url"][..];
    let token = &["token", "--hub", "chat", "--access-key", KEY, "--endpoint"][..];
    for command in [serve, token] {
        for (host, scheme) in [
            ("chat.example.com", "https"),
            ("chat.example.com:8443", "https"),
            ("localhost:7080", "http"),
            ("127.0.0.1:7080", "http"),
        ] {
            let message = expect_usage_error(&mut oncewire(&[command, &[host]].concat()));
            assert!(
                message.contains(&format!("write {scheme}://{host}")),
                "{message}"
            );
        }
    }
}

#[test]
fn an_invalid_hub_name_error_names_the_forbidden_character() {
    let message = expect_usage_error(&mut oncewire(&[
        "token",
        "--hub",
        "a b",
        "--access-key",
        KEY,
    ]));
    assert!(
        message.contains("--hub: ' ' is not allowed") && message.contains("letters, digits"),
        "{message}"
    );
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("oncewire.toml"), "[hubs.\"a-b\"]\n").unwrap();
    let arguments = ["serve", "--access-key", KEY, "--config", "oncewire.toml"];
    let message = expect_usage_error(&mut oncewire_in(directory.path(), &arguments));
    assert!(
        message.contains("hubs.\"a-b\": '-' is not allowed"),
        "{message}"
    );
}

#[test]
fn a_missing_data_directory_gets_a_helpful_error() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("empty")).unwrap();
    std::fs::write(directory.path().join("file"), "").unwrap();
    for (place, told) in [
        ("nowhere", "there is no data directory nowhere"),
        ("empty", "empty is not a data directory"),
        ("file", "the data directory file is a file"),
    ] {
        for command in [
            &["inspect"][..],
            &["verify"],
            &["repair"],
            &["backup", "--to", "backup"],
            &["remove", "--hub", "chat"],
        ] {
            let arguments = [&["log"], command, &["--data-dir", place]].concat();
            let (code, stdout, stderr) =
                run_to_completion(&mut oncewire_in(directory.path(), &arguments));
            assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
            assert!(stderr.contains(told), "{stderr}");
            assert!(!stderr.contains("Definite"), "{stderr}");
        }
    }
}

#[test]
fn a_closed_output_pipe_prints_no_error() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    for arguments in [
        &["log", "inspect", "--data-dir", "data"][..],
        &["log", "verify", "--data-dir", "data"],
        &["token", "--hub", "chat", "--access-key", KEY],
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = oncewire_in(directory.path(), arguments);
        let output = command
            .stdout(writer)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
            .wait_with_output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        // 141 is the exit code that a shell reports for a command killed by SIGPIPE.
        assert_eq!((output.status.code(), stderr.as_str()), (Some(141), ""));
    }
}

#[test]
fn token_warns_about_a_role_that_allows_nothing() {
    let token = |role: &str| {
        let (code, stdout, stderr) = run_to_completion(&mut oncewire(&[
            "token",
            "--hub",
            "chat",
            "--access-key",
            KEY,
            "--role",
            role,
        ]));
        assert_eq!((code, stdout.lines().count()), (0, 1), "{stderr}");
        stderr
    };
    for role in [
        "sendToGroup",
        "webpubsub.sendtogroup",
        "webpubsub.joinGroup.news",
        "admin",
    ] {
        let warning = token(role);
        assert!(
            warning.contains(&format!("the role {role:?} allows nothing")),
            "{warning}"
        );
        assert!(warning.contains("webpubsub.sendToGroup"), "{warning}");
    }
    for role in [
        "webpubsub.sendToGroup",
        "webpubsub.joinLeaveGroup.news",
        "webpubsub.sendToGroups.a.*",
    ] {
        assert_eq!(token(role), "", "{role}");
    }
}

#[test]
fn token_refuses_a_user_that_the_gateway_would_refuse() {
    let message = expect_usage_error(&mut oncewire(&[
        "token",
        "--hub",
        "chat",
        "--access-key",
        KEY,
        "--user",
        "a\r\nb",
    ]));
    assert!(message.contains("control characters"), "{message}");
}

#[test]
fn token_refuses_an_empty_user() {
    let arguments = ["token", "--hub", "chat", "--access-key", KEY, "--user", ""];
    let message = expect_usage_error(&mut oncewire(&arguments));
    assert!(message.contains("--user"), "{message}");
}

#[test]
fn token_reads_the_gateways_configuration_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("oncewire.toml");
    let token = |settings: &str, more: &[&str]| {
        std::fs::write(&file, format!("access_key = \"{KEY}\"\n{settings}")).unwrap();
        let arguments = ["token", "--hub", "chat", "--config", file.to_str().unwrap()];
        let (code, stdout, stderr) =
            run_to_completion(&mut oncewire(&[&arguments[..], more].concat()));
        assert_eq!(code, 0, "{stderr}");
        stdout
    };
    let url = token(
        "public_urls = [\"https://chat.example.com/wps\"]\nlisten = \"127.0.0.1:9000\"",
        &[],
    );
    assert!(
        url.starts_with("wss://chat.example.com/wps/client/hubs/chat?"),
        "{url}"
    );
    assert!(
        verify(url.trim_end(), "chat.example.com", "chat", KEY, 0).is_err(),
        "the audience includes the path"
    );
    let url = token("listen = \"0.0.0.0:9000\"", &[]);
    assert!(
        url.starts_with("ws://127.0.0.1:9000/client/hubs/chat?"),
        "{url}"
    );
    assert!(verify(url.trim_end(), "127.0.0.1:9000", "chat", KEY, 0).is_ok());
    let url = token(
        "tls_self_signed = true\ntls_listen = \"127.0.0.1:9443\"",
        &[],
    );
    assert!(
        url.starts_with("wss://127.0.0.1:9443/client/hubs/chat?"),
        "{url}"
    );
    let other = "another-key-of-the-tests-0123456789abcdef";
    let url = token(
        "",
        &["--access-key", other, "--endpoint", "http://localhost:9001"],
    );
    assert!(
        verify(url.trim_end(), "localhost:9001", "chat", other, 0).is_ok(),
        "flags win over the file: {url}"
    );
    let (code, _, stderr) = run_to_completion(&mut oncewire(&[
        "token",
        "--hub",
        "chat",
        "--config",
        "/nowhere/oncewire.toml",
    ]));
    assert_eq!(
        (code, stderr.contains("/nowhere/oncewire.toml")),
        (2, true),
        "{stderr}"
    );
}

#[test]
fn the_printed_endpoint_is_the_public_url_if_there_is_one() {
    let arguments = ["serve", "--access-key", KEY, "--listen", "127.0.0.1:0"];
    let arguments = [
        &arguments[..],
        &["--public-url", "https://chat.example.com/wps"],
    ]
    .concat();
    let running = RunningProcess::start(&mut oncewire(&arguments));
    assert_eq!(printed_endpoint(&running), "https://chat.example.com/wps");
}

#[test]
fn dev_prints_the_javascript_sdk_option_for_http_and_the_process_to_kill() {
    let directory = tempfile::tempdir().unwrap();
    let running = RunningProcess::start(&mut oncewire_in(
        directory.path(),
        &["dev", "--listen", "127.0.0.1:0"],
    ));
    let line = running.line_starting_with("For plain http");
    assert!(
        line.contains("allowInsecureConnection: true") && line.contains("--tls"),
        "{line}"
    );
    let kill = running.line_starting_with("kill -9 ");
    let process: u32 = kill.strip_prefix("kill -9 ").unwrap().parse().unwrap();
    assert_ne!(
        process,
        running.child.id(),
        "the pid is the gateway's, not the supervisor's"
    );
    oncewire_soak::send_signal("KILL", process).unwrap();
    running.line_starting_with("gateway restarted: process ");
    running.signal("TERM");
    assert_eq!(running.end().0, Some(0));
}

#[test]
fn dev_says_when_a_kill_loses_everything() {
    for (arguments, outcome) in [
        (&[][..], "Nothing is lost, and nothing is duplicated:"),
        (
            &["--durability", "os"],
            "Nothing is lost, and nothing is duplicated:",
        ),
        (
            &["--durability", "memory"],
            "With --durability memory everything is lost",
        ),
        (
            &["--store", "memory"],
            "With --store memory everything is lost",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [&["dev", "--listen", "127.0.0.1:0"], arguments].concat();
        let running = RunningProcess::start(&mut oncewire_in(directory.path(), &arguments));
        let line = running.line_starting_with("Meanwhile");
        assert!(line.contains(outcome), "{arguments:?}: {line}");
        assert_eq!(
            line.contains("Nothing is lost"),
            outcome.starts_with("Nothing"),
            "{arguments:?}: {line}"
        );
    }
}

#[test]
fn dev_with_tls_prints_the_certificate_path_and_how_to_trust_it() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = [
        "dev",
        "--tls",
        "--listen",
        "127.0.0.1:0",
        "--tls-listen",
        "127.0.0.1:0",
    ];
    let running = RunningProcess::start(&mut oncewire_in(directory.path(), &arguments));
    assert!(running.line().starts_with("demo page: https://"));
    let line = running.line_starting_with("certificate: ");
    let path = line.strip_prefix("certificate: ").unwrap();
    assert!(Path::new(path).is_absolute());
    let certificate = std::fs::read_to_string(path).unwrap();
    assert!(
        certificate.starts_with("-----BEGIN CERTIFICATE-----"),
        "{certificate}"
    );
    for variable in ["NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"] {
        let line = std::iter::repeat_with(|| running.line())
            .find(|line| line.contains(variable))
            .unwrap();
        assert!(line.contains(&format!("{variable}='{path}'")), "{line}");
    }
    // The example commands need no certificate.
    assert!(
        running
            .line_starting_with("for n in ")
            .contains("http://127.0.0.1:")
    );
    running.signal("TERM");
    assert_eq!(running.end().0, Some(0));
}

#[test]
fn an_address_in_use_is_a_failure_while_running() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let serve = [
        "serve",
        "--access-key",
        KEY,
        "--store",
        "memory",
        "--listen",
    ];
    let refused_at = |arguments: &[&str], flag: &str| {
        let (code, stdout, stderr) =
            run_to_completion(&mut oncewire(&[&serve[..], arguments].concat()));
        assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
        assert!(
            stderr.contains(&address) && stderr.contains("another oncewire"),
            "{stderr}"
        );
        assert!(
            stderr.contains(&format!("? {flag} 127.0.0.1:0 picks a free port")),
            "{stderr}"
        );
    };
    refused_at(&[&address], "--listen");
    refused_at(
        &["127.0.0.1:0", "--admin-listen", &address],
        "--admin-listen",
    );
    refused_at(
        &["127.0.0.1:0", "--tls-self-signed", "--tls-listen", &address],
        "--tls-listen",
    );
}

#[test]
fn two_listeners_on_one_address_are_not_blamed_on_another_process() {
    let serve = ["serve", "--access-key", KEY, "--listen", "127.0.0.1:7099"];
    for (arguments, flags) in [
        (
            &["--admin-listen", "127.0.0.1:7099"][..],
            ["--listen", "--admin-listen"],
        ),
        (
            &["--admin-listen", "0.0.0.0:7099"],
            ["--listen", "--admin-listen"],
        ),
        (
            &["--tls-self-signed", "--tls-listen", "127.0.0.1:7099"],
            ["--listen", "--tls-listen"],
        ),
        (
            &[
                "--tls-self-signed",
                "--tls-listen",
                "[::]:1",
                "--admin-listen",
                "[::1]:1",
            ],
            ["--tls-listen", "--admin-listen"],
        ),
    ] {
        let message = expect_usage_error(&mut oncewire(&[&serve[..], arguments].concat()));
        assert!(message.contains("use the same port"), "{message}");
        assert!(
            flags.iter().all(|flag| message.contains(flag)),
            "{flags:?}: {message}"
        );
    }
    let arguments = [
        "dev",
        "--tls",
        "--listen",
        "127.0.0.1:7099",
        "--tls-listen",
        "127.0.0.1:7099",
    ];
    assert!(expect_usage_error(&mut oncewire(&arguments)).contains("--tls-listen"));
}

#[test]
fn a_data_directory_that_cannot_be_created_gets_a_helpful_error() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("file"), "").unwrap();
    let arguments = ["dev", "--listen", "127.0.0.1:0", "--data-dir", "file/data"];
    let (code, stdout, stderr) = run_to_completion(&mut oncewire_in(directory.path(), &arguments));
    assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
    assert!(
        stderr.contains("the data directory can't be created: file/data: "),
        "{stderr}"
    );
}

#[test]
fn the_bare_command_says_what_to_do_first_and_the_version_names_the_stored_formats() {
    let advice = expect_usage_error(&mut oncewire(&[]));
    assert!(
        advice.contains("oncewire dev") && advice.lines().count() < 12,
        "{advice}"
    );
    let short = run_to_completion(&mut oncewire(&["-V"])).1;
    assert_eq!(short, format!("oncewire {}\n", env!("CARGO_PKG_VERSION")));
    let long = run_to_completion(&mut oncewire(&["--version"])).1;
    let format = format!("data directory {},", oncewire::store::DIRECTORY_VERSION);
    assert!(long.starts_with(&short) && long.contains(&format), "{long}");
}

#[test]
fn bash_completes_a_flag_and_man_pages_show_no_key() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(
        directory.path().join("script"),
        run_to_completion(&mut oncewire(&["completions", "bash"])).1,
    )
    .unwrap();
    let tab = ". ./script; COMP_WORDS=(oncewire listen --cou); COMP_CWORD=2; _oncewire oncewire --cou listen; echo $COMPREPLY";
    assert_eq!(
        run_to_completion(
            Command::new("bash")
                .args(["-c", tab])
                .current_dir(&directory)
        )
        .1,
        "--count\n"
    );

    assert_eq!(
        run_to_completion(
            oncewire_in(directory.path(), &["man", "new/man1"]).env("ONCEWIRE_ACCESS_KEY", KEY)
        )
        .0,
        0
    );
    for (page, word) in [
        ("oncewire", "Exit codes"),
        ("oncewire-serve", "ONCEWIRE_ACCESS_KEY"),
        ("oncewire-log-backup", "Back up"),
    ] {
        let text =
            std::fs::read_to_string(directory.path().join(format!("new/man1/{page}.1"))).unwrap();
        assert!(
            text.contains(word) && !text.contains("0123456789abcdef"),
            "{text}"
        );
    }
    let (code, _, error) =
        run_to_completion(&mut oncewire_in(directory.path(), &["man", "script"]));
    assert!(
        code == 1 && error.contains("can't write man pages to script"),
        "{error}"
    );
}
