//! `oncewire subscription replay`: takes dead letters from the subscription that collects them, and publishes
//! them again. In that collecting subscription, a dead letter is a message like any other: it is pulled,
//! leased and settled, and has a limited number of delivery attempts.
//!
//! One transaction publishes a dead letter again and completes it. So no matter when the command fails or is
//! killed, no dead letter is replayed twice, or completed without being replayed.
//!
//! An interrupted replay does use up one of the dead letter's attempts, and after its last attempt a message is
//! dropped. So the command allows one more attempt before it pulls, and takes that back only if it succeeds.
//! If the limit can't be raised, the command runs only if no message can be at its last attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use axum::http::{Method, StatusCode};
use clap::Args;
use oncewire_protocol::hub::DELIVERIES_MAX;
use oncewire_protocol::wire::{GroupName, SubscriptionName};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use super::Subscription;
use super::rest_client::{RestArgs, RestClient};
use super::settings::Settings;
use crate::failure::{Failure, print};

/// The last section of `subscription replay --help`.
pub const HELP: &str = "\
Each dead letter is published and completed in one transaction, so the command can be interrupted and repeated.
A replayed message is a new message: every member and every subscription of its group gets it.";

/// The metadata key whose value is the percent-encoded name of the group that a dead letter came from.
const SOURCE_GROUP_KEY: &str = "source-group";
/// The metadata keys, besides `SOURCE_GROUP_KEY`, that the gateway adds to a dead letter. A replay removes
/// these keys and `SOURCE_GROUP_KEY` from the message.
const OTHER_KEYS: [&str; 4] = ["subscription", "attempts", "position", "reason"];
/// How long a pull waits for the next dead letter, in seconds.
const PULL_SECONDS: &str = "10";
/// The pause before a transaction is retried, after it was refused because a subscription of the group that
/// it publishes to has a full backlog. The dead letter's lease is renewed before each pause. The pause is
/// shorter than the shortest possible lease, so the lease does not expire meanwhile.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The maximum number of times that one dead letter's transaction is retried because of a full backlog.
const RETRIES_MAX: u32 = 120;

/// Arguments of `subscription replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The subscription that holds the dead letters, not the one that they failed in
    #[arg(value_parser = SubscriptionName::new)]
    pub name: SubscriptionName,

    /// Replay at most this many, oldest first [default: those that the subscription counts at the start]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Publish them to this group instead
    #[arg(long, value_name = "GROUP", value_parser = GroupName::new)]
    to: Option<GroupName>,

    #[command(flatten)]
    pub rest: RestArgs,
}

/// The body of the response to a pull. `value` is empty if no message became available in time.
#[derive(Deserialize)]
struct Pulled {
    value: Vec<DeadLetter>,
}

/// A pulled message. Its data is not parsed, so it is published again as it is.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeadLetter {
    delivery: Delivery,
    data_type: String,
    data: Box<RawValue>,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
}

/// The delivery of a pulled message. A settlement names the message by this `id`.
#[derive(Deserialize)]
struct Delivery {
    id: String,
}

/// The body of the request that publishes a dead letter again and completes it.
#[derive(Serialize)]
struct Transaction<'a> {
    messages: [Message<'a>; 1],
    /// The settlement that completes the dead letter.
    settle: [serde_json::Value; 1],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Message<'a> {
    group: &'a str,
    data_type: &'a str,
    data: &'a RawValue,
    metadata: BTreeMap<&'a str, &'a str>,
}

/// Replays up to `--count` dead letters, and prints how many were replayed.
///
/// `collector` describes the collecting subscription at the start. Its backlog is the default for `--count`,
/// so that the command ends even if replayed messages keep coming back as dead letters.
///
/// # Errors
/// Fails if an interrupted replay could drop a dead letter, or if a replay fails. Also fails if a pull returns
/// nothing before the whole backlog has been replayed. The rest is then presumably leased, or waiting for its
/// next attempt.
pub(super) async fn run(
    client: &RestClient,
    args: &ReplayArgs,
    collector: &Subscription,
) -> Result<(), Failure> {
    let backlog = collector.waiting + collector.outstanding;
    let has_extra_attempt = change_attempts(client, args, 1).await?;
    // In the worst case one message has had all redeliveries, and its first attempt. The pull adds one more.
    let may_be_last_attempt =
        !has_extra_attempt && collector.redelivered + 2 >= u64::from(DELIVERIES_MAX);
    if may_be_last_attempt && collector.settings.dead_letter_group.is_none() {
        return Err(anyhow!(
            "a message in {} may be at the last of its {DELIVERIES_MAX} attempts, and would be dropped if the \
             replay were interrupted. First give that subscription a --dead-letter-group of its own",
            args.name
        )
        .into());
    }
    let mut replayed = 0;
    let mut outcome = Ok(());
    while replayed < args.count.unwrap_or(backlog) {
        match replay_next(client, args).await {
            Ok(true) => replayed += 1,
            Ok(false) => break,
            Err(failure) => {
                outcome = Err(failure);
                break;
            }
        }
    }
    print(&format!("replayed dead letters: {replayed}"))?;
    if has_extra_attempt && outcome.is_ok() {
        change_attempts(client, args, -1).await?;
    } else if has_extra_attempt {
        print("raised deliveries-max by 1, to keep the message that was not replayed")?;
    }
    outcome?;
    if replayed < backlog && args.count.is_none_or(|count| replayed < count) {
        let left = backlog - replayed;
        return Err(
            anyhow!("dead letters that are leased or in backoff: {left}. Try again later").into(),
        );
    }
    Ok(())
}

