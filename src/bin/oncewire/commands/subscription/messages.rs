//! The subcommands that list, replay and purge a subscription's messages.

use axum::http::Method;
use clap::Args;
use clap::builder::PossibleValuesParser;
use indicatif::HumanCount;
use oncewire::rest::{List, MessageDetails};
use oncewire::telemetry::truncate_with_ellipsis;
use oncewire_core::log::MessageState;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use url::Url;

use super::{Target, format_age, parse, print_json};
use crate::commands::client::{escape_controls, print_notice};
use crate::commands::table::format_table;
use crate::failure::{Failure, print};

/// The number of messages that one request asks for, at most.
const PAGE_MESSAGES_MAX: u32 = 100;
/// The length at which the table cuts a message's reason and its data, in bytes.
const CELL_BYTES_MAX: usize = 60;

/// Arguments of `subscription messages`.
#[derive(Debug, Args)]
pub struct MessagesArgs {
    /// List the messages that are in this state. A leased message is with a worker. A delayed message has
    /// failed, and waits for its next attempt. A dead message (dead letter) gets no more attempts
    #[arg(long, value_parser = PossibleValuesParser::new(MessageState::ALL.map(MessageState::as_str)))]
    state: String,

    /// List at most this many messages
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,

    /// Print each message as one JSON object, with all its data
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    target: Target,
}

/// Arguments of `subscription replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Replay only the dead letter with this key. Repeat the flag for several keys [default: all dead letters]
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<String>,

    #[command(flatten)]
    target: Target,
}

/// Arguments of `subscription purge`.
#[derive(Debug, Args)]
pub struct PurgeArgs {
    /// Delete the messages that are in this state. With lost, the gateway reads the queue's whole backlog, and
    /// gives up only the messages that are missing from the gateway's storage
    #[arg(long, value_parser = ["waiting", "leased", "delayed", "dead", "lost"])]
    state: String,

    /// With --state waiting, delete only this group's messages. Messages that an ordered queue holds behind an
    /// earlier message of the group disappear at once. The others disappear when the queue reaches them
    #[arg(long)]
    group: Option<String>,

    /// With --state dead, delete only the dead letter with this key. Repeat the flag for several keys
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<String>,

    #[command(flatten)]
    target: Target,
}

pub async fn list(args: &MessagesArgs) -> Result<(), Failure> {
    let MessagesArgs { state, target, .. } = args;
    let client = target.client()?;
    let path = ["subscriptions", target.name.as_str(), "messages"];
    let mut rows = Vec::new();
    let mut count_left = args.count;
    let mut token: Option<String> = None;
    loop {
        let page_size = count_left.min(PAGE_MESSAGES_MAX).to_string();
        let mut query = vec![("state", state.as_str()), ("maxpagesize", &page_size)];
        if let Some(token) = &token {
            query.push(("continuationToken", token));
        }
        let response = client
            .call(Method::GET, &path, &query, String::new())
            .await?;
        let page: List<&RawValue> = parse(response.body())?;
        count_left = count_left.saturating_sub(page.value.len() as u32);
        for entry in page.value {
            if args.json {
                print_json(entry)?;
            } else {
                rows.push(table_row(entry)?);
            }
        }
        token = page.next_link.as_ref().and_then(continuation_token);
        if token.is_none() || count_left == 0 {
            break;
        }
    }
    if !rows.is_empty() {
        let header = [
            "KEY", "AGE", "ATTEMPTS", "WORKER", "REASON", "GROUP", "DATA",
        ];
        print(&format_table(header, rows.into_iter()))?;
    } else if !args.json {
        print(&format!(
            "subscription {} has no {state} messages",
            target.name
        ))?;
    }
    if token.is_some() {
        print_notice("there are more messages: raise --count to list them");
    }
    Ok(())
}

/// Returns the token in the link to a next page. The link itself is not followed, because it has the gateway's
/// public URL, which may not be reachable from here.
fn continuation_token(link: &Url) -> Option<String> {
    let (_, token) = link
        .query_pairs()
        .find(|(name, _)| name == "continuationToken")?;
    Some(token.into_owned())
}

fn table_row(json: &RawValue) -> Result<[String; 7], Failure> {
    #[derive(Deserialize)]
    struct Content {
        data: Box<RawValue>,
    }
    // Parsed twice, because a `RawValue` can't be combined with a flattened struct.
    let entry: MessageDetails = parse(json.get().as_bytes())?;
    let Content { data } = parse(json.get().as_bytes())?;
    let text = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let cells = [
        entry.key,
        format_age(entry.age_seconds),
        entry.attempts.to_string(),
        text(entry.worker.or(entry.connection_id)),
        truncate_with_ellipsis(&text(entry.reason.or(entry.cause)), CELL_BYTES_MAX),
        entry.group,
        truncate_with_ellipsis(data.get(), CELL_BYTES_MAX),
    ];
    Ok(cells.map(|cell| escape_controls(&cell)))
}

/// Returns the body that chooses the dead letters with these keys. Without keys, it chooses nothing in particular.
fn keys_body(keys: &[String]) -> String {
    if keys.is_empty() {
        return json!({}).to_string();
    }
    json!({ "keys": keys }).to_string()
}

pub async fn replay(ReplayArgs { keys, target }: &ReplayArgs) -> Result<(), Failure> {
    #[derive(Deserialize)]
    struct Replayed {
        replayed: u64,
    }
    let path = ["subscriptions", target.name.as_str(), ":replay"];
    let response = target
        .client()?
        .call(Method::POST, &path, &[], keys_body(keys))
        .await?;
    let Replayed { replayed } = parse(response.body())?;
    print(&format!("replayed dead letters: {}", HumanCount(replayed)))
}

pub async fn purge(args: &PurgeArgs) -> Result<(), Failure> {
    #[derive(Deserialize)]
    struct Purged {
        purged: u64,
    }
    let PurgeArgs { state, target, .. } = args;
    let path = ["subscriptions", target.name.as_str(), ":purge"];
    let mut query = vec![("state", state.as_str())];
    if let Some(group) = &args.group {
        query.push(("group", group));
    }
    let response = target
        .client()?
        .call(Method::POST, &path, &query, keys_body(&args.keys))
        .await?;
    let Purged { purged } = parse(response.body())?;
    if args.group.is_some() {
        print_notice(
            "the group's other waiting messages are dropped as the subscription reaches them",
        );
        return print(&format!("purged held messages: {}", HumanCount(purged)));
    }
    print(&format!("purged {state} messages: {}", HumanCount(purged)))
}
