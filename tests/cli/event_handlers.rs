//! Configuring and diagnosing event handlers from the command line.

use std::net::TcpListener;

use super::*;

/// Starts a handler that passes validation and rejects every client with `status`. Returns its address.
fn start_handler(status: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut lines = stream.by_ref().lines().map_while(Result::ok);
            let Some(request) = lines.next() else {
                continue;
            };
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head
                .iter()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut body).unwrap();
            let answer = match request.split(' ').next() {
                Some("OPTIONS") => "200 OK\r\nWebHook-Allowed-Origin: *",
                _ => status,
            };
            let mut stream = stream.into_inner();
            write!(
                stream,
                "HTTP/1.1 {answer}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            )
            .unwrap();
        }
    });
    address
}

/// Returns the gateway's response to a client handshake.
fn handshake(gateway: SocketAddr) -> String {
    let mut stream = TcpStream::connect(gateway).unwrap();
    stream.set_read_timeout(Some(test_timeout())).unwrap();
    write!(
        stream,
        "GET /client/hubs/chat HTTP/1.1\r\nHost: {gateway}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    .unwrap();
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    line
}

#[test]
fn handlers_change_with_the_file_while_the_gateway_runs_and_a_wrong_file_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("oncewire.toml");
    let handler = |url: &str| {
        let text = format!(
            "[hubs.chat]\nanonymous = true\n[[hubs.chat.event_handlers]]\nurl_template = \"{url}\"\n\
             system_events = [\"connect\"]\n"
        );
        std::fs::write(&file, text).unwrap();
    };
    let first = start_handler("402 Payment Required");
    let second = start_handler("403 Forbidden");
    handler(&format!(
        "http://{first}/hook-s3cret/{{event}}?code={{env:HOOK_CODE}}&more=s3cret"
    ));
    let arguments = [
        "serve",
        "--access-key",
        KEY,
        "--listen",
        "127.0.0.1:0",
        "--config",
    ];
    let mut command = oncewire(&arguments);
    command
        .arg(&file)
        .args(["--log", "debug"])
        .env("HOOK_CODE", "of-the-env");
    let mut running = RunningProcess::start(&mut command);
    let gateway = address(&connection_string(&running.line()).0);
    assert!(
        handshake(gateway).starts_with("HTTP/1.1 402 "),
        "{}",
        handshake(gateway)
    );
    handler(&format!("http://{second}/{{event}}?code=s3cret"));
    running.log_line_with(&["configuration reloaded"]);
    assert!(handshake(gateway).starts_with("HTTP/1.1 403 "));
    handler("http://{hub}.example/?code=s3cret");
    let refusal = running.log_line_with(&["can't reload"]);
    assert!(
        refusal.contains("WARN")
            && refusal.contains("line 4")
            && refusal.contains("not in the host"),
        "{refusal}"
    );
    assert!(handshake(gateway).starts_with("HTTP/1.1 403 "));
    running.signal("TERM");
    assert_eq!(running.child.blocking_wait().unwrap().code(), Some(0));
    let log = running.child.log().text();
    for secret in ["of-the-env", "s3cret"] {
        assert!(!log.contains(secret), "{log}");
    }
}

#[test]
fn a_handler_that_cannot_be_used_is_named_at_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("oncewire.toml");
    for (keys, reason) in [
        ("url_template = \"https://a.example/\"", "SSL_CERT_FILE"),
        (
            "url_template = \"http://a.example/{env:HOOK_CODE}\"",
            "HOOK_CODE is not set",
        ),
        (
            "url_template = \"http://a.example/\"\nuser_event_pattern = \"a.*\"",
            "user_event_pattern",
        ),
    ] {
        std::fs::write(&file, format!("[[hubs.chat.event_handlers]]\n{keys}\n")).unwrap();
        let arguments = [
            "serve",
            "--access-key",
            KEY,
            "--listen",
            "127.0.0.1:0",
            "--config",
        ];
        let message = expect_usage_error(without_authorities(oncewire(&arguments).arg(&file)));
        assert!(
            message.contains(reason) && message.contains("event_handlers[0]"),
            "{message}"
        );
    }
}
