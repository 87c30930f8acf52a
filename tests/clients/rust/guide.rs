//! Runs the programs of docs/clients/oncewire-rust.md and of the crate's README.

use serde_json::json;

use super::support::{Setup, run};
use crate::support::with_timeout;

/// Compiles each sample as a module, and defines `SAMPLES` and `run_sample`.
macro_rules! samples {
    ($($name:ident),+) => {
        $(
            #[allow(clippy::print_stderr, reason = "a sample prints its events and errors")]
            mod $name {
                include!(concat!("samples/", stringify!($name), ".rs"));

                pub fn run() {
                    main().unwrap();
                }
            }
        )+

        /// The samples' sources, in the order of the guide.
        const SAMPLES: &[&str] = &[$(include_str!(concat!("samples/", stringify!($name), ".rs"))),+];

        pub fn run_sample(name: &str) {
            match name {
                $(stringify!($name) => $name::run(),)+
                _ => panic!("no such sample"),
            }
        }
    };
}

samples!(hello, producer, ledger, receipts, worker, room, news);

fn rust_blocks(page: &str) -> Vec<&str> {
    page.split("```rust\n")
        .skip(1)
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect()
}

#[test]
fn the_pages_show_the_samples_that_are_tested() {
    assert_eq!(
        rust_blocks(include_str!("../../../docs/clients/oncewire-rust.md")),
        SAMPLES
    );
    assert_eq!(
        rust_blocks(include_str!("../../../clients/rust/README.md")),
        SAMPLES[..1]
    );
}

#[test]
fn the_short_samples_print_what_the_guide_says() {
    run(Setup::Json, async |hub| {
        for (sample, output) in [
            ("sample hello", "hello"),
            ("sample room", "one long answer, for ann"),
        ] {
            let mut process = hub.spawn(sample);
            assert_eq!(process.line().await, output);
            process.succeeds().await;
        }
    });
}

#[test]
fn the_reader_of_news_prints_its_gaps() {
    run(Setup::Json, async |hub| {
        let mut reader = hub.spawn("sample news");
        reader.wait_for("waiting for news").await;
        hub.publish("news", ["first"]).await;
        reader.wait_for("first").await;
        hub.rest("POST", "users/ann/:closeConnections", "").await;
        assert_eq!(reader.line().await, "direct messages may be missing");
        assert_eq!(reader.line().await, "messages of news may be missing");
    });
}

#[test]
fn the_payments_add_up_although_their_consumers_are_killed() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["receipts"]).await;
        let mut ledger = hub.spawn("sample ledger");
        let mut receipts = hub.spawn("sample receipts");
        ledger.wait_for("balance 0").await;
        receipts.wait_for("waiting for payments").await;
        let mut producer = hub.spawn("sample producer");
        ledger.wait_for("balance 55").await;
        ledger.kill().await;
        receipts.kill().await;
        assert_eq!(producer.line().await, "published 100 payments");
        producer.succeeds().await;
        assert_eq!(
            hub.spawn("sample producer").line().await,
            "published 0 payments"
        );

        let mut ledger = hub.spawn("sample ledger");
        let _receipts = hub.spawn("sample receipts");
        ledger.wait_for("balance 5050").await;
        for amount in 1..=100 {
            let receipt = with_timeout(observer.next_message()).await.unwrap();
            assert_eq!(receipt.text().unwrap(), format!("received {amount}"));
        }
    });
}

#[test]
fn the_ledger_stops_once_if_it_has_lost_its_store() {
    run(Setup::Json, async |hub| {
        let mut ledger = hub.spawn("sample ledger");
        ledger.wait_for("balance 0").await;
        let client = hub.bystander(&[]).await;
        let pay = |amount: u64| with_timeout(client.publish("payments", json!(amount)));
        pay(1).await.unwrap();
        ledger.wait_for("balance 1").await;
        ledger.kill().await;
        std::fs::remove_dir_all(hub.site.path("ledger-session")).unwrap();
        pay(10).await.unwrap();

        assert!(!hub.spawn("sample ledger").has_succeeded().await);
        let mut ledger = hub.spawn("sample ledger");
        ledger.wait_for("balance 1").await;
        pay(100).await.unwrap();
        assert_eq!(ledger.line().await, "balance 101");
    });
}

#[test]
fn the_consumers_skip_malformed_payments() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["receipts"]).await;
        let mut ledger = hub.spawn("sample ledger");
        let mut receipts = hub.spawn("sample receipts");
        ledger.wait_for("balance 0").await;
        receipts.wait_for("waiting for payments").await;
        let too_much = u64::MAX.to_string();
        let malformed = include_str!("../../tools/malformed.txt").lines();
        for payment in malformed.chain([too_much.as_str(), "7"]) {
            with_timeout(observer.publish("payments", payment))
                .await
                .unwrap();
        }
        assert_eq!(ledger.line().await, "balance 7");
        let receipt = with_timeout(observer.next_message()).await.unwrap();
        assert_eq!(receipt.text().unwrap(), "received 7");
    });
}

#[test]
fn the_worker_goes_on_after_a_result_that_is_too_large() {
    run(Setup::Json, async |hub| {
        hub.rest("PUT", "subscriptions/shouting", r#"{"groups":["tasks"]}"#)
            .await;
        // In upper case, this letter takes three times as many bytes.
        let large = "\u{390}".repeat(200_000);
        let client = hub.bystander(&[]).await;
        for task in [large.as_str(), "hello"] {
            with_timeout(client.publish("tasks", task)).await.unwrap();
        }
        assert_eq!(hub.spawn("sample worker").line().await, "HELLO");
    });
}

#[test]
fn the_worker_does_a_task_from_before_its_start() {
    run(Setup::Json, async |hub| {
        hub.rest("PUT", "subscriptions/shouting", r#"{"groups":["tasks"]}"#)
            .await;
        hub.publish("tasks", ["hello"]).await;
        assert_eq!(hub.spawn("sample worker").line().await, "HELLO");
    });
}
