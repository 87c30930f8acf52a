//! NATS storage that fills up.

use futures_util::future::join_all;
use oncewire_harness::nats::Nats;

use super::nodes::*;
use crate::gateway::full_store::Queues;
use crate::support::*;

const FULL: &str = r#"{"status":"full"}"#;

fn account(max_file: &str) -> String {
    format!(
        "accounts {{ APP {{ jetstream {{ max_file: {max_file} }}, users: [{{ user: app, password: app }}] }} }}\n\
         no_auth_user: app\n"
    )
}

/// Publishes to an empty group until that is refused. Returns the refused ack id.
async fn fill(socket: &mut Socket, first_ack_id: u64) -> u64 {
    let text = "x".repeat(200_000);
    for ack_id in first_ack_id..first_ack_id + 1_000 {
        let ack = socket.request_ack(publish("nobody", ack_id, &text)).await;
        if ack != success(ack_id) {
            assert_eq!(ack["error"]["name"], "InternalServerError");
            return ack_id;
        }
    }
    panic!("nothing was refused");
}

/// Resumes a session, and retries after a 503 if `may_overshoot` is true.
async fn resume(node: &Node, identity: &Identity, may_overshoot: bool) -> Socket {
    with_timeout(async {
        loop {
            match node.recovery_connector(identity).open().await {
                Err(Refused(503)) if may_overshoot => wait_quiet_period().await,
                result => return result.unwrap(),
            }
        }
    })
    .await
}

