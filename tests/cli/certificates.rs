//! Certificate files as operators have them: out of date, of version 1, with byte order marks, or badly joined.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::support::{TlsClient, marked_encodings, with_timeout};

// `openssl ca` made these, because rcgen writes only version 3. The root issued both others, for the same key.
const ROOT_V1: &str = include_str!("version-1/root-v1.pem");
const SERVER_V1: &str = include_str!("version-1/server-v1.pem");
const SERVER_V3: &str = include_str!("version-1/server-v3.pem");
const SERVER_KEY: &str = include_str!("version-1/server-key.pem");

const MARK: &str = "\u{feff}";
const JOINED: &str = "are joined without a line break";

/// The years on whose first day a certificate starts and ends.
type Years = (i32, i32);
const VALID: Years = (2020, 2200);
const EXPIRED: Years = (2020, 2021);
const FUTURE: Years = (2199, 2200);

/// A name and a key, for which certificates can be issued.
struct Party {
    params: CertificateParams,
    key: KeyPair,
}

impl Party {
    fn server() -> Self {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "server");
        let key = KeyPair::generate().unwrap();
        Self { params, key }
    }

    fn authority(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self { params, key }
    }

    /// Returns a certificate for `subject`, in PEM.
    fn issue(&self, subject: &Self, (from, until): Years) -> String {
        let mut params = subject.params.clone();
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        let issuer = Issuer::from_params(&self.params, &self.key);
        params.signed_by(&subject.key, &issuer).unwrap().pem()
    }
}

/// A server under an intermediate and a root, and a directory with its key and its configuration.
struct Site {
    root: Party,
    intermediate: Party,
    server: Party,
    directory: TempDir,
}

impl Site {
    fn new() -> Self {
        let site = Self {
            root: Party::authority("root"),
            intermediate: Party::authority("intermediate"),
            server: Party::server(),
            directory: TempDir::new().unwrap(),
        };
        site.write("key.pem", &site.server.key.serialize_pem());
        site.configure("");
        site
    }

    fn configure(&self, more: &str) {
        let config = format!(
            "access_key = '{KEY}'\nmetrics = true\ntls_listen = '127.0.0.1:0'\n\
             tls_cert = 'cert.pem'\ntls_key = 'key.pem'\n{more}"
        );
        self.write("oncewire.toml", &config);
    }

    fn write(&self, name: &str, text: &(impl AsRef<[u8]> + ?Sized)) {
        let unfinished = self.directory.path().join("unfinished");
        std::fs::write(&unfinished, text).unwrap();
        std::fs::rename(unfinished, self.directory.path().join(name)).unwrap();
    }

    fn chain(&self, server: Years, intermediate: Years) -> String {
        self.intermediate.issue(&self.server, server)
            + &self.root.issue(&self.intermediate, intermediate)
    }

    fn root_pem(&self) -> String {
        self.root.issue(&self.root, VALID)
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = oncewire_in(self.directory.path(), words);
        command.args(["--config", "oncewire.toml"]);
        command
    }

    fn serve(&self) -> (RunningProcess, SocketAddr) {
        let running = RunningProcess::start(&mut self.command(&["serve", "--store", "memory"]));
        let (endpoint, _) = connection_string(&running.line());
        let address = endpoint.strip_prefix("https://").unwrap().parse().unwrap();
        (running, address)
    }

    /// Replaces the chain, and returns what the gateway logs about it.
    fn renew(&self, running: &RunningProcess, chain: &str) -> String {
        self.write("cert.pem", chain);
        running.log_line_with(&["reload", "TLS certificate"])
    }

    /// Returns the output of a `config check` that succeeds.
    fn check(&self) -> String {
        let (code, stdout, stderr) = run_to_completion(&mut self.command(&["config", "check"]));
        assert_eq!(code, 0, "{stderr}");
        stdout
    }

    fn check_error(&self) -> String {
        expect_usage_error(&mut self.command(&["config", "check"]))
    }
}

/// Reads the metrics as a new client that trusts only `root`.
async fn metrics(address: SocketAddr, root: &str) -> String {
    let mut stream = TlsClient::new(root).connect(address).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    stream.flush().await.unwrap();
    let mut answer = String::new();
    with_timeout(stream.read_to_string(&mut answer))
        .await
        .unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    answer
}

