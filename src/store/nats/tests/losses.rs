//! History loss stays recorded until the hub is removed, and other failures are not mistaken for it.

use oncewire_proxy::{Action, Proxy};

use super::*;

async fn is_lost(settings: NatsSettings) -> bool {
    connect(settings)
        .await
        .open(&hub())
        .await
        .is_err_and(|error| error.is_history_lost())
}

async fn wait_for_failure(log: &NatsLog) -> StoreError {
    timeout(
        LONG_TIMEOUTS.operation,
        log.fetcher.wait_for(|_| None::<()>),
    )
    .await
    .unwrap()
    .unwrap_err()
}

/// Appends records, then disconnects the log from NATS until the proxy accepts connections again.
async fn append_and_disconnect(nats: &Nats, numbers: Range<u64>) -> (Proxy, Arc<NatsLog>) {
    let proxy = Proxy::start("127.0.0.1:0".parse().unwrap(), nats.address(0))
        .await
        .unwrap();
    let log = connect_log(NatsSettings {
        urls: vec![format!("nats://{}", proxy.address())],
        ..settings(nats)
    })
    .await;
    log.append(records(numbers)).await.unwrap();
    proxy.refuse(u64::MAX);
    proxy.inject_all(Action::CutRst);
    log.health()
        .wait_for(|health| !health.is_connected)
        .await
        .unwrap();
    (proxy, log)
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_rolled_back_and_regrown_log_stays_lost_even_if_its_loss_entry_is_deleted() {
    let mut nats = Nats::start(1).unwrap();
    connect_log(settings(&nats))
        .await
        .append(records(0..1))
        .await
        .unwrap();
    nats.back_up().and_then(|()| nats.restart_all()).unwrap();
    let (proxy, witness) = append_and_disconnect(&nats, 1..2).await;
    let end = witness.bounds().await.unwrap().end;
    nats.roll_back().and_then(|()| nats.restart_all()).unwrap();
    let store = connect(settings(&nats)).await;
    let unaware = open(&store).await;
    for n in 10..13 {
        unaware.append(records(n..n + 1)).await.unwrap();
    }
    // Only a reply from the stream leader can reveal the difference.
    reconfigure(&nats, json!({ "allow_direct": false }));

    proxy.refuse(0);
    for log in [&witness, &unaware] {
        assert!(fails_with(
            Err::<(), _>(wait_for_failure(log).await),
            "history is lost: message 2 has changed"
        ));
    }
    assert_eq!(
        witness.bounds().await.unwrap().end,
        end,
        "no record of the other history was accepted"
    );
    nats.request("$JS.API.STREAM.DELETE.OW_KEYS", "").unwrap();
    // A new tool each time, because one that opens the hub before the loss is recorded again keeps that log.
    eventually(async || {
        let tool = NatsStore::connect_as_tool(settings(&nats)).await.unwrap();
        tool.open(&hub())
            .await
            .err()
            .filter(StoreError::is_history_lost)
    })
    .await;
    assert!(is_lost(settings(&nats)).await);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_missed_a_removal_records_no_loss() {
    let nats = Nats::start(1).unwrap();
    let (proxy, late) = append_and_disconnect(&nats, 0..1).await;
    NatsStore::connect_as_tool(settings(&nats))
        .await
        .unwrap()
        .remove(&hub())
        .await
        .unwrap();
    let store = connect(settings(&nats)).await;
    let next = open(&store).await;
    proxy.refuse(0);
    assert!(wait_for_failure(&late).await.is_history_lost());
    assert!(!is_lost(settings(&nats)).await);
    assert!(store.losses.problems().await.unwrap().is_empty());
    next.append(records(0..1)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_cluster_stream_that_was_deleted_while_no_gateway_ran_puts_older_hubs_in_doubt() {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    open(&store).await;
    store.close().await.unwrap();
    nats.request("$JS.API.STREAM.DELETE.OW_CLUSTER", "")
        .unwrap();

    let store = connect(settings(&nats)).await;
    assert!(store.losses.problems().await.unwrap()[0].contains("hub chat: "));
    assert!(fails_with(
        store.open(&hub()).await,
        "the cluster stream went back in time"
    ));
    store.remove(&hub()).await.unwrap();
    open(&store).await;
    assert!(!is_lost(settings(&nats)).await);
}
