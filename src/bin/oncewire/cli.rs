//! The command line: flags, their environment variables and their help.
//!
//! Knows: how settings are spelled for a person. Does not know: what they do; every rule about a value that the
//! configuration file can hold as well is checked there.

mod about;
pub mod client;
mod cluster;
mod config;
mod top;

pub use about::FIRST_STEPS;
pub use cluster::ClusterCommand;
pub use config::{ConfigArgs, ConfigCommand};
pub use top::TopArgs;

use std::convert::Infallible;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use oncewire::config::{
    AllowedOrigin, Durability, Overrides, Secret, Store, has_credentials, mask_value, parse_listen_address,
    parse_public_url,
};
use oncewire::telemetry::LogFormat;
use oncewire_protocol::wire::{HubName, NameError};
use url::Url;

/// A self-hosted publish/subscribe gateway that speaks the Azure Web PubSub protocols, with exactly-once sessions.
#[derive(Debug, Parser)]
#[command(name = "oncewire", version, long_version = about::LONG_VERSION.as_str(), after_help = about::EXAMPLES)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Takes the command line and the environment; on wrong usage, or when help is asked for, it says so and ends the
    /// process.
    pub fn parse_or_exit() -> Self {
        let matches =
            Self::definition().try_get_matches().unwrap_or_else(|error| exit_without_secrets(&error));
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }

    /// The commands and flags, as this environment leaves them.
    pub fn definition() -> clap::Command {
        sanitize_env_args(Self::command())
    }
}

/// Like [`clap::Error::exit`], but masks the rejected text, which may be a secret.
fn exit_without_secrets(error: &clap::Error) -> ! {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    let Some(ContextValue::String(rejected)) = error.get(context) else { error.exit() };
    let is_name_byte = |byte: u8| byte.is_ascii_lowercase() || byte == b'-';
    let is_misspelt = match context {
        ContextKind::InvalidArg => rejected.starts_with('-') && !has_credentials(rejected),
        ContextKind::InvalidSubcommand => rejected.bytes().all(is_name_byte),
        _ => false,
    };
    if is_misspelt {
        error.exit();
    }
    // Render without colours, because escape codes would separate the value from its quotes.
    let message = mask_value(&error.render().to_string(), rejected);
    let _ = std::io::stderr().write_all(message.as_bytes());
    std::process::exit(error.exit_code())
}

/// Hides the value of an argument's environment variable from `--help` if it looks like credentials.
fn hide_credentials(argument: Arg) -> Arg {
    let value = argument.get_env().and_then(std::env::var_os);
    if value.is_some_and(|value| has_credentials(&value.to_string_lossy())) {
        argument.hide_env_values(true)
    } else {
        argument
    }
}

fn sanitize_env_args(command: clap::Command) -> clap::Command {
    command
        .mut_args(|argument| hide_credentials(ignore_empty_env(argument)))
        .mut_subcommands(sanitize_env_args)
}

/// A variable that is set to nothing counts as not set: that is how compose files pass what they don't have.
fn ignore_empty_env(argument: Arg) -> Arg {
    let is_empty = argument.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    if is_empty { argument.env(None) } else { argument }
}

/// Where `dev` listens by default.
pub const DEV_ADDRESS: &str = "127.0.0.1:7080";

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a gateway for development, with a demo page and no setup.
    #[command(after_help = "The development key is public, so this gateway listens on loopback only.")]
    Dev(DevArgs),
    /// Run a gateway for production, until SIGTERM or SIGINT.
    #[command(
        after_help = "When the gateway is ready, it prints its endpoint. On a terminal it prints the whole\n\
                            connection string, which contains the access key.\n\n\
                            Flags win over the environment, and the environment wins over the configuration file."
    )]
    Serve(Box<ServeArgs>),
    /// Connect to a gateway, then join groups and send messages at a prompt.
    Client(client::ClientArgs),
    /// Send messages to a group.
    Send(client::SendArgs),
    /// Join groups and print their messages.
    Listen(client::ListenArgs),
    /// Print a client URL with an access token.
    #[command(after_help = TOKEN_EXAMPLES)]
    Token(TokenArgs),
    /// Watch a gateway or a cluster live: throughput, hubs, slow clients, ends.
    Top(TopArgs),
    /// Check or show the configuration, or print a sample.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Ask a gateway whether it is ready. The exit code is 0 if it is, and 1 if not.
    Health(crate::commands::health::HealthArgs),
    /// Inspect, verify, back up or remove stored hubs.
    #[command(subcommand)]
    Log(Box<LogCommand>),
    /// Look at a cluster of gateways over NATS.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Print a completion script for a shell.
    #[command(after_help = "Example, for ~/.bashrc:\n  source <(oncewire completions bash)")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the man pages into a directory.
    #[command(after_help = "Example:\n  oncewire man ~/.local/share/man/man1")]
    Man {
        /// The directory; it is created if needed
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

/// The commands about stored logs.
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Show what is stored: hubs, segments, records and checkpoints.
    Inspect(HubsArgs),
    /// Check that a gateway could start from the stored data. Exit code 1 if it is damaged.
    Verify(HubsArgs),
    /// Empty hubs and end all their sessions.
    #[command(after_help = "Run this after you restore a backup that was not made by `oncewire log copy`.\n\
                            Otherwise old sessions would get sequence ids twice, and clients would drop those messages.")]
    NewEpoch(NewEpochArgs),
    /// Back up a data directory, even while a gateway is using it.
    #[command(after_help = "A gateway that starts from the copy keeps the hubs but ends their sessions.\n\
                            It refuses a copy that was not finished.")]
    Copy(BackupArgs),
    /// Delete a hub with all its sessions and messages, even if it is damaged.
    Remove(RemoveArgs),
}

