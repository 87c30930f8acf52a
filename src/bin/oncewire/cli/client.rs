//! The flags of `client`, `send` and `listen`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use oncewire::config::{Secret, parse_listen_address};
use oncewire_protocol::wire::{GroupName, HubName};

use super::{DEV_ADDRESS, parse_hub_name, parse_secret};

/// Which gateway to connect to, and as whom.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub struct ConnectionArgs {
    /// A connection string, a client URL (ws or wss), or the http address of an `oncewire dev`. Other users can see a
    /// command line, so prefer the variable [default: the local `oncewire dev`]
    #[arg(long, value_name = "TARGET", env = "ONCEWIRE_CONNECT", hide_env_values = true, value_parser = parse_secret)]
    pub connect: Option<Secret>,

    /// Where `oncewire dev` listens in the same environment
    #[arg(long, env = "ONCEWIRE_LISTEN", default_value = DEV_ADDRESS, value_parser = parse_listen_address, hide = true)]
    pub dev_address: SocketAddr,

    /// The hub. A client URL names its own [default: chat]
    #[arg(long, value_name = "HUB", value_parser = parse_hub_name)]
    pub hub: Option<HubName>,

    /// The user to connect as. A client URL names its own
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,

    /// Trust the certificates in this PEM file instead of the system's
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_TLS_CA")]
    pub tls_ca: Option<PathBuf>,

    /// How long to keep trying when the connection is lost or the gateway is busy
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    pub retry_seconds: u32,
}

/// Arguments of `client`.
#[derive(Debug, Args)]
#[command(after_help = "\
Type help at the prompt to see the commands. From a pipe or a file, the commands run one
after the other, and the first failure ends the run.

Examples:
  oncewire client --user ann
  printf 'join lobby\\nsend lobby hello\\n' | oncewire client --json")]
pub struct ClientArgs {
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,

    /// Show each frame that is sent or received
    #[arg(long)]
    pub frames: bool,

    /// Which gateway.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// Arguments of `send`.
#[derive(Debug, Args)]
#[command(after_help = "\
Exit code 0 means that the gateway has acknowledged every message. A dropped connection
or a restart of the gateway loses none and doubles none.

Examples:
  oncewire send lobby hello
  oncewire send lobby --type json '{\"temperature\": 21}'
  tail -f app.log | oncewire send logs")]
pub struct SendArgs {
    /// The group to send to
    #[arg(value_parser = GroupName::new)]
    pub group: GroupName,

    /// The message [default: each line of standard input]
    #[arg(allow_negative_numbers = true)]
    pub message: Option<String>,

    /// The data type. Write binary data in base64
    #[arg(long = "type", value_enum, value_name = "TYPE", default_value = "text")]
    pub data_type: DataType,

    /// Which gateway.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The data type of a message.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum DataType {
    Text,
    Json,
    Binary,
}

/// Arguments of `listen`.
#[derive(Debug, Args)]
#[command(after_help = "\
Prints each message once and in order, even if the connection drops or the gateway
restarts. If the session is lost, it says so and exits with code 1.

Examples:
  oncewire listen lobby
  oncewire listen lobby news --json --count 10")]
pub struct ListenArgs {
    /// The groups to join. Messages for the whole hub or for the user arrive without one
    #[arg(value_name = "GROUP", value_parser = GroupName::new)]
    pub groups: Vec<GroupName>,

    /// Print each message as one JSON object, with its group and sender
    #[arg(long)]
    pub json: bool,

    /// Exit after this many messages
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,

    /// Which gateway.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}
