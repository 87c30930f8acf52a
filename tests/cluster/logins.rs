//! Reaching and logging in to NATS: renewed files, TLS, permissions and IPv6.

use std::fs;
use std::path::PathBuf;

use oncewire_harness::nats::{Nats, Port};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;
use tempfile::TempDir;
use tokio::process::Command;

use super::nodes::*;
use super::operator::Operator;
use crate::support::*;

/// Keeps an overloaded server from ending slow logins.
const PATIENT: &str = "timeout: 180";

/// Files that a gateway reads.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Writes a new authority, and the certificates that it issues to the server and to the client `gateway`.
    fn issue_certificates(&self) {
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority =
            CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
        self.write("ca", &authority.pem());
        self.write("server-ca", &authority.pem());
        for (name, host) in [("server", "127.0.0.1"), ("client", "gateway")] {
            let mut params = CertificateParams::new([host.to_owned()]).unwrap();
            let key = KeyPair::generate().unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            self.write(name, &params.signed_by(&key, &authority).unwrap().pem());
            self.write(&format!("{name}-key"), &key.serialize_pem());
        }
    }

    /// Starts a server with these certificates. The gateways trust it, but have no client certificate.
    fn tls_cluster(&self, tls_options: &str, other_options: &str) -> Cluster {
        let [ca, server_ca, cert, key] =
            ["ca", "server-ca", "server", "server-key"].map(|name| self.path(name));
        let tls = format!(
            "tls {{ ca_file: {server_ca:?}, cert_file: {cert:?}, key_file: {key:?}, {PATIENT}, {tls_options} }}"
        );
        Cluster::on(
            Nats::start_with(1, &format!("{tls}\n{other_options}")).unwrap(),
            &format!("nats_tls_ca = {ca:?}"),
        )
    }

    /// Saves a file again, in the one of [`marked_encodings`] that has this index.
    fn mark(&self, name: &str, encoding: usize) {
        let text = fs::read_to_string(self.path(name)).unwrap();
        fs::write(self.path(name), &marked_encodings(&text)[encoding]).unwrap();
    }

    fn with_certificate(&self, mut command: Command) -> Command {
        command
            .arg("--nats-tls-cert")
            .arg(self.path("client"))
            .arg("--nats-tls-key")
            .arg(self.path("client-key"));
        command
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn renewed_credentials_are_read_and_expired_or_half_written_ones_are_survived() {
    let operator = Operator::new();
    let files = Files::new();
    let nats = Nats::start_with(1, &operator.configuration(json!({ "disk_storage": -1 }))).unwrap();
    let mut cluster = Cluster::on(
        nats,
        &format!("nats_credentials = {:?}", files.path("creds")),
    );
    let valid = operator.credentials(0);
    files.write("creds", &valid);
    files.mark("creds", 1);
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let mut bob = a.reliable("bob").await;

    files.write("creds", &valid[..valid.find("\nSU").unwrap() + 20]);
    cluster.nats.restart_all().unwrap();
    publish_until_stored(&mut ann, 1, "half").await;
    a.wait_for_log("the previous one is used").await;

    files.write("creds", &operator.credentials(now_unix_seconds() + 2));
    cluster.nats.restart_all().unwrap();
    wait_until(async || cluster.nats.log(0).matches("authentication error").count() >= 5).await;
    let url = &cluster.nats.urls()[0];
    let status = &mut cluster.command(&["cluster", "status"]);
    expect_output(status, 1, &[url, "may have expired"]).await;
    files.write("creds", &operator.credentials(0));
    publish_until_stored(&mut ann, 2, "renewed").await;

    assert_eq!(
        bob.drain().await,
        [
            message(1, "room", "ann", "half"),
            message(2, "room", "ann", "renewed")
        ]
    );
    let log = a.log();
    let is_rejection =
        |line: &&str| line.contains("authorization violation") && line.contains(url.as_str());
    assert_eq!(log.lines().filter(is_rejection).count(), 1, "{log}");
    assert!(!log.contains("async_nats"), "{log}");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_renewed_password_file_is_read() {
    let files = Files::new();
    files.write("password", "first");
    let nats = Nats::start_with(
        1,
        &format!("authorization {{ user: ann, password: first, {PATIENT} }}"),
    )
    .unwrap();
    let settings = format!(
        "nats_user = 'ann'\nnats_password = '{{file:{}}}'",
        files.path("password").display()
    );
    let mut cluster = Cluster::on(nats, &settings);
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    files.write("password", "second");
    cluster
        .nats
        .edit_configuration(0, "first", "second")
        .unwrap();
    cluster.nats.restart_all().unwrap();
    publish_until_stored(&mut ann, 1, "renewed").await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn gateways_and_commands_use_client_certificates_and_either_order_of_the_handshake() {
    let files = Files::new();
    files.issue_certificates();
    let mapped_user = format!("authorization {{ users: [{{ user: gateway }}], {PATIENT} }}");
    for (tls_options, other_options) in [
        ("verify: true", ""),
        ("verify_and_map: true, handshake_first: true", &mapped_user),
    ] {
        let cluster = files.tls_cluster(tls_options, other_options);
        expect_output(
            &mut cluster.serve("a"),
            2,
            &[&cluster.nats.urls()[0], "set nats_tls_cert"],
        )
        .await;
        let a = Node::start(&mut files.with_certificate(cluster.serve("a"))).await;
        a.reliable("ann")
            .await
            .request_ok(publish_no_echo(1, "secure"))
            .await;
        a.stop().await;
        for command in [
            &["log", "verify"][..],
            &["log", "audit"],
            &["log", "repair"],
        ] {
            expect_output(
                &mut files.with_certificate(cluster.command(command)),
                0,
                &["chat"],
            )
            .await;
        }
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_renewed_authority_and_client_certificate_are_read_and_half_written_ones_are_survived() {
    let files = Files::new();
    files.issue_certificates();
    let mut cluster = files.tls_cluster("verify: true, handshake_first: true", "");
    let a = Node::start(&mut files.with_certificate(cluster.serve("a"))).await;
    let mut ann = a.reliable("ann").await;

    files.issue_certificates();
    let key = fs::read_to_string(files.path("client-key")).unwrap();
    files.write("client-key", &key[..key.len() / 2]);
    cluster.nats.restart_all().unwrap();
    a.wait_for_log("nats_tls_key: ").await;
    files.write("client-key", &key);
    publish_until_stored(&mut ann, 1, "renewed").await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn tls_files_with_byte_order_marks_work_at_the_start_and_when_renewed() {
    let files = Files::new();
    let issue_marked = |encoding| {
        files.issue_certificates();
        for name in ["ca", "client", "client-key"] {
            files.mark(name, encoding);
        }
    };
    issue_marked(0);
    let mut cluster = files.tls_cluster("verify: true", "");
    let a = Node::start(&mut files.with_certificate(cluster.serve("a"))).await;
    let mut ann = a.reliable("ann").await;

    issue_marked(1);
    cluster.nats.restart_all().unwrap();
    publish_until_stored(&mut ann, 1, "renewed").await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn without_nats_tls_ca_only_the_authorities_of_the_system_are_trusted() {
    let files = Files::new();
    files.issue_certificates();
    files.mark("ca", 1);
    let cluster = Cluster::on(files.tls_cluster("verify: false", "").nats, "");
    let mut untrusting = cluster.serve("a");
    untrusting.env("SSL_CERT_FILE", files.path("client"));
    expect_output(&mut untrusting, 2, &["check nats_tls_ca"]).await;
    Node::start(cluster.serve("a").env("SSL_CERT_FILE", files.path("ca"))).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn nats_tls_ca_works_although_the_authorities_of_the_system_are_unreadable() {
    let files = Files::new();
    files.issue_certificates();
    let cluster = files.tls_cluster("verify: true", "");
    let mut serve = files.with_certificate(cluster.serve("a"));
    Node::start(serve.env("SSL_CERT_FILE", files.path("missing"))).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_documented_permissions_suffice_and_fewer_get_advice() {
    let publish = r#""ow.>", "$JS.API.>", "_INBOX.>""#;
    let subscribe = r#""ow.>", "_INBOX.>""#;
    let user = |name, publish, subscribe| {
        format!(
            "{{ user: {name}, password: p, permissions: {{ publish: [{publish}], subscribe: [{subscribe}] }} }}\n"
        )
    };
    let users = [
        user("all", publish, subscribe),
        user("api", subscribe, subscribe),
        user("inbox", publish, r#""ow.>""#),
    ];
    let nats = Nats::start_with(
        1,
        &format!("authorization {{ {PATIENT}, users: [{}] }}", users.concat()),
    )
    .unwrap();
    let cluster = Cluster::on(nats, "nats_password = 'p'");
    let a = Node::start(cluster.serve("a").args(["--nats-user", "all"])).await;
    a.reliable("ann")
        .await
        .request_ok(publish_no_echo(1, "allowed"))
        .await;
    assert!(!a.log().contains("Violation"));
    for (user, denied) in [
        ("api", "Publish to \"$JS.API"),
        ("inbox", "Subscription to \"_INBOX"),
    ] {
        for (mut command, code) in [
            (cluster.serve("b"), 2),
            (cluster.command(&["cluster", "status"]), 1),
        ] {
            expect_output(
                command.args(["--nats-user", user]),
                code,
                &[denied, "allow the NATS user to"],
            )
            .await;
        }
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_failed_connect_names_the_servers() {
    let ports = [Port::free().unwrap(), Port::free().unwrap()];
    let urls = ports
        .each_ref()
        .map(|port| format!("nats://{}", port.address));
    let mut command = Command::new(BINARY);
    command
        .args(["cluster", "status", "--nats-url", &urls.join(",")])
        .kill_on_drop(true);
    expect_output(&mut command, 1, &[&urls[0], &urls[1], "refused"]).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_cluster_works_on_ipv6_alone() {
    let mut cluster = Cluster::start();
    let client = cluster.nats.address(0);
    let monitor = cluster.nats.monitor_urls()[0].replace("http://", "");
    let url = format!("nats://[::1]:{}", client.port());
    let monitor_port = monitor.rsplit_once(':').unwrap().1;
    cluster
        .nats
        .edit_configuration(
            0,
            &client.to_string(),
            &format!("\"[::1]:{}\"", client.port()),
        )
        .unwrap();
    cluster
        .nats
        .edit_configuration(0, &monitor, &format!("\"[::]:{monitor_port}\""))
        .unwrap();
    cluster.nats.restart_all().unwrap();
    let monitor_url = format!("http://[::1]:{monitor_port}");
    let admin_port = Port::free().unwrap();
    let [admin, wildcard] =
        ["[::1]", "0.0.0.0"].map(|host| format!("{host}:{}", admin_port.address.port()));
    let nats = ["--nats-url", &url, "--nats-monitor-url", &monitor_url];
    let a = Node::start(cluster.serve("a").args(nats).args([
        "--listen",
        "[::1]:0",
        "--admin-listen",
        &admin,
    ]))
    .await;
    assert!(a.address.is_ipv6());
    let mut ann = a.reliable("ann").await;
    ann.request_ok(publish_no_echo(1, "six")).await;
    assert_eq!(a.status("HEAD", "users/ann").await, 200);
    // As the image runs it, without the gateway's flags.
    let mut health = cluster.command(&["health", "--live"]);
    expect_output(
        health.env("ONCEWIRE_DEFAULT_ADMIN_LISTEN", wildcard),
        0,
        &["alive"],
    )
    .await;
    expect_output(cluster.command(&["log", "verify"]).args(nats), 0, &["chat"]).await;
}
