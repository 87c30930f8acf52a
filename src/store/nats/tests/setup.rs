//! Logins, servers and streams that are refused, lost histories, probes and the report.

use std::fs;

use time::OffsetDateTime;

use super::*;

async fn expect_unfit(settings: NatsSettings, advice: &str) {
    let opened = async { NatsStore::connect_with(settings, BootId(1), PATIENT).await?.open(&hub()).await };
    let cause = opened.await.err().expect(advice).cause;
    assert!(
        matches!(&cause, StoreErrorCause::Unfit(text) if text.contains(advice) && !text.contains("hush")),
        "{cause}"
    );
}

#[tokio::test]
async fn unfit_servers_and_streams_are_refused_with_what_to_do() {
    let nats = Nats::start(1).unwrap();
    let good = || NatsSettings { monitor_urls: nats.monitor_urls(), ..settings(&nats) };
    expect_unfit(NatsSettings { allow_single_replica: false, ..good() }, "set allow_single_replica").await;
    expect_unfit(NatsSettings { replicas: 3, ..good() }, "run three NATS servers").await;
    let largest = (8 << 20) - (64 << 10);
    expect_unfit(NatsSettings { message_bytes_max: largest + 1, ..good() }, "raise it to 8388609").await;
    let one_down = [nats.monitor_urls(), vec!["http://127.0.0.1:1".to_owned()]].concat();
    gateway(NatsSettings { message_bytes_max: largest, monitor_urls: one_down, ..good() }).await;
    expect_unfit(NatsSettings { replicas: 3, ..good() }, "--replicas 3").await;
    reconfigure(&nats, json!({ "max_msgs": 10 }));
    expect_unfit(good(), "OW_H_chat has max_msgs = 10: set it to -1").await;
    reconfigure(&nats, json!({ "metadata": {} }));
    expect_unfit(good(), "not made by Oncewire").await;
    reconfigure(&nats, json!({ "metadata": { "format": "2" } }));
    assert!(says(connect(good()).await.open(&hub()).await, "format version 2 is unknown"));

    let lazy = Nats::start_with(1, "jetstream {}").unwrap();
    expect_unfit(
        NatsSettings { monitor_urls: lazy.monitor_urls(), ..settings(&lazy) },
        "set `sync_interval: always`",
    )
    .await;
    for (version, is_old) in
        [("2.9.10", true), ("2.14.9", true), ("", true), ("2.15.0-RC.1", false), ("3.0.0", false)]
    {
        assert_eq!(
            says(fitness::check_server(&good(), "n0", version, 8 << 20), "upgrade it to 2.15"),
            is_old,
            "{version}"
        );
    }
}

#[tokio::test]
async fn a_password_and_an_authority_are_used_and_wrong_ones_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    for name in ["other", "own"] {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        fs::write(path(name), made.cert.pem()).unwrap();
        fs::write(path("key"), made.signing_key.serialize_pem()).unwrap();
    }
    let extra = format!(
        "authorization {{ user: ann, password: right, timeout: 180 }}\ntls {{ cert_file: {:?}, key_file: {:?}, timeout: 180 }}",
        path("own"),
        path("key")
    );
    let nats = Nats::start_with(1, &extra).unwrap();
    let with = |password: &str, authority| NatsSettings {
        user_and_password: Some(("ann".to_owned(), password.to_owned())),
        tls_ca: Some(path(authority)),
        ..settings(&nats)
    };
    gateway(with("right", "own")).await.append(records(0..1)).await.unwrap();
    expect_unfit(with("hush", "own"), "nats_password").await;
    expect_unfit(with("right", "other"), "nats_tls_ca").await;
    expect_unfit(NatsSettings { credentials: Some(path("key")), ..settings(&nats) }, "nats_credentials")
        .await;
}

#[tokio::test]
async fn hubs_are_counted_over_all_gateways() {
    let nats = Nats::start(1).unwrap();
    let few = NatsSettings { hubs_max: 3, ..settings(&nats) };
    gateway(few.clone()).await;
    let store = connect(few).await;
    let opened = join_all((0..6).map(|n| store.open(&HubName::new(&format!("h{n}")).unwrap()))).await;
    let refusals = opened.into_iter().filter_map(Result::err).map(|error| error.cause);
    assert_eq!(Vec::from_iter(refusals), vec![StoreErrorCause::TooManyHubs(3); 4]);
    assert_eq!(store.hubs().await.unwrap().len(), 3);
    open(&store).await;
}