async fn expect_expiry(address: SocketAddr, root: &str, year: i32) {
    let seconds = date_time_ymd(year, 1, 1).unix_timestamp();
    let line = format!("\noncewire_tls_certificate_expiry_timestamp_seconds {seconds}\n");
    let metrics = metrics(address, root).await;
    assert!(metrics.contains(&line), "no {line} in {metrics}");
}

/// The years of the server's certificate and of the intermediate in chains that no client accepts, and the reason.
const OUT_OF_DATE: [(Years, Years, &str); 4] = [
    (
        EXPIRED,
        VALID,
        "\"CN=server\" expired on Jan  1 00:00:00 2021",
    ),
    (
        FUTURE,
        VALID,
        "\"CN=server\" is not valid before Jan  1 00:00:00 2199",
    ),
    (VALID, EXPIRED, "\"CN=intermediate\" expired on"),
    (VALID, FUTURE, "\"CN=intermediate\" is not valid before"),
];

#[tokio::test]
async fn a_chain_that_is_out_of_date_does_not_replace_a_valid_one() {
    let site = Site::new();
    site.write("cert.pem", &site.chain((2020, 2150), VALID));
    let (running, address) = site.serve();
    for (server, intermediate, reason) in OUT_OF_DATE {
        let line = site.renew(&running, &site.chain(server, intermediate));
        assert!(line.contains("the old one stays"), "{line}");
        assert!(line.contains(reason), "{line}");
        expect_expiry(address, &site.root_pem(), 2150).await;
    }
}

#[tokio::test]
async fn an_early_certificate_is_used_once_it_is_valid() {
    let site = Site::new();
    site.write("cert.pem", &site.chain((2020, 2150), VALID));
    let (running, address) = site.serve();
    let mut params = site.server.params.clone();
    params.not_before = (SystemTime::now() + Duration::from_secs(6)).into();
    params.not_after = date_time_ymd(2160, 1, 1);
    let issuer = Issuer::from_params(&site.root.params, &site.root.key);
    let early = params.signed_by(&site.server.key, &issuer).unwrap();
    site.write("cert.pem", &early.pem());
    running.log_line_with(&["TLS certificate reloaded"]);
    expect_expiry(address, &site.root_pem(), 2160).await;
}

#[tokio::test]
async fn a_start_and_a_check_warn_of_a_chain_that_is_out_of_date() {
    let site = Site::new();
    site.write("cert.pem", &site.chain(VALID, VALID));
    assert!(!site.check().contains("warning"));
    for (server, intermediate, reason) in OUT_OF_DATE {
        site.write("cert.pem", &site.chain(server, intermediate));
        let output = site.check();
        assert!(output.starts_with("warning: tls_cert: "), "{output}");
        assert!(output.contains(reason), "{output}");
        let (running, _) = site.serve();
        running.log_line_with(&["WARN", reason, "clients will refuse it"]);
    }
}

#[tokio::test]
async fn an_expired_certificate_gives_way_to_any_other_and_the_gauge_follows() {
    let site = Site::new();
    site.write("cert.pem", &site.chain(EXPIRED, VALID));
    let (running, address) = site.serve();
    let line = site.renew(&running, &site.chain(FUTURE, VALID));
    assert!(line.contains("reloaded"), "{line}");
    running.log_line_with(&["WARN", "is not valid before"]);
    site.renew(&running, &site.chain(VALID, (2020, 2140)));
    expect_expiry(address, &site.root_pem(), 2140).await;
}

#[tokio::test]
async fn an_expired_certificate_that_clients_do_not_need_is_accepted() {
    let site = Site::new();
    site.write("cert.pem", &site.chain((2020, 2150), VALID));
    let (running, address) = site.serve();
    let cross_signed_root = Party::authority("old root").issue(&site.root, EXPIRED);
    let old_root_copy = site.root.issue(&site.root, EXPIRED);
    for chain in [
        site.chain(VALID, VALID) + &cross_signed_root,
        site.chain(VALID, EXPIRED) + &site.root.issue(&site.intermediate, VALID),
        site.root.issue(&site.server, VALID) + &old_root_copy,
    ] {
        let line = site.renew(&running, &chain);
        assert!(line.contains("reloaded"), "{line}");
        expect_expiry(address, &site.root_pem(), VALID.1).await;
        assert!(site.check().contains("harmless only if"));
    }
}

