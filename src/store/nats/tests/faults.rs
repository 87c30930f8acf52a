//! Lost replies, lost messages, and servers that die, freeze or lag.

use async_nats::{HeaderMap, header};
use oncewire_proxy::{Action, Direction, Proxy};

use super::*;
use crate::store::nats::client::router::Router;
use crate::store::nats::client::standby::FAKE_DNS;
use crate::store::nats::client::stream::StreamInfo;
use crate::store::nats::layout::live_subject;

/// Timeouts that resend a batch as quickly as a real gateway does.
const QUICK_RESEND_TIMEOUTS: Timeouts = Timeouts {
    resend: Duration::from_secs(1),
    ..LONG_TIMEOUTS
};

async fn connect_through_proxy(nats: &Nats, timeouts: Timeouts) -> (Proxy, Arc<NatsLog>) {
    let proxy = Proxy::start("127.0.0.1:0".parse().unwrap(), nats.address(0))
        .await
        .unwrap();
    let settings = NatsSettings {
        urls: vec![format!("nats://{}", proxy.address())],
        ..settings(nats)
    };
    (proxy, connect_log_with(settings, timeouts).await)
}

async fn cut_off(proxy: &Proxy, log: &NatsLog) {
    proxy.refuse(u64::MAX);
    proxy.inject_all(Action::CutRst);
    log.health()
        .wait_for(|health| !health.is_connected)
        .await
        .unwrap();
}