/// Replays the oldest available dead letter. Returns false if none becomes available within `PULL_SECONDS`.
async fn replay_next(client: &RestClient, args: &ReplayArgs) -> Result<bool, Failure> {
    let path = ["subscriptions", args.name.as_str(), ":pull"];
    let response = client
        .send(
            Method::POST,
            &path,
            &[("waitSeconds", PULL_SECONDS)],
            String::new(),
        )
        .await?;
    let Pulled { value } = serde_json::from_slice(client.check_status(response)?.body())
        .context("the response to a pull is invalid")?;
    let Some(letter) = value.first() else {
        return Ok(false);
    };
    let outcome = republish(client, args, letter).await;
    if outcome.is_err() {
        // Give the dead letter back to the subscription. An error here is harmless. Either the lease will
        // expire by itself, or it has already ended, because the transaction took effect and only its
        // response was lost.
        let _ = settle(
            client,
            args,
            json!({"delivery": letter.delivery.id, "outcome": "abandon"}),
        )
        .await;
    }
    outcome.map(|()| true)
}

/// Adds `change` to the collecting subscription's limit on attempts. Returns false, and changes nothing, if the
/// result would be outside the allowed range.
async fn change_attempts(
    client: &RestClient,
    args: &ReplayArgs,
    change: i32,
) -> Result<bool, Failure> {
    let path = ["subscriptions", args.name.as_str()];
    let mut settings: Settings = serde_json::from_slice(&client.get(&path).await?)?;
    let Some(attempts) = settings.deliveries_max else {
        return Ok(false);
    };
    let attempts = attempts.saturating_add_signed(change);
    if !(1..=DELIVERIES_MAX).contains(&attempts) {
        return Ok(false);
    }
    settings.deliveries_max = Some(attempts);
    let body = serde_json::to_string(&settings)?;
    client.call(Method::PUT, &path, body).await?;
    Ok(true)
}

/// Publishes and completes a dead letter in one transaction. Retries up to `RETRIES_MAX` times while a
/// subscription of the target group has a full backlog.
async fn republish(
    client: &RestClient,
    args: &ReplayArgs,
    letter: &DeadLetter,
) -> Result<(), Failure> {
    let DeadLetter {
        delivery,
        data_type,
        data,
        metadata,
    } = letter;
    let name = args.name.as_str();
    let source_group = metadata.get(SOURCE_GROUP_KEY).with_context(|| {
        format!(
            "the next message in {name} is not a dead letter: name the subscription of the dead-letter group"
        )
    })?;
    let source_group = percent_decode_str(source_group)
        .decode_utf8()
        .context("a dead letter's source-group is invalid")?;
    let metadata = metadata
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()));
    let metadata = metadata
        .filter(|(key, _)| *key != SOURCE_GROUP_KEY && !OTHER_KEYS.contains(key))
        .collect();
    let group = args.to.as_ref().map_or(&*source_group, GroupName::as_str);
    let transaction = serde_json::to_string(&Transaction {
        messages: [Message {
            group,
            data_type,
            data,
            metadata,
        }],
        settle: [json!({"subscription": name, "delivery": delivery.id, "outcome": "complete"})],
    })?;
    let mut retries = 0;
    loop {
        let response = client
            .send(Method::POST, &[":transaction"], &[], transaction.clone())
            .await?;
        if response.status() != StatusCode::TOO_MANY_REQUESTS || retries == RETRIES_MAX {
            return client.check_status(response).map(drop);
        }
        retries += 1;
        settle(
            client,
            args,
            json!({"delivery": delivery.id, "outcome": "renew"}),
        )
        .await?;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn settle(
    client: &RestClient,
    args: &ReplayArgs,
    settlement: serde_json::Value,
) -> Result<(), Failure> {
    let path = ["subscriptions", args.name.as_str(), ":settle"];
    client
        .call(Method::POST, &path, settlement.to_string())
        .await
        .map(drop)
}