#[tokio::test]
async fn a_root_of_version_1_works() {
    let site = Site::new();
    site.write("key.pem", SERVER_KEY);
    site.write("cert.pem", &format!("{SERVER_V3}{ROOT_V1}"));
    let (_running, address) = site.serve();
    metrics(address, ROOT_V1).await;
}

#[test]
fn a_server_certificate_of_version_1_is_refused_with_that_reason() {
    let site = Site::new();
    site.write("key.pem", SERVER_KEY);
    site.write("cert.pem", SERVER_V1);
    let message = site.check_error();
    assert!(
        message.contains("cert.pem is of X.509 version 1"),
        "{message}"
    );
}

#[tokio::test]
async fn byte_order_marks_are_ignored_also_between_joined_files() {
    let site = Site::new();
    let marked = |pem: &str| pem.replace("-----BEGIN", &format!("{MARK}-----BEGIN"));
    site.write("cert.pem", &marked(&site.chain(VALID, VALID)));
    site.write("key.pem", &marked(&site.server.key.serialize_pem()));
    site.write("ca.pem", &marked(&site.root_pem()));
    site.configure("tls_client_certificates = 'optional'\ntls_client_ca = 'ca.pem'");
    let (_running, address) = site.serve();
    metrics(address, &site.root_pem()).await;
}

#[test]
fn the_authorities_in_ssl_cert_file_are_read_like_other_files() {
    let site = Site::new();
    site.write("cert.pem", &site.chain(VALID, VALID));
    site.configure(
        "[[event_handlers]]\nurl_template = 'https://localhost/'\nuser_event_pattern = '*'",
    );
    let mut check = site.command(&["config", "check"]);
    check.env("SSL_CERT_FILE", "ca.pem");
    let root = site.root_pem();

    site.write("ca.pem", &format!("{MARK}{root}"));
    let (code, _, stderr) = run_to_completion(&mut check);
    assert_eq!(code, 0, "{stderr}");

    site.write("ca.pem", &format!("{}{root}", root.trim_end()));
    let message = expect_usage_error(&mut check);
    assert!(message.contains(&format!("ca.pem {JOINED}")), "{message}");
}

/// Returns a site whose gateway uses NATS, with a client certificate and the settings in `more`.
fn nats_site(more: &str) -> Site {
    let site = Site::new();
    site.write("cert.pem", &site.chain(VALID, VALID));
    site.write("ca.pem", &site.root_pem());
    site.write("nats-cert.pem", &site.chain(VALID, VALID));
    site.write("nats-key.pem", &site.server.key.serialize_pem());
    site.configure(&format!(
        "store = 'nats'\nnode_name = 'a'\nnats_urls = ['tls://localhost:1']\nallow_unchecked_sync = true\n\
         nats_tls_cert = 'nats-cert.pem'\nnats_tls_key = 'nats-key.pem'\n{more}"
    ));
    site
}

#[test]
fn an_encrypted_key_is_refused_with_that_reason() {
    let site = nats_site("nats_tls_ca = 'ca.pem'");
    let key = site.server.key.serialize_pem();
    let pkcs_8 = key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    let headers = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
    let traditional = key.replace("PRIVATE KEY", "EC PRIVATE KEY");
    let traditional = traditional.replacen("KEY-----\n", headers, 1);
    for file in ["key.pem", "nats-key.pem"] {
        for encrypted in [&pkcs_8, &traditional] {
            site.write(file, encrypted);
            let message = site.check_error();
            assert!(
                message.contains(&format!("{file} is encrypted")),
                "{message}"
            );
        }
        site.write(file, &format!("{pkcs_8}{key}"));
        site.check();
    }
}