/// Returns the numbers of all records in the log, without duplicates.
async fn deduplicated_numbers(log: &NatsLog) -> Vec<u64> {
    let end = eventually(async || log.fetch_end().await.ok()).await;
    let mut tail = log.tail(Offset(0));
    let mut numbers = Vec::new();
    let mut next = Offset(0);
    while next < end {
        for (offset, record) in tail.next().await.unwrap().unwrap() {
            next = Offset(offset.0 + 1);
            if !numbers.contains(&record.time.0) {
                numbers.push(record.time.0);
            }
        }
    }
    numbers
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_append_in_doubt_never_fails_and_an_unsent_one_fails_definitely() {
    let nats = Nats::start(1).unwrap();
    let short_timeouts = Timeouts {
        resend: Duration::from_millis(100),
        operation: Duration::from_secs(1),
    };
    let (proxy, log) = connect_through_proxy(&nats, short_timeouts).await;
    let witness = connect_log(settings(&nats)).await;
    proxy.stall(Direction::ServerToClient);
    let mut in_doubt = log.append(records(0..1));
    assert_eq!(
        witness.tail(Offset(0)).next().await.unwrap().unwrap()[0]
            .1
            .time
            .0,
        0
    );
    cut_off(&proxy, &log).await;
    assert_eq!(
        log.append(records(1..2)).await.unwrap_err().certainty,
        FailureCertainty::Definite
    );
    assert!((&mut in_doubt).now_or_never().is_none());
    proxy.resume(Direction::ServerToClient);
    proxy.refuse(0);
    in_doubt.await.unwrap();

    // The number of a batch that definitely failed is reused.
    cut_off(&proxy, &log).await;
    assert_eq!(
        log.append(records(2..3)).await.unwrap_err().certainty,
        FailureCertainty::Definite
    );
    assert!(log.fetch_end().await.is_err());
    proxy.refuse(0);
    eventually(async || log.append(records(3..4)).await.ok()).await;
    assert_eq!(deduplicated_numbers(&witness).await, [0, 3]);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn records_stored_while_a_gateway_was_disconnected_reach_its_tail() {
    let nats = Nats::start(1).unwrap();
    let (proxy, reader) = connect_through_proxy(&nats, LONG_TIMEOUTS).await;
    let writer = connect_log(settings(&nats)).await;
    let mut tail = reader.tail(Offset(0));
    cut_off(&proxy, &reader).await;
    // More messages than one read returns.
    let count = client::router::ROUTE_MESSAGES_MAX as u64 + 10;
    for n in 0..count {
        writer.append(records(n..n + 1)).await.unwrap();
    }
    proxy.refuse(0);
    expect_records(&mut tail, 0..count).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_log_end_includes_records_that_were_not_republished() {
    let nats = Nats::start(1).unwrap();
    let writer = connect_log(settings(&nats)).await;
    let reader = connect_log(settings(&nats)).await;
    reconfigure(&nats, json!({ "republish": null }));
    for n in 0..5 {
        writer.append(records(n..n + 1)).await.unwrap();
        assert_eq!(
            reader.fetch_end().await.unwrap(),
            writer.bounds().await.unwrap().end
        );
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_wiped_server_is_rebuilt_and_then_covers_the_failure_of_another() {
    let mut nats = Nats::start(3).unwrap();
    let log = connect_log_with(settings(&nats), QUICK_RESEND_TIMEOUTS).await;
    log.append(records(0..100)).await.unwrap();
    let wiped = (nats.leader_of(STREAM).unwrap() + 1) % 3;
    nats.wipe(wiped).unwrap();
    log.append(records(100..200)).await.unwrap();
    nats.restart(wiped).unwrap();
    nats.wait_until_healthy().unwrap();
    log.append(records(200..300)).await.unwrap();
    let is_rebuilt = |info: &StreamInfo| {
        info.cluster
            .replicas
            .iter()
            .all(|replica| replica.current && replica.lag.unwrap_or(0) == 0)
    };
    eventually(async || {
        log.fetcher
            .source
            .stream
            .info()
            .await
            .ok()?
            .filter(is_rebuilt)
    })
    .await;
    nats.kill((wiped + 1) % 3);
    log.append(records(300..400)).await.unwrap();
    assert_eq!(deduplicated_numbers(&log).await, Vec::from_iter(0..400));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn hub_lookups_are_limited_and_do_not_block_appends() {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let unknown = HubName::new("unknown").unwrap();
    let mut lookups = Vec::from_iter((0..=LOOKUPS_MAX).map(|_| store.exists(&unknown)));
    for (index, lookup) in lookups.iter_mut().enumerate() {
        assert_eq!(
            store.lookup_permits.available_permits(),
            LOOKUPS_MAX - index
        );
        assert!(lookup.now_or_never().is_none());
    }
    open(&store).await.append(records(0..1)).await.unwrap();
    assert_eq!(
        try_join_all(lookups).await.unwrap(),
        [false; LOOKUPS_MAX + 1]
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_tail_skips_nothing_despite_gaps_in_live_messages_or_a_replica() {
    let nats = Nats::start(1).unwrap();
    let writer = connect_log(settings(&nats)).await;
    let reader = connect_log(settings(&nats)).await;
    let mut tail = reader.tail(Offset(0));
    // The test replaces the server's republishing and direct reads, and serves only message 3.
    reconfigure(&nats, json!({ "republish": null, "allow_direct": false }));
    for n in 0..3 {
        writer.append(records(n..n + 1)).await.unwrap();
    }
    let source = &reader.fetcher.source;
    let third = eventually(async || source.stream.last_message(&source.subject).await.ok()?)
        .await
        .bytes;
    let client = source.stream.connection.client.clone();
    let mut headers = HeaderMap::new();
    headers.insert(header::NATS_SEQUENCE, "3");
    let mut reads = client
        .subscribe("$JS.API.DIRECT.GET.OW_H_chat")
        .await
        .unwrap();
    client
        .publish_with_headers(
            live_subject(&settings(&nats), source.epoch),
            headers.clone(),
            third.clone(),
        )
        .await
        .unwrap();
    tokio::spawn(async move {
        while let Some(inbox) = reads.next().await.and_then(|read| read.reply) {
            client
                .publish_with_headers(inbox.clone(), headers.clone(), third.clone())
                .await
                .unwrap();
            // The server answers this with a status, which ends the batch.
            client
                .publish_with_reply("nobody", inbox, Bytes::new())
                .await
                .unwrap();
        }
    });
    expect_records(&mut tail, 0..3).await;
    expect_records(&mut writer.tail(Offset(0)), 0..3).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_fetcher_that_cannot_fill_a_gap_fails_instead_of_hanging() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log_with(
        settings(&nats),
        Timeouts {
            operation: Duration::from_secs(1),
            ..QUICK_RESEND_TIMEOUTS
        },
    )
    .await;
    reconfigure(
        &nats,
        json!({ "republish": null, "subjects": [log.fetcher.source.subject, "other"] }),
    );
    nats.request("other", "no read returns this").unwrap();
    let read = timeout(LONG_TIMEOUTS.operation, log.tail(Offset(0)).next())
        .await
        .unwrap()
        .unwrap();
    assert!(
        read.as_ref().is_err_and(StoreError::is_fatal)
            && fails_with(read, "next message can't be read")
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn appends_keep_their_order_while_one_leader_is_killed_and_the_next_is_frozen() {
    let mut nats = Nats::start(3).unwrap();
    let writer = connect_log_with(settings(&nats), QUICK_RESEND_TIMEOUTS).await;
    let reader = connect_log(settings(&nats)).await;
    let mut appends = Vec::new();
    for n in 0..200 {
        appends.push(writer.append(records(n..n + 1)));
        tokio::time::sleep(Duration::from_millis(1)).await;
        match n {
            50 => nats.kill(nats.leader_of(STREAM).unwrap()),
            100 => {
                try_join_all(appends.drain(..)).await.unwrap();
                let dead = (0..3).find(|index| nats.pid(*index).is_none()).unwrap();
                let cluster = connect(settings(&nats)).await.cluster().unwrap();
                let is_named =
                    |problem: &String| problem.contains("does not answer: bring it back");
                eventually(async || {
                    cluster
                        .report()
                        .await
                        .ok()?
                        .problems
                        .into_iter()
                        .find(is_named)
                })
                .await;
                nats.restart(dead).unwrap();
                nats.wait_until_healthy().unwrap();
            }
            150 => {
                // The writer must also notice that its own server is frozen.
                let leader = nats.leader_of(STREAM).unwrap();
                let client = &writer.fetcher.source.stream.connection.client;
                while client.server_info().server_name != format!("n{leader}") {
                    client.force_reconnect().await.unwrap();
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                nats.freeze(leader).unwrap();
            }
            _ => {}
        }
    }
    try_join_all(appends).await.unwrap();
    assert_eq!(deduplicated_numbers(&reader).await, Vec::from_iter(0..200));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_unanswered_request_times_out_on_a_busy_link_and_on_a_silent_one() {
    let mut nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let requester = &store.connection.requester;
    let unanswered = || requester.timeout(Duration::from_secs(2), std::future::pending::<()>());
    let traffic = async {
        loop {
            requester.echo().await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        outcome = timeout(LONG_TIMEOUTS.operation, unanswered()) => assert_eq!(outcome, Ok(None)),
        () = traffic => {}
    }
    nats.freeze(0).unwrap();
    let outcome = timeout(LONG_TIMEOUTS.operation, unanswered()).await;
    assert_eq!(outcome, Ok(None));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_read_does_not_wait_for_a_frozen_replica() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    log.append(records(0..1)).await.unwrap();
    let source = &log.fetcher.source;
    // Under this stream name, only the last attempt of a read is forwarded to the real stream.
    let frozen = Stream {
        name: "FROZEN".to_owned(),
        ..source.stream.clone()
    };
    let client = frozen.connection.client.clone();
    let mut requests = client.subscribe("$JS.API.DIRECT.GET.FROZEN").await.unwrap();
    tokio::spawn(async move {
        let mut seen = Vec::new();
        while let Some(request) = requests.next().await {
            seen.push(request.payload.clone());
            if seen.iter().filter(|body| **body == request.payload).count() == 3 {
                let subject = format!("$JS.API.DIRECT.GET.{STREAM}");
                client
                    .publish_with_reply(subject, request.reply.unwrap(), request.payload)
                    .await
                    .unwrap();
            }
        }
    });
    // A slow machine may need several reads. Each has a different limit, so that they can be distinguished.
    let mut bytes_max = 10_000;
    let read = eventually(async || {
        bytes_max += 1;
        frozen
            .read_direct(&source.subject, 1, bytes_max)
            .await
            .ok()?
            .pop()
    });
    assert_eq!(read.await.sequence, 1);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn each_address_of_the_only_url_is_a_server_to_move_to() {
    let directory = tempfile::tempdir().unwrap();
    let authority = directory.path().join("certificate");
    let key = directory.path().join("key");
    // The certificate is not valid for the addresses.
    let certificate = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(&authority, certificate.cert.pem()).unwrap();
    std::fs::write(&key, certificate.signing_key.serialize_pem()).unwrap();
    let tls = format!("tls {{ cert_file: {authority:?}, key_file: {key:?}, timeout: 180 }}");
    let mut nats = Nats::start_with(3, &tls).unwrap();
    // The NATS client's own lookup always leads to server 0.
    let url = format!("tls://localhost:{}", nats.address(0).port());
    let settings = NatsSettings {
        urls: vec![url.clone()],
        tls_ca: Some(authority),
        ..settings(&nats)
    };
    let log = connect_log_with(settings, QUICK_RESEND_TIMEOUTS).await;
    let answer_probes = async |nats: &Nats, index, is_expected| {
        let has_standby = || {
            let page = nats.monitor_page(index, "connz?subs=1").ok()?;
            (page.contains("ow.node.any") == is_expected).then_some(())
        };
        eventually(async || has_standby()).await;
    };

    let addresses = Vec::from_iter((0..3).map(|index| nats.address(index)));
    FAKE_DNS.lock().insert(url.clone(), addresses.clone());
    answer_probes(&nats, 1, true).await;
    answer_probes(&nats, 2, true).await;
    FAKE_DNS.lock().insert(url, addresses[..2].to_vec());
    answer_probes(&nats, 2, false).await;

    nats.cut_routes(0).unwrap();
    let is_cut_off = |page: &String| page.contains("\"num_routes\": 0");
    eventually(async || nats.monitor_page(0, "routez").ok().filter(is_cut_off)).await;
    eventually(async || log.append(records(0..1)).await.ok()).await;
    let server = log.fetcher.connection().client.server_info();
    assert_eq!(server.server_name, "n1");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn routes_of_one_subject_are_independent_and_a_full_one_holds_up_no_other() {
    let nats = Nats::start(1).unwrap();
    let client = async_nats::connect(nats.urls()).await.unwrap();
    let router = Router::start(&client, "t.*".to_owned()).await.unwrap();
    let mut first = router.route("t.busy".to_owned());
    let mut second = router.route("t.busy".to_owned());
    let mut quiet = router.route("t.quiet".to_owned());
    for _ in 0..=client::router::ROUTE_MESSAGES_MAX {
        client.publish("t.busy", "old".into()).await.unwrap();
    }
    client.publish("t.quiet", "other".into()).await.unwrap();
    assert_eq!(quiet.next().await.unwrap().payload, "other");
    assert_eq!(second.next().await.unwrap().payload, "old");

    drop(second);
    first.clear().await;
    client.publish("t.busy", "new".into()).await.unwrap();
    assert_eq!(first.next().await.unwrap().payload, "new");
}

#[test]
fn only_a_leader_in_contact_with_a_majority_is_trusted() {
    let is_trusted = |leader: Option<&str>, silent_seconds: [u64; 2]| {
        let replicas = silent_seconds.map(
            |seconds| json!({ "name": "n", "current": false, "active": seconds * 1_000_000_000 }),
        );
        let config = async_nats::jetstream::stream::Config {
            num_replicas: 3,
            ..Default::default()
        };
        let info = json!({ "config": config, "state": {}, "cluster": { "leader": leader, "replicas": replicas } });
        serde_json::from_value::<StreamInfo>(info)
            .unwrap()
            .is_from_leader()
    };
    assert!(is_trusted(Some("n0"), [2, 60]));
    assert!(!is_trusted(Some("n0"), [3, 60]));
    assert!(!is_trusted(Some("n0"), [0, 0]), "never heard");
    assert!(!is_trusted(None, [1, 1]));
}