/// Which data directory.
#[derive(Debug, Args)]
pub struct DataDirArgs {
    /// Directory of the disk store
    #[arg(long = "data-dir", value_name = "DIR", env = "ONCEWIRE_DATA_DIR")]
    pub path: PathBuf,
}

/// Where the logs are: in a data directory or in NATS.
#[derive(Debug, Args)]
pub struct LocationArgs {
    /// Directory of the disk store, which no gateway may be using [default: NATS if it is configured, else ONCEWIRE_DATA_DIR]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// Counts last, because the container image sets it for every store
    #[arg(long, value_name = "DIR", env = "ONCEWIRE_DATA_DIR", hide = true)]
    pub default_data_dir: Option<PathBuf>,

    /// How NATS is reached.
    #[command(flatten)]
    pub cluster: cluster::ClusterArgs,
}

/// Which hubs.
#[derive(Debug, Args)]
pub struct HubsArgs {
    /// Where to look.
    #[command(flatten)]
    pub location: LocationArgs,

    /// Only this hub [default: all hubs]
    #[arg(long = "hub", value_name = "HUB", value_parser = parse_hub_name)]
    pub only: Option<HubName>,
}

/// Which hubs get a new epoch, and how.
#[derive(Debug, Args)]
pub struct NewEpochArgs {
    /// Which hubs.
    #[command(flatten)]
    pub hubs: HubsArgs,

    /// Keep the hubs' data and only end their sessions, at the next start. Not for NATS
    #[arg(long)]
    pub keep: bool,
}

/// Arguments of `log copy`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The directory.
    #[command(flatten)]
    pub directory: DataDirArgs,

    /// Directory for the copy, which must be empty or new
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
}

/// Which hub.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Where to look.
    #[command(flatten)]
    pub location: LocationArgs,

    /// The hub
    #[arg(long, value_name = "HUB", value_parser = parse_hub_name)]
    pub hub: HubName,
}

const TOKEN_EXAMPLES: &str = "\
Examples:
  oncewire token --hub chat --user ann --role webpubsub.joinLeaveGroup --role webpubsub.sendToGroup
      A user who may join every group and publish to it.
  oncewire token --hub chat --group news --minutes 1440 --endpoint https://chat.example.com
      A reader who is in one group from the start, for a day.";

