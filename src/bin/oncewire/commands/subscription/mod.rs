//! `oncewire subscription`: manages durable subscriptions through a gateway's REST API. The gateway validates
//! the settings and supplies their defaults.

mod replay;
mod rest_client;
mod settings;

use anyhow::{Context as _, anyhow};
use axum::http::{Method, StatusCode};
use clap::{Args, Subcommand};
use indicatif::{HumanBytes, HumanCount};
use oncewire_protocol::session::GroupPattern;
use oncewire_protocol::wire::SubscriptionName;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::client::escape_controls;
use super::table::format_table;
use crate::failure::{Failure, print};
use crate::process::block_on;
use replay::ReplayArgs;
use rest_client::{RestArgs, RestClient};
use settings::Settings;

/// The last section of `subscription --help`.
pub const EXAMPLES: &str = "\
Examples:
  oncewire subscription create mailer --group 'orders.**' --dead-letter-group dead.mailer
      Queue the messages of these groups for workers, on the local `oncewire dev`.
  ONCEWIRE_CONNECT=\"$(cat connection-string)\" oncewire subscription list --hub shop
      Show the backlog of each subscription of a hub in production.";

/// The subcommands of `subscription`.
#[derive(Debug, Subcommand)]
pub enum SubscriptionCommand {
    /// Create a subscription, or replace the settings of an existing one.
    #[command(
        after_help = "A setting that is not given gets its default, also in an existing subscription."
    )]
    Create(CreateArgs),
    /// List the subscriptions of a hub, with their backlogs.
    List(ListArgs),
    /// Show a subscription's settings and counters.
    Show(ShowArgs),
    /// Delete a subscription. Messages that it has not completed are lost to its workers.
    Delete(DeleteArgs),
    /// Publish dead letters again, each to the group that it came from.
    #[command(after_help = replay::HELP)]
    Replay(ReplayArgs),
}

/// Arguments of `subscription create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    settings: Settings,

    /// Where a new subscription starts: new (with the next message), first (with the oldest that the log
    /// keeps), or after a position [default: new]
    #[arg(long, value_name = "START")]
    from: Option<String>,

    #[command(flatten)]
    subscription: ShowArgs,
}

/// Arguments of `subscription list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print each subscription as one JSON object
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    rest: RestArgs,
}

/// Arguments of `subscription show`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The subscription's name
    #[arg(value_parser = SubscriptionName::new)]
    name: SubscriptionName,

    /// Print the subscription as one JSON object
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    rest: RestArgs,
}

/// Arguments of `subscription delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The subscription's name
    #[arg(value_parser = SubscriptionName::new)]
    name: SubscriptionName,

    #[command(flatten)]
    rest: RestArgs,
}

/// The body of a request that creates a subscription.
#[derive(Serialize)]
struct CreateBody<'a> {
    #[serde(flatten)]
    settings: &'a Settings,
    /// The value of `--from`, which says where in the log a new subscription starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<&'a str>,
}

/// A subscription, as the REST API describes it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    name: String,
    #[serde(flatten)]
    settings: Settings,
    /// The position (`EPOCH.REVISION`) up to which all messages have been completed, dead-lettered or
    /// skipped.
    position: String,
    /// The number of messages that no worker has received yet. A subscription that was created with `--from`
    /// may also hold messages that are older than itself. Those are not counted.
    waiting: u64,
    /// The number of messages that are leased, wait for their next attempt, or are about to be published as
    /// dead letters.
    outstanding: u64,
    /// The total of messages that workers have completed.
    completed: u64,
    /// The total of deliveries other than a message's first.
    redelivered: u64,
    /// The total of messages that were published to the dead-letter group.
    dead_lettered: u64,
    /// The total of messages that were dropped without being completed or published as dead letters.
    skipped: u64,
    /// The number of subscribed sessions and waiting pulls.
    workers: u64,
    /// The approximate size of the hub's log from `position` on.
    backlog_bytes: u64,
}

/// The body of a REST response that lists items.
#[derive(Deserialize)]
struct List<T> {
    value: Vec<T>,
}

/// Runs the subcommand.
pub fn run(command: &SubscriptionCommand) -> Result<(), Failure> {
    block_on(async {
        match command {
            SubscriptionCommand::Create(args) => create(args).await,
            SubscriptionCommand::List(args) => list(args).await,
            SubscriptionCommand::Show(args) => show(args).await,
            SubscriptionCommand::Delete(args) => delete(args).await,
            SubscriptionCommand::Replay(args) => check_and_replay(args).await,
        }
    })
}

async fn create(args: &CreateArgs) -> Result<(), Failure> {
    let CreateArgs {
        settings,
        from,
        subscription,
    } = args;
    let ShowArgs { name, json, .. } = subscription;
    let client = RestClient::new(&subscription.rest)?;
    let body = serde_json::to_string(&CreateBody {
        settings,
        from: from.as_deref(),
    })?;
    let response = client
        .call(Method::PUT, &["subscriptions", name.as_str()], body)
        .await?;
    if *json {
        return print_json(&parse::<Box<RawValue>>(response.body())?);
    }
    let verb = if response.status() == StatusCode::CREATED {
        "created"
    } else {
        "updated"
    };
    let details = format_details(&parse(response.body())?);
    print(&format!(
        "{verb} subscription {name} in hub {}\n{details}",
        client.hub
    ))
}