#[tokio::test]
async fn a_certificate_without_its_intermediate_is_served_with_a_warning() {
    let site = Site::new();
    let alone = site.intermediate.issue(&site.server, VALID);
    for complete in [
        site.chain(VALID, VALID),
        site.server.issue(&site.server, VALID),
        site.root.issue(&site.server, VALID) + &site.root_pem(),
    ] {
        site.write("cert.pem", &complete);
        assert!(!site.check().contains("warning"));
    }
    for incomplete in [alone.clone() + &site.root_pem(), alone] {
        site.write("cert.pem", &incomplete);
        let output = site.check();
        assert!(output.contains("\"CN=intermediate\""), "{output}");
        assert!(output.contains("fullchain.pem"), "{output}");
    }
    let (running, address) = site.serve();
    running.log_line_with(&["WARN", "fullchain.pem"]);
    site.renew(&running, &site.root.issue(&site.server, VALID));
    running.log_line_with(&["WARN", "\"CN=root\"", "fullchain.pem"]);
    metrics(address, &site.root_pem()).await;
}

#[test]
fn every_pem_file_may_have_a_byte_order_mark_or_a_comment_in_another_encoding() {
    let site = nats_site("tls_client_certificates = 'optional'\ntls_client_ca = 'ca.pem'");
    let mut check = site.command(&["config", "check"]);
    check.env("SSL_CERT_FILE", "ca.pem");
    for file in [
        "cert.pem",
        "key.pem",
        "ca.pem",
        "nats-cert.pem",
        "nats-key.pem",
    ] {
        let pem = std::fs::read_to_string(site.directory.path().join(file)).unwrap();
        let commented = [b"friendlyName: M\xfcller\n", pem.as_bytes()].concat();
        let marked = marked_encodings(&pem.replace('\n', "\r\n"));
        for contents in [commented].iter().chain(&marked) {
            site.write(file, contents);
            let (code, _, stderr) = run_to_completion(&mut check);
            assert_eq!(code, 0, "{file}: {stderr}");
        }
    }
}

#[test]
fn files_that_are_joined_without_a_line_break_are_refused_with_that_reason() {
    let site = Site::new();
    let chain = site.chain(VALID, VALID);
    let joined = |between| chain.replace("\n-----BEGIN", &format!("{between}-----BEGIN"));
    for between in ["", " ", MARK, "\n "] {
        site.write("cert.pem", &joined(between));
        let message = site.check_error();
        assert!(message.contains(&format!("cert.pem {JOINED}")), "{message}");
    }

    site.write("cert.pem", &chain);
    site.write("ca.pem", &joined(""));
    for settings in [
        "tls_client_certificates = 'optional'\ntls_client_ca = 'ca.pem'",
        "store = 'nats'\nnode_name = 'a'\nnats_urls = ['tls://localhost:1']\n\
         nats_tls_ca = 'ca.pem'\nallow_unchecked_sync = true",
    ] {
        site.configure(settings);
        let message = site.check_error();
        assert!(message.contains(&format!("ca.pem {JOINED}")), "{message}");
    }
}

#[test]
fn a_chain_in_the_wrong_order_is_refused_with_that_reason() {
    let site = Site::new();
    let server = site.intermediate.issue(&site.server, VALID);
    let intermediate = site.root.issue(&site.intermediate, VALID);
    for first in [intermediate.as_str(), ROOT_V1] {
        site.write("cert.pem", &format!("{first}{server}"));
        let message = site.check_error();
        assert!(message.contains("are in the wrong order"), "{message}");
    }
    site.write("cert.pem", &intermediate);
    let message = site.check_error();
    assert!(message.contains("does not match"), "{message}");
}

#[test]
fn a_chain_is_refused_if_the_parser_would_skip_its_intermediate() {
    let site = Site::new();
    let server = site.intermediate.issue(&site.server, VALID);
    let intermediate = site.root.issue(&site.intermediate, VALID);
    for (right, wrong) in [
        (" CERTIFICATE", " TRUSTED CERTIFICATE"),
        (" CERTIFICATE", " X509 CERTIFICATE"),
        ("-----BEGIN", "----BEGIN"),
        ("-----BEGIN CERTIFICATE-----", ""),
        ("-----", "\u{2014}\u{2013}"),
    ] {
        let skipped = intermediate.replace(right, wrong);
        site.write("cert.pem", &format!("{server}{skipped}"));
        let message = site.check_error();
        assert!(message.contains("must begin with the line"), "{message}");
    }

    let key = site.server.key.serialize_pem();
    let comment = "# -----BEGIN CERTIFICATE-----\nsubject=CN = SOME CERTIFICATE AUTHORITY\n";
    site.write("cert.pem", &format!("{key}{server}{comment}{intermediate}"));
    site.check();
}
