//! Rejected logins, servers and streams; history loss; probes; and the report.

use std::fs;

use time::OffsetDateTime;

use super::*;
use crate::store::ProbeResult;
use crate::store::nats::client::connection::SUBSCRIPTIONS_MAX;
use crate::store::nats::cluster::send_probe;

async fn expect_misconfigured(settings: NatsSettings, advice: &str) {
    let opened = async {
        NatsStore::connect_with(settings, BootId(1), LONG_TIMEOUTS)
            .await?
            .open(&hub())
            .await
    };
    let cause = opened.await.err().expect(advice).cause;
    assert!(
        matches!(&cause, StoreErrorCause::Misconfigured(text) if text.contains(advice) && !text.contains("hush")),
        "{cause}"
    );
}

const STREAMS: [&str; 4] = [STREAM, "OW_CLUSTER", "OW_CHECKPOINTS", "OW_KEYS"];

#[tokio::test]
#[ignore = "needs nats-server"]
async fn misconfigured_servers_and_streams_are_refused_with_advice() {
    let nats = Nats::start(1).unwrap();
    let good = || NatsSettings {
        monitor_urls: nats.monitor_urls(),
        ..settings(&nats)
    };
    expect_misconfigured(
        NatsSettings {
            replicas: 3,
            ..good()
        },
        "run three NATS servers",
    )
    .await;
    let largest = (8 << 20) - (64 << 10);
    expect_misconfigured(
        NatsSettings {
            message_bytes_max: largest + 1,
            ..good()
        },
        "raise it to 8388609",
    )
    .await;
    let one_down = [nats.monitor_urls(), vec!["http://127.0.0.1:1".to_owned()]].concat();
    connect_log(NatsSettings {
        message_bytes_max: largest,
        monitor_urls: one_down,
        ..good()
    })
    .await;
    expect_misconfigured(
        NatsSettings {
            replicas: 3,
            ..good()
        },
        "--replicas 3",
    )
    .await;
    reconfigure(&nats, json!({ "max_msgs": 10 }));
    expect_misconfigured(good(), "OW_H_chat has max_msgs = 10: set it to -1").await;
    reconfigure(&nats, json!({ "metadata": {} }));
    expect_misconfigured(good(), "not created by Oncewire").await;
    reconfigure(&nats, json!({ "metadata": { "format": "10" } }));
    assert!(fails_with(
        connect(good()).await.open(&hub()).await,
        "format version 10 is unknown"
    ));

    let unsynced_nats = Nats::start_with(1, "jetstream {}").unwrap();
    expect_misconfigured(
        NatsSettings {
            monitor_urls: unsynced_nats.monitor_urls(),
            ..settings(&unsynced_nats)
        },
        "set `sync_interval: always`",
    )
    .await;
    for (version, is_old) in [
        ("2.9.10", true),
        ("2.14.9", true),
        ("", true),
        ("2.15.0-RC.1", false),
        ("3.0.0", false),
    ] {
        assert_eq!(
            fails_with(
                validation::check_server(&good(), "n0", version, 8 << 20),
                "upgrade it to 2.15"
            ),
            is_old,
            "{version}"
        );
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn streams_of_an_older_layout_are_refused_and_stay_untouched() {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    store.open(&hub()).await.unwrap();
    store.close().await.unwrap();
    let call = |operation: &str, stream: &str, body: &str| {
        let response = nats
            .request(&format!("$JS.API.STREAM.{operation}.{stream}"), body)
            .unwrap();
        assert!(response["error"].is_null(), "{response}");
        response
    };
    for stream in STREAMS {
        let mut config = call("INFO", stream, "")["config"].take();
        config["metadata"]["format"] = "7".into();
        call("UPDATE", stream, &config.to_string());
    }
    let snapshot = || {
        let mut streams = Vec::new();
        for stream in STREAMS {
            let subject = format!("$JS.API.STREAM.INFO.{stream}");
            let mut info = nats.request(&subject, "").unwrap();
            streams.push((info["config"].take(), info["state"].take()));
        }
        streams
    };
    let text = "format version 7 is unknown; this build reads version 9. The data is unchanged: to read it, build Oncewire from \
                commit 37477e2b";
    let before = snapshot();
    let tool = NatsStore::connect_as_tool(settings(&nats)).await;
    assert!(fails_with(tool, text));
    assert_eq!(snapshot(), before);
    // Streams that are missing are not created, as long as one is left.
    for deleted in ["OW_CHECKPOINTS", "OW_KEYS", "OW_CLUSTER", STREAM] {
        let before = snapshot();
        let gateway = NatsStore::connect_with(settings(&nats), BootId(1), LONG_TIMEOUTS).await;
        assert!(fails_with(gateway, text), "before deleting {deleted}");
        let restore = NatsStore::connect_to_restore(settings(&nats)).await;
        assert!(fails_with(restore, text), "before deleting {deleted}");
        assert_eq!(snapshot(), before, "before deleting {deleted}");
        call("DELETE", deleted, "");
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn layout_8_is_upgraded_only_once_its_gateways_have_stopped() {
    let nats = Nats::start(1).unwrap();
    let old_gateway = connect(settings(&nats)).await;
    old_gateway.open(&hub()).await.unwrap();
    let config_of = |stream: &str| {
        let subject = format!("$JS.API.STREAM.INFO.{stream}");
        nats.request(&subject, "").unwrap()["config"].take()
    };
    for stream in STREAMS {
        let mut config = config_of(stream);
        config["metadata"]["format"] = "8".into();
        let subject = format!("$JS.API.STREAM.UPDATE.{stream}");
        nats.request(&subject, &config.to_string()).unwrap();
    }
    let upgraded_streams = || {
        let mut streams = STREAMS.to_vec();
        streams.retain(|stream| config_of(stream)["metadata"]["format"] != "8");
        streams
    };
    let connect_new = || NatsStore::connect_with(settings(&nats), BootId(2), LONG_TIMEOUTS);
    let advice = "stop all of them, and then start the new ones";
    assert!(fails_with(connect_new().await, advice));
    let restore = NatsStore::connect_to_restore(settings(&nats)).await;
    assert!(fails_with(restore, advice));
    assert!(upgraded_streams().is_empty());

    old_gateway.close().await.unwrap();
    let first = eventually(async || connect_new().await.ok()).await;
    assert_eq!(upgraded_streams(), ["OW_KEYS"]);
    assert!(first.open(&hub()).await.unwrap().began_in_old_format());
    let second = connect_new().await.unwrap();
    let new_hub = HubName::new("newer").unwrap();
    assert!(!second.open(&new_hub).await.unwrap().began_in_old_format());
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn streams_have_the_settings_of_layout_version_9() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    log.prepare_pages().await.unwrap();
    let call = |operation: &str, stream: &str, body: &str| {
        let response = nats
            .request(&format!("$JS.API.STREAM.{operation}.{stream}"), body)
            .unwrap();
        assert!(response["error"].is_null(), "{response}");
        response
    };
    for (name, subject, is_log, max_age, max_msgs_per_subject) in [
        (STREAM, "ow.log.chat.EPOCH", true, 0_u64, -1),
        (
            "OW_CLUSTER",
            "ow.cluster.EPOCH",
            true,
            3_600_000_000_000,
            -1,
        ),
        ("OW_CHECKPOINTS", "ow.cp.>", false, 0, -1),
        ("OW_PAGES", "ow.page.>", false, 0, -1),
        ("OW_KEYS", "ow.keys.>", false, 0, 1),
    ] {
        let actual = call("INFO", name, "")["config"].take();
        let epoch = actual["metadata"]["epoch"].as_str().unwrap();
        let subject = subject.replace("EPOCH", epoch);
        let mut config = json!({
            "name": name, "subjects": [subject], "num_replicas": 1, "storage": "file", "retention": "limits",
            "max_age": max_age, "max_bytes": -1, "max_msgs": -1, "max_msgs_per_subject": max_msgs_per_subject,
            "max_msg_size": -1, "allow_direct": true, "deny_delete": true, "deny_purge": false, "sealed": false,
            "metadata": { "format": "9", "epoch": epoch },
        });
        if is_log {
            config["republish"] = json!({ "src": subject, "dest": format!("ow.live.{epoch}") });
        }
        // Let the server fill in its defaults, so that every setting is compared.
        call("DELETE", name, "");
        assert_eq!(call("CREATE", name, &config.to_string())["config"], actual);
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn every_change_to_a_fixed_stream_setting_is_detected() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    let original = stream_request(&nats, "INFO", "");
    let check = |key: &str, value: Value| {
        let mut info = original.clone();
        info["config"][key] = value;
        StreamKind::Hub(hub()).check(
            &log.fetcher.connection().settings,
            &serde_json::from_value(info).unwrap(),
        )
    };
    let mut headers_only = original["config"]["republish"].clone();
    headers_only["headers_only"] = json!(true);
    for (key, value) in [
        ("subjects", json!(["other"])),
        ("storage", json!("memory")),
        ("retention", json!("interest")),
        ("max_age", json!(1)),
        ("max_bytes", json!(1)),
        ("max_msgs", json!(1)),
        ("max_msgs_per_subject", json!(1)),
        ("max_msg_size", json!(1)),
        ("allow_direct", json!(false)),
        ("deny_delete", json!(false)),
        ("deny_purge", json!(true)),
        ("sealed", json!(true)),
        ("republish", Value::Null),
        ("republish", headers_only),
    ] {
        assert!(
            fails_with(check(key, value.clone()), &format!("has {key} = ")),
            "{key} = {value}"
        );
    }
    assert_eq!(
        (
            check("num_replicas", json!(3)),
            check("description", json!("x"))
        ),
        (Ok(()), Ok(()))
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_storage_limit_of_the_account_is_measured() {
    let accounts = "accounts { A { jetstream { max_file: 9000000 }, users: [{ user: ann }] } }\nno_auth_user: ann";
    let nats = Nats::start_with(1, accounts).unwrap();
    let space = Arc::clone(&connect(settings(&nats)).await.connection.space);
    eventually(async || {
        space
            .measure_all()
            .map(|()| (space.capacity() == 9_000_000).then_some(()))
            .await
    })
    .await;
}

fn start_with_max_subscriptions(limit: usize) -> Nats {
    let account = format!(
        "jetstream: enabled, limits {{ max_subscriptions: {limit} }}, users: [{{ user: ann }}]"
    );
    let accounts = format!("accounts {{ A {{ {account} }} }}\nno_auth_user: ann");
    Nats::start_with(1, &accounts).unwrap()
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn more_hubs_need_no_more_nats_subscriptions() {
    let nats = start_with_max_subscriptions(SUBSCRIPTIONS_MAX);
    let store = connect(settings(&nats)).await;
    for n in 0..12 {
        let hub = HubName::new(&format!("h{n}")).unwrap();
        let log = store.open_log(hub).await.unwrap();
        log.append(records(0..1)).await.unwrap();
        let source = &log.fetcher.source;
        let read = async || source.stream.read_direct(&source.subject, 1, 1000).await;
        eventually(async || read().await.ok()?.pop()).await;
    }
    let probe = send_probe(&store.connection, None).await;
    assert_ne!(probe, ProbeResult::NoResponders);
    assert!(!nats.log(0).contains("maximum subscriptions"));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_start_with_too_few_nats_subscriptions_names_the_limit() {
    for limit in [1, SUBSCRIPTIONS_MAX - 1] {
        let nats = start_with_max_subscriptions(limit);
        expect_misconfigured(settings(&nats), "raise max_subscriptions").await;
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_password_and_tls_ca_are_used_and_wrong_ones_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    for name in ["other", "own"] {
        let certificate = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        fs::write(path(name), certificate.cert.pem()).unwrap();
        fs::write(path("key"), certificate.signing_key.serialize_pem()).unwrap();
    }
    let extra = format!(
        "authorization {{ user: ann, password: right, timeout: 180 }}\ntls {{ cert_file: {:?}, key_file: {:?}, timeout: 180 }}",
        path("own"),
        path("key")
    );
    let nats = Nats::start_with(1, &extra).unwrap();
    let with = |password: &str, authority| NatsSettings {
        user_and_password: Some(("ann".to_owned(), crate::config::Secret::new(password))),
        tls_ca: Some(path(authority)),
        ..settings(&nats)
    };
    connect_log(with("right", "own"))
        .await
        .append(records(0..1))
        .await
        .unwrap();
    expect_misconfigured(with("hush", "own"), "nats_password").await;
    expect_misconfigured(with("right", "other"), "nats_tls_ca").await;
    expect_misconfigured(
        NatsSettings {
            credentials: Some(path("key")),
            ..settings(&nats)
        },
        "nats_credentials",
    )
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_hub_limit_applies_across_gateways() {
    let nats = Nats::start(1).unwrap();
    let few = NatsSettings {
        hubs_max: 3,
        ..settings(&nats)
    };
    connect_log(few.clone()).await;
    let store = connect(few).await;
    let opened =
        join_all((0..6).map(|n| store.open(&HubName::new(&format!("h{n}")).unwrap()))).await;
    let refusals = opened
        .into_iter()
        .filter_map(Result::err)
        .map(|error| error.cause);
    assert_eq!(
        Vec::from_iter(refusals),
        vec![StoreErrorCause::TooManyHubs(3); 4]
    );
    assert_eq!(store.hubs().await.unwrap().len(), 3);
    open(&store).await;
}

/// Writes two batches, calls `damage` with the stream's settings, and expects both a running and a starting
/// gateway to fail with `evidence`.
async fn expect_loss(evidence: &str, damage: impl FnOnce(&Nats, Value)) {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    for n in 0..2 {
        open(&store).await.append(records(n..n + 1)).await.unwrap();
    }
    let running = connect_log(settings(&nats)).await;
    let mut tail = running.tail(running.fetch_end().await.unwrap());
    store.close_hub(&hub(), Time(0)).await.unwrap();
    damage(&nats, stream_request(&nats, "INFO", "")["config"].take());

    let (read, opened) = tokio::join!(
        timeout(LONG_TIMEOUTS.operation, tail.next()),
        store.open(&hub())
    );
    let running_error = read.unwrap().unwrap().unwrap_err();
    let starting_error = opened.err().unwrap();
    assert!(running_error.is_history_lost() && starting_error.is_history_lost());
    for text in [running_error.to_string(), starting_error.to_string()] {
        assert!(
            text.contains(evidence) && text.contains("oncewire log repair --discard"),
            "{text}"
        );
    }
    assert!(store.exists(&hub()).await.unwrap() && store.hubs().await.unwrap() == [hub()]);
    store.remove(&hub()).await.unwrap();
    assert_ne!(open(&store).await.epoch().await, running.epoch().await);
    assert!(
        running
            .append(records(2..3))
            .await
            .unwrap_err()
            .is_history_lost()
    );
}

fn recreate_stream(nats: &Nats, config: Value) {
    stream_request(nats, "DELETE", "");
    stream_request(nats, "CREATE", &config.to_string());
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_wiped_restored_or_replaced_stream_fails_open_logs_and_cannot_be_opened() {
    tokio::join!(
        expect_loss("the stream is gone", |nats, _| drop(stream_request(
            nats, "DELETE", ""
        ))),
        expect_loss("the stream was purged", |nats, _| drop(stream_request(
            nats, "PURGE", ""
        ))),
        expect_loss("ends at message 0, but it had message 2", recreate_stream),
        expect_loss("another epoch", |nats, _| reconfigure(
            nats,
            json!({ "metadata": { "format": "9", "epoch": "7" } })
        )),
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_append_to_a_restored_stream_is_never_confirmed() {
    // Without live messages, the server's reply arrives before the fetcher can notice the loss.
    for changes in [json!({}), json!({ "republish": null })] {
        let nats = Nats::start(1).unwrap();
        let writer = connect_log(settings(&nats)).await;
        let reader = connect_log(settings(&nats)).await;
        let mut tail = reader.tail(Offset(0));
        writer.append(records(0..1)).await.unwrap();
        expect_records(&mut tail, 0..1).await;
        reconfigure(&nats, changes);
        recreate_stream(&nats, stream_request(&nats, "INFO", "")["config"].take());
        assert!(fails_with(
            writer.append(records(1..2)).await,
            "history is lost"
        ));
        // The stream has its old length again, so only its content reveals the loss.
        assert!(fails_with(
            timeout(LONG_TIMEOUTS.operation, tail.next())
                .await
                .unwrap()
                .unwrap(),
            "history is lost"
        ));
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn gateways_share_heartbeats_and_answer_probes_until_they_close() {
    let mut nats = Nats::start(1).unwrap();
    let store = NatsStore::connect_with(settings(&nats), BootId(1), LONG_TIMEOUTS)
        .await
        .unwrap();
    let tool = eventually(async || NatsStore::connect_as_tool(settings(&nats)).await.ok()).await;
    let own = store.cluster().unwrap();
    let cluster = tool.cluster().unwrap();
    own.log().append(records(0..1)).await.unwrap();
    let mut heartbeats = cluster.log().tail(cluster.log().fetch_end().await.unwrap());
    own.log().append(records(1..2)).await.unwrap();
    expect_records(&mut heartbeats, 1..2).await;
    assert_eq!(own.clock_skew_ms(), Some(0));
    assert!(fails_with(tool.open(&hub()).await, "there is no hub chat"));

    let wait_for_probe = async |boot, probe| {
        eventually(async || (cluster.probe(BootId(boot)).await == probe).then_some(())).await
    };
    wait_for_probe(1, ProbeResult::Alive).await;
    wait_for_probe(2, ProbeResult::NoResponders).await;
    assert!(tool.has_gateways().await);
    store.close().await.unwrap();
    wait_for_probe(1, ProbeResult::NoResponders).await;

    // Simulates an hour without gateways.
    nats.request("$JS.API.STREAM.PURGE.OW_CLUSTER", "").unwrap();
    let later = connect(settings(&nats)).await.cluster().unwrap().log();
    let mut heartbeats = later.tail(later.fetch_end().await.unwrap());
    later.append(records(2..3)).await.unwrap();
    expect_records(&mut heartbeats, 2..3).await;
    nats.kill(0);
    assert_eq!(cluster.probe(BootId(2)).await, ProbeResult::Unknown);
}

#[test]
fn a_slow_response_is_not_mistaken_for_clock_skew() {
    let at = |seconds| OffsetDateTime::from_unix_timestamp(seconds).unwrap();
    let skew = |requested_at, responded_at| {
        client::stream::clock_skew_ms(at(requested_at), "1970-01-01T00:01:40.5Z", at(responded_at))
    };
    assert_eq!(
        [skew(70, 130), skew(112, 130), skew(70, 90)],
        [Some(0), Some(11_500), Some(-10_500)]
    );
}