async fn list(ListArgs { json, rest }: &ListArgs) -> Result<(), Failure> {
    let client = RestClient::new(rest)?;
    let body = client.get(&["subscriptions"]).await?;
    if *json {
        for subscription in parse::<List<&RawValue>>(&body)?.value {
            print_json(subscription)?;
        }
        return Ok(());
    }
    let subscriptions = parse::<List<Subscription>>(&body)?.value;
    if subscriptions.is_empty() {
        return print(&format!("hub {} has no subscriptions", client.hub));
    }
    let header = [
        "NAME",
        "WAITING",
        "OUTSTANDING",
        "WORKERS",
        "COMPLETED",
        "DEAD-LETTERED",
        "SKIPPED",
        "BACKLOG",
        "GROUPS",
    ];
    print(&format_table(header, subscriptions.iter().map(table_row)))
}

async fn show(ShowArgs { name, json, rest }: &ShowArgs) -> Result<(), Failure> {
    let client = RestClient::new(rest)?;
    let body = fetch(&client, name).await?;
    if *json {
        return print_json(parse(&body)?);
    }
    print(&format!(
        "subscription {name} in hub {}\n{}",
        client.hub,
        format_details(&parse(&body)?)
    ))
}

async fn delete(DeleteArgs { name, rest }: &DeleteArgs) -> Result<(), Failure> {
    let client = RestClient::new(rest)?;
    // Fetch the subscription first, which fails if it does not exist. `DELETE` succeeds even then, and would
    // hide a wrong hub or name.
    let Subscription {
        waiting,
        outstanding,
        ..
    } = parse(&fetch(&client, name).await?)?;
    client
        .call(
            Method::DELETE,
            &["subscriptions", name.as_str()],
            String::new(),
        )
        .await?;
    let unfinished = HumanCount(waiting + outstanding);
    print(&format!(
        "deleted subscription {name} in hub {}; unfinished messages: {unfinished}",
        client.hub
    ))
}

/// Checks that the subscription `args.name` collects only dead letters, and then replays them. Each of its
/// group patterns must meet two conditions:
///
/// - It matches the dead-letter group of some subscription.
/// - It has no wildcard, which could also match groups with ordinary messages.
///
/// The check comes before the first pull, because pulling an ordinary message would use up one of that
/// message's delivery attempts, possibly the last.
async fn check_and_replay(args: &ReplayArgs) -> Result<(), Failure> {
    let client = RestClient::new(&args.rest)?;
    let name = &args.name;
    let collector: Subscription = parse(&fetch(&client, name).await?)?;
    let patterns: Vec<_> = collector
        .settings
        .groups
        .iter()
        .filter_map(|text| GroupPattern::parse(text))
        .collect();
    let body = client.get(&["subscriptions"]).await?;
    let others = parse::<List<Subscription>>(&body)?.value.into_iter();
    let dead_letter_groups: Vec<_> = others
        .filter_map(|other| other.settings.dead_letter_group)
        .collect();
    if !patterns.iter().all(|pattern| {
        dead_letter_groups
            .iter()
            .any(|group| pattern.matches_name(group))
    }) {
        return Err(anyhow!(
            "{name} takes a group that is no subscription's --dead-letter-group. Name the subscription that holds \
             the dead letters, not the one that they failed in"
        )
        .into());
    }
    if patterns.iter().any(GroupPattern::has_wildcard) {
        return Err(anyhow!(
            "{name} has a wildcard in its groups, so it may hold messages that are not dead letters, and a replay \
             would use up their attempts. Replay from a subscription that names each dead-letter group"
        )
        .into());
    }
    replay::run(&client, args, &collector).await
}

/// Requests a subscription's settings and counters as JSON. Fails if the subscription does not exist.
async fn fetch(client: &RestClient, name: &SubscriptionName) -> Result<bytes::Bytes, Failure> {
    client.get(&["subscriptions", name.as_str()]).await
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Failure> {
    Ok(serde_json::from_slice(body).context("the response does not describe subscriptions")?)
}

fn print_json(json: &RawValue) -> Result<(), Failure> {
    print(&escape_controls(json.get()))
}

fn table_row(subscription: &Subscription) -> [String; 9] {
    let count = |count| HumanCount(count).to_string();
    [
        escape_controls(&subscription.name),
        count(subscription.waiting),
        count(subscription.outstanding),
        count(subscription.workers),
        count(subscription.completed),
        count(subscription.dead_lettered),
        count(subscription.skipped),
        HumanBytes(subscription.backlog_bytes).to_string(),
        escape_controls(&subscription.settings.groups.join(", ")),
    ]
}

/// Formats one indented line for each setting and counter. Settings are named like their flags.
fn format_details(subscription: &Subscription) -> String {
    fn list<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
        let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
        if values.is_empty() {
            "none".to_owned()
        } else {
            values.join(", ")
        }
    }
    let settings = &subscription.settings;
    let count = |count| HumanCount(count).to_string();
    let lines = [
        ("groups", list(&settings.groups)),
        ("ack-wait-seconds", list(settings.ack_wait_seconds)),
        ("deliveries-max", list(settings.deliveries_max)),
        ("backoff-seconds", list(&settings.backoff_seconds)),
        ("outstanding-max", list(settings.outstanding_max)),
        ("dead-letter-group", list(&settings.dead_letter_group)),
        ("retention-seconds", list(settings.retention_seconds)),
        ("backlog-max", list(settings.backlog_max)),
        ("on-backlog-full", list(&settings.on_backlog_full)),
        ("position", subscription.position.clone()),
        (
            "backlog",
            HumanBytes(subscription.backlog_bytes).to_string(),
        ),
        ("workers", count(subscription.workers)),
        ("waiting", count(subscription.waiting)),
        ("outstanding", count(subscription.outstanding)),
        ("completed", count(subscription.completed)),
        ("redelivered", count(subscription.redelivered)),
        ("dead-lettered", count(subscription.dead_lettered)),
        ("skipped", count(subscription.skipped)),
    ];
    lines
        .map(|(name, value)| format!("  {name}: {}", escape_controls(&value)))
        .join("\n")
}