/// Arguments of `serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Address and port for plain http; port 0 picks a free one [default: 127.0.0.1:7080, none with TLS]
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_LISTEN", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,

    /// Address and port for plain http where --listen is not given and TLS is off
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        env = "ONCEWIRE_DEFAULT_LISTEN",
        value_parser = parse_listen_address,
        hide = true
    )]
    default_listen: Option<SocketAddr>,

    /// Whether and where https is served.
    #[command(flatten)]
    tls: TlsArgs,

    /// Address and port of a separate listener for health, /livez and metrics; port 0 picks a free one [default: none]
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_ADMIN_LISTEN")]
    admin_listen: Option<SocketAddr>,

    /// Key that turns on the admin page at --admin-listen, at least 32 bytes. Prefer the variable
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ADMIN_KEY", hide_env_values = true, value_parser = parse_secret)]
    admin_key: Option<Secret>,

    /// Access key, at least 32 bytes, or {file:PATH}. A command line is visible to every local user
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ACCESS_KEY", hide_env_values = true, value_parser = parse_secret)]
    access_key: Option<Secret>,

    /// A second access key that is accepted too, while keys are being rotated
    #[arg(long = "secondary-key", value_name = "KEY", env = "ONCEWIRE_SECONDARY_KEY", hide_env_values = true, value_parser = parse_secret)]
    secondary_access_key: Option<Secret>,

    /// Where sessions and messages are kept.
    #[command(flatten)]
    storage: StorageArgs,

    /// URL at which clients reach this gateway; repeat it, or separate with commas
    #[arg(
        long = "public-url",
        value_name = "URL",
        env = "ONCEWIRE_PUBLIC_URL",
        value_delimiter = ',',
        value_parser = parse_public_url
    )]
    public_urls: Vec<Url>,

    /// Origin whose pages may connect from a browser, or * for all; repeat it, or separate with
    /// commas [default: any with a token, the gateway's own without]
    #[arg(
        long = "allowed-origin",
        value_name = "ORIGIN",
        env = "ONCEWIRE_ALLOWED_ORIGIN",
        value_delimiter = ','
    )]
    allowed_origins: Vec<AllowedOrigin>,

    /// Serve the demo page at / too; everybody who reaches it gets access tokens for the hub demo
    #[arg(long, env = "ONCEWIRE_DEMO", value_parser = BoolishValueParser::new())]
    demo: bool,

    /// Let everybody who reaches the demo page kill this gateway; something else must start it again
    #[arg(long, requires = "demo")]
    pub demo_kill: bool,

    /// Report healthy even if some hubs are damaged. Those hubs are not served
    #[arg(long, env = "ONCEWIRE_START_WITH_DAMAGED_HUBS", value_parser = BoolishValueParser::new())]
    start_with_damaged_hubs: bool,

    /// Print the connection string, with the access key in it, even if standard output is not a terminal
    #[arg(long, env = "ONCEWIRE_PRINT_CONNECTION_STRING", value_parser = BoolishValueParser::new())]
    pub print_connection_string: bool,

    /// Configuration file in TOML
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    pub config: Option<PathBuf>,

    /// How to log.
    #[command(flatten)]
    pub log: LoggingArgs,

    #[command(flatten)]
    node: cluster::NodeArgs,
}

impl ServeArgs {
    /// What flags and environment set, to be laid over the file.
    pub fn overrides(&self) -> Overrides {
        Overrides {
            listen: self.listen,
            default_listen: self.default_listen,
            admin_listen: self.admin_listen,
            admin_key: self.admin_key.clone(),
            tls_cert: self.tls.tls_cert.clone(),
            tls_key: self.tls.tls_key.clone(),
            tls_self_signed: self.tls.tls_self_signed.then_some(true),
            tls_listen: self.tls.tls_listen,
            access_key: self.access_key.clone(),
            secondary_access_key: self.secondary_access_key.clone(),
            public_urls: self.public_urls.clone(),
            allowed_origins: self.allowed_origins.clone(),
            log: self.log.filter.clone(),
            demo: self.demo.then_some(true),
            start_with_damaged_hubs: self.start_with_damaged_hubs.then_some(true),
            cluster: self.node.overrides(),
            ..self.storage.overrides()
        }
    }
}

/// Whether and where https is served.
#[derive(Debug, Args)]
pub struct TlsArgs {
    /// Certificate for https, in PEM, with its chain; read again when it changes
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_TLS_CERT")]
    tls_cert: Option<PathBuf>,

    /// Private key of that certificate, in PEM
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_TLS_KEY")]
    tls_key: Option<PathBuf>,

    /// Serve https with a self-signed certificate, kept in the data directory. Clients must trust it
    #[arg(long, env = "ONCEWIRE_TLS_SELF_SIGNED", value_parser = BoolishValueParser::new())]
    tls_self_signed: bool,

    /// Address and port for https; port 0 picks a free one [default: 127.0.0.1:8443]
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_TLS_LISTEN", value_parser = parse_listen_address)]
    tls_listen: Option<SocketAddr>,
}