/// Fills two hubs through two gateways, and expects the cluster to keep working and to recover.
///
/// NATS reports an account's usage up to 1.5 s late. Two gateways that fill a small account faster than that may
/// overshoot into the reserve for resumes, which must then wait for the next trim.
async fn fills_and_heals(limits: &str, may_overshoot: bool) {
    let cluster = Cluster::on(
        Nats::start_with(3, limits).unwrap(),
        "session_retention_seconds = 600",
    );
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let away = a.reliable("away").await.identity();
    let mut bob = Connector::new(b.address)
        .hub("other")
        .token(&Token::user("bob"))
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    bob.read_connected().await;
    ann.request_ok(publish_no_echo(1, "before")).await;

    let refused = join_all([fill(&mut ann, 2), fill(&mut bob, 1)]).await;
    a.wait_for_line("/api/health", FULL).await;
    b.wait_for_line("/metrics", "oncewire_storage_full 1").await;
    expect_output(
        &mut cluster.command(&["cluster", "status"]),
        1,
        &["storage is full"],
    )
    .await;
    let mut moved = resume(&b, &away, may_overshoot).await;
    moved.expect(message(1, "room", "ann", "before")).await;

    let log = a.log();
    a.kill().await;
    let a = cluster.node("a").await;
    let mut ann = resume(&a, &ann.identity(), may_overshoot).await;
    wait_until(async || {
        ann.request_ack(publish_no_echo(refused[0], "after")).await == success(refused[0])
    })
    .await;
    moved.expect(message(2, "room", "ann", "after")).await;
    wait_until(async || {
        bob.request_ack(publish_no_echo(refused[1], "after")).await == success(refused[1])
    })
    .await;
    for log in [log, b.log()] {
        assert!(
            log.contains("storage is full") && !log.contains("quorum"),
            "{log}"
        );
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn servers_at_max_file_store_refuse_publishes_and_heal() {
    fills_and_heals(
        "jetstream { sync_interval: always, max_file_store: 12MB }",
        false,
    )
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_account_at_max_file_refuses_publishes_and_heals() {
    fills_and_heals(&account("36MB"), true).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_account_filled_by_another_application_is_reported_as_full_and_keeps_its_sockets() {
    let cluster = Cluster::on(
        Nats::start_with(1, &account("4MB")).unwrap(),
        "session_retention_seconds = 32",
    );
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let request = |subject: &str, body: &str| cluster.nats.request(subject, body).unwrap();
    request(
        "$JS.API.STREAM.CREATE.OTHER",
        r#"{"name":"OTHER","subjects":["other"]}"#,
    );
    for bytes in [500_000, 20_000, 500, 1] {
        while request("other", &"x".repeat(bytes))["error"].is_null() {}
    }

    a.wait_for_line("/metrics", "oncewire_isolated 1").await;
    a.wait_for_line("/api/health", FULL).await;
    ann.request_refused(publish_no_echo(1, "later"), "InternalServerError")
        .await;
    let status = cluster
        .command(&["cluster", "status"])
        .output()
        .await
        .unwrap();
    for text in [String::from_utf8(status.stdout).unwrap(), a.log()] {
        assert!(
            text.contains("storage is full")
                && text.contains("max_file")
                && !text.contains("quorum"),
            "{text}"
        );
    }

    request("$JS.API.STREAM.DELETE.OTHER", "");
    wait_until(async || ann.request_ack(publish_no_echo(1, "later")).await == success(1)).await;
}

/// Starts a server whose `max_file_store` is 48 MiB, and so has a reserve of 16 MiB.
fn small_cluster() -> Cluster {
    let limit = "jetstream { sync_interval: always, max_file_store: 48MB }";
    Cluster::on(Nats::start_with(1, limit).unwrap(), "")
}

/// Starts a gateway whose checkpoints of `HUB` follow each other three times as fast as usual.
async fn hasty_node(cluster: &Cluster) -> Node {
    Node::start(cluster.serve("a").env("ONCEWIRE_TEST_TRIMMED_HUB", HUB)).await
}

/// Writes to another application's stream until the server has less than `free_mib` left of its 48 MiB.
fn leave_free(cluster: &Cluster, free_mib: u64) {
    let request = |subject: &str, body: &str| cluster.nats.request(subject, body).unwrap();
    request(
        "$JS.API.STREAM.CREATE.OTHER",
        r#"{"name":"OTHER","subjects":["other"]}"#,
    );
    while request("$JS.API.INFO", "")["storage"].as_u64().unwrap() < (48 - free_mib) << 20 {
        assert!(request("other", &"x".repeat(250_000))["error"].is_null());
    }
}

/// Waits until the hub's log has been trimmed to little.
async fn wait_for_trim(cluster: &Cluster) {
    wait_until(async || {
        let info = cluster.nats.request("$JS.API.STREAM.INFO.OW_H_chat", "");
        info.unwrap()["state"]["bytes"].as_u64().unwrap() < 50_000
    })
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn workers_drain_ten_subscriptions_that_have_filled_a_shared_server_after_a_restart() {
    let cluster = small_cluster();
    leave_free(&cluster, 22);
    let node = hasty_node(&cluster).await;
    let mut queues = Queues::create(node.address, &[HUB], 10, 20_000).await;
    queues.fill(30).await;
    node.stop().await;

    let node = hasty_node(&cluster).await;
    queues.address = node.address;
    queues.drain().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn workers_drain_their_backlogs_after_another_application_has_taken_half_of_the_reserve() {
    let cluster = small_cluster();
    leave_free(&cluster, 30);
    let node = hasty_node(&cluster).await;
    let mut queues = Queues::create(node.address, &[HUB], 3, 50_000).await;
    queues.fill(1).await;
    wait_for_trim(&cluster).await;
    leave_free(&cluster, 7);
    node.wait_for_line("/api/health", FULL).await;
    queues.complete_all().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_message_is_refused_unless_its_pages_fit_into_their_stream() {
    let accounts = "accounts { A { jetstream { max_bytes_required: true, max_file: 1024MB, \
                    disk_max_stream_bytes: 8MB }, users: [{ user: ann }] } }\nno_auth_user: ann";
    let cluster = Cluster::on(Nats::start_with(1, accounts).unwrap(), "");
    let node = cluster.node("a").await;
    let mut queues = Queues::create(node.address, &[HUB], 30, 500_000).await;
    assert!(!queues.send(0).await);
    queues.job_bytes = 1_000;
    assert!(queues.send(0).await);
}