/// Writes two groups, lets `damage` loose on the stream, and expects a running gateway and a starting one to say `evidence`.
/// The damage is given the stream's settings.
async fn expect_loss(evidence: &str, damage: impl FnOnce(&Nats, Value)) {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    for n in 0..2 {
        open(&store).await.append(records(n..n + 1)).await.unwrap();
    }
    let running = gateway(settings(&nats)).await;
    let mut tail = running.tail(running.end_now().await.unwrap());
    store.close_hub(&hub(), Time(0)).await.unwrap();
    damage(&nats, on_stream(&nats, "INFO", "")["config"].take());

    let (read, opened) = tokio::join!(timeout(PATIENT.give_up, tail.next()), store.open(&hub()));
    let (running_error, starting_error) = (read.unwrap().unwrap().unwrap_err(), opened.err().unwrap());
    assert!(running_error.is_lost() && starting_error.is_lost());
    for text in [running_error.to_string(), starting_error.to_string()] {
        assert!(text.contains(evidence) && text.contains("oncewire log new-epoch"), "{text}");
    }
    assert!(store.exists(&hub()).await.unwrap() && store.hubs().await.unwrap() == [hub()]);
    store.remove(&hub()).await.unwrap();
    assert_ne!(open(&store).await.epoch().await, running.epoch().await);
    assert!(running.append(records(2..3)).await.unwrap_err().is_lost());
}

fn empty_again(nats: &Nats, config: Value) {
    on_stream(nats, "DELETE", "");
    on_stream(nats, "CREATE", &config.to_string());
}

#[tokio::test]
async fn a_stream_that_was_wiped_restored_or_replaced_ends_an_open_log_and_is_refused_at_a_start() {
    tokio::join!(
        expect_loss("the stream is gone", |nats, _| drop(on_stream(nats, "DELETE", ""))),
        expect_loss("the stream was purged", |nats, _| drop(on_stream(nats, "PURGE", ""))),
        expect_loss("ends at message 0, but it had message 2", empty_again),
        expect_loss("another epoch", |nats, _| reconfigure(
            nats,
            json!({ "metadata": { "format": "1", "epoch": "7" } })
        )),
    );
}

#[tokio::test]
async fn an_append_to_a_restored_stream_is_never_confirmed() {
    // Without live messages, the server's answer comes before the feed can notice anything.
    for changes in [json!({}), json!({ "republish": null })] {
        let nats = Nats::start(1).unwrap();
        let (writer, reader) = (gateway(settings(&nats)).await, gateway(settings(&nats)).await);
        let mut tail = reader.tail(Offset(0));
        writer.append(records(0..1)).await.unwrap();
        expect(&mut tail, 0..1).await;
        reconfigure(&nats, changes);
        empty_again(&nats, on_stream(&nats, "INFO", "")["config"].take());
        assert!(says(writer.append(records(1..2)).await, "history is lost"));
        // The stream is as long as it was, so only its content tells.
        assert!(says(timeout(PATIENT.give_up, tail.next()).await.unwrap().unwrap(), "history is lost"));
    }
}

#[tokio::test]
async fn gateways_share_beats_and_answer_probes_until_they_close() {
    let mut nats = Nats::start(1).unwrap();
    let store = NatsStore::connect_with(settings(&nats), BootId(1), PATIENT).await.unwrap();
    let tool = eventually(async || NatsStore::observe(settings(&nats)).await.ok()).await;
    let (own, cluster) = (store.cluster().unwrap(), tool.cluster().unwrap());
    own.log().append(records(0..1)).await.unwrap();
    let mut beats = cluster.log().tail(cluster.log().end_now().await.unwrap());
    own.log().append(records(1..2)).await.unwrap();
    expect(&mut beats, 1..2).await;
    assert_eq!(own.clock_skew_ms(), Some(0));
    assert!(says(tool.open(&hub()).await, "there is no hub chat"));

    let finds = async |boot, probe| {
        eventually(async || (cluster.probe(BootId(boot)).await == probe).then_some(())).await
    };
    finds(1, Probe::Alive).await;
    finds(2, Probe::NobodyThere).await;
    assert!(tool.has_gateways().await);
    store.close().await.unwrap();
    finds(1, Probe::NobodyThere).await;

    // As after an hour without gateways.
    nats.request("$JS.API.STREAM.PURGE.OW_CLUSTER", "").unwrap();
    let later = connect(settings(&nats)).await.cluster().unwrap().log();
    let mut beats = later.tail(later.end_now().await.unwrap());
    later.append(records(2..3)).await.unwrap();
    expect(&mut beats, 2..3).await;
    nats.kill(0);
    assert_eq!(cluster.probe(BootId(2)).await, Probe::Unknown);
}

#[test]
fn a_slow_answer_is_not_taken_for_a_wrong_clock() {
    let at = |seconds| OffsetDateTime::from_unix_timestamp(seconds).unwrap();
    let skew = |asked, answered| stream::clock_skew_ms(at(asked), "1970-01-01T00:01:40.5Z", at(answered));
    assert_eq!([skew(70, 130), skew(112, 130), skew(70, 90)], [Some(0), Some(11_500), Some(-10_500)]);
}