/// Arguments of `dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Loopback address and port to listen on; port 0 picks a free one
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        env = "ONCEWIRE_LISTEN",
        default_value = DEV_ADDRESS,
        value_parser = parse_listen_address
    )]
    pub listen: SocketAddr,

    /// Serve https too, with a self-signed certificate, kept in the data directory. Clients must trust it
    #[arg(
        long,
        visible_alias = "tls",
        env = "ONCEWIRE_TLS_SELF_SIGNED",
        value_parser = BoolishValueParser::new()
    )]
    pub tls_self_signed: bool,

    /// Loopback address and port for https; port 0 picks a free one
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        env = "ONCEWIRE_TLS_LISTEN",
        default_value = "127.0.0.1:8443",
        value_parser = parse_listen_address
    )]
    pub tls_listen: SocketAddr,

    /// Loopback address and port of the admin page [default: 127.0.0.1:7081; a free port with another --listen]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    pub admin_listen: Option<SocketAddr>,

    /// Where sessions and messages are kept.
    #[command(flatten)]
    pub storage: StorageArgs,

    /// How to log.
    #[command(flatten)]
    pub log: LoggingArgs,

    /// Set by the supervisor for the process that serves.
    #[arg(long, hide = true)]
    pub supervised: bool,

    /// Where the process before this one served, by scheme.
    #[arg(long, hide = true, value_name = "SCHEME=ADDRESS:PORT")]
    pub again: Vec<String>,
}

/// Where sessions and messages are kept.
#[derive(Debug, Args)]
pub struct StorageArgs {
    /// Where sessions and messages are kept [default: disk]
    #[arg(long, value_enum, value_name = "STORE", env = "ONCEWIRE_STORE")]
    store: Option<Store>,

    /// Directory of the disk store, created if needed [default: ./data]
    #[arg(long, value_name = "DIR", env = "ONCEWIRE_DATA_DIR")]
    data_dir: Option<PathBuf>,

    /// What an acknowledgement waits for, with the disk store [default: sync]
    #[arg(long, value_enum, value_name = "WHAT", env = "ONCEWIRE_DURABILITY")]
    durability: Option<Durability>,
}

impl StorageArgs {
    /// What flags and environment set, to be laid over the file.
    pub fn overrides(&self) -> Overrides {
        Overrides {
            store: self.store,
            data_dir: self.data_dir.clone(),
            durability: self.durability,
            ..Overrides::default()
        }
    }
}

/// Arguments of `token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// The hub that the client may connect to
    #[arg(long, value_name = "HUB", env = "ONCEWIRE_HUB")]
    pub hub: String,

    /// The user that the client acts for; without it the client is anonymous
    #[arg(long, value_name = "USER", env = "ONCEWIRE_USER")]
    pub user: Option<String>,

    /// A role, such as webpubsub.joinLeaveGroup or webpubsub.sendToGroup.news; can be repeated
    #[arg(long = "role", value_name = "ROLE", env = "ONCEWIRE_ROLE")]
    pub roles: Vec<String>,

    /// A group that the client is in from the start; can be repeated
    #[arg(long = "group", value_name = "GROUP", env = "ONCEWIRE_GROUP")]
    pub groups: Vec<String>,

    /// How long the URL is valid. Open connections stay open after that
    #[arg(
        long,
        value_name = "MINUTES",
        env = "ONCEWIRE_MINUTES",
        default_value_t = 60,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub minutes: u32,

    /// URL at which clients reach the gateway; the first one is used [default: what the
    /// configuration file says, else http://127.0.0.1:7080]
    #[arg(
        long,
        visible_alias = "public-url",
        value_name = "URL",
        env = "ONCEWIRE_PUBLIC_URL",
        value_delimiter = ',',
        value_parser = parse_public_url
    )]
    pub endpoint: Vec<Url>,

    /// Access key of the gateway. Other users can see a command line, so prefer the variable
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ACCESS_KEY", hide_env_values = true, value_parser = parse_secret)]
    pub access_key: Option<Secret>,

    /// Configuration file of the gateway, to read its key and URL from
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    pub config: Option<PathBuf>,
}

/// How to log.
#[derive(Debug, Args)]
pub struct LoggingArgs {
    /// Format of the log on standard error
    #[arg(
        long = "log-format",
        value_enum,
        value_name = "FORMAT",
        env = "ONCEWIRE_LOG_FORMAT",
        default_value = "text"
    )]
    pub format: LogFormat,

    /// What to log: a level, or a list such as info,oncewire::edge=debug [default: info]
    #[arg(id = "log", long, value_name = "FILTER", env = "ONCEWIRE_LOG")]
    pub filter: Option<String>,
}

fn parse_hub_name(text: &str) -> Result<HubName, NameError> {
    HubName::new(text)
}

fn parse_secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::resolve(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definitions_are_consistent() {
        Cli::command().debug_assert();
    }
}
