//! `oncewire log`: inspects, verifies, audits, backs up, restores, repairs and removes stored logs, on [`disk`] or in [`nats`].

mod audit;
mod disk;
mod epoch;
mod export;
mod fold;
mod nats;
mod nats_backup;
mod nats_repair;
mod record_kinds;
mod repair;
mod replace;
mod restore;
mod unfinished;
mod verify;

use std::fmt;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::{Args, Subcommand};
use oncewire::config::{ClusterConfigError, Config, ConfigError, DefaultArgs, Durability, Store};
use oncewire::gateway::nats_settings;
use oncewire::store::{DiskRestore, NatsStore};
use oncewire::telemetry::{self, LogFormat};
use oncewire_protocol::wire::HubName;

use self::epoch::{CLEAR_CONNECTIONS, NEW_EPOCH, SINCE_THE_COPY};
use self::restore::Restore;
use self::unfinished::Target;
use crate::args::ClusterArgs;
use crate::failure::{Failure, print, usage_failure};
use crate::process::{block_on, block_on_with_worker, owner};

/// The subcommands of `log`.
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Show the stored hubs, with their log files (segments), log records and checkpoints (saved states).
    Inspect(HubsArgs),
    /// Check the stored data for damage. A gateway must be able to start from the data, and each job queue
    /// (subscription) must have all its messages. The exit code is 1 if the data is damaged.
    Verify(HubsArgs),
    /// Run the delivery audit, which checks that the stored hubs can account for every message. The exit code
    /// is 0 if all counts add up, and 1 if not.
    #[command(
        after_help = "To audit a data directory, stop its gateway first. A running gateway shows the same counts at\n\
                            GET /api/hubs/HUB/audit and on the admin dashboard. You can audit a cluster while it runs."
    )]
    Audit(HubsArgs),
    /// Repair damaged hubs, and keep all data that is intact. All sessions of the repaired hubs end.
    #[command(
        after_help = "A repair keeps the job queues, and every job, message in history and message id that is intact.\n\
                            The files that a repair replaces are kept in the folder `damaged` of the data directory.\n\
                            If a hub's job queues can't be recovered, that hub is left unchanged, and the exit code is 1."
    )]
    Repair(RepairArgs),
    /// Back up a single gateway or a cluster, and verify the backup. The gateways can keep running.
    #[command(
        after_help = "A backup has the form of a data directory. A single gateway can start directly on a backup.\n\
                            `oncewire log restore` can also copy a backup into a data directory or a cluster.\n\
                            Either way, the hubs keep their data, but their sessions end. An unfinished backup is refused."
    )]
    Backup(BackupArgs),
    /// Restore the hubs of a backup into a data directory or a cluster, and verify them. Stop all gateways
    /// first.
    #[command(
        after_help = "Restores rules, job queues, jobs, dead letters, history, message ids and token revocations. Sessions end.\n\
                            If the command fails or you stop it, unchanged hubs go back into service. It lists the other hubs.\n\
                            If the command is killed, its hubs stay out of service until you run it again, or run it with --cancel.\n\
                            If some hubs are unfinished, a run without --replace restores only those hubs."
    )]
    Restore(RestoreArgs),
    /// Delete a hub with all its sessions and messages, even if the hub is damaged.
    Remove(RemoveArgs),
}

/// The flags that select stored hubs.
#[derive(Debug, Args)]
pub struct HubsArgs {
    #[command(flatten)]
    location: LocationArgs,

    /// Limit the command to this hub [default: all hubs]
    #[arg(long = "hub", value_name = "HUB", value_parser = HubName::new)]
    hub_filter: Option<HubName>,
}

/// Arguments of `log repair`.
#[derive(Debug, Args)]
pub struct RepairArgs {
    #[command(flatten)]
    hubs: HubsArgs,

    #[command(flatten)]
    options: RepairOptions,
}

/// The flags that say how to repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
struct RepairOptions {
    /// Also end the sessions of hubs that are not damaged. Use this flag after you restore a copy that
    /// `oncewire log backup` did not make, such as a volume snapshot. Otherwise, clients would drop new
    /// messages as duplicates
    #[arg(long = "restored")]
    is_restored: bool,

    /// Make all checks, and print which data a repair would keep and which it would give up, but repair nothing
    #[arg(long = "dry-run")]
    is_dry_run: bool,

    /// Delete all messages of the hubs that can't be repaired. These hubs keep their rules, their token
    /// revocations and the settings of their job queues (subscriptions). Only for a cluster on NATS
    #[arg(long = "discard")]
    may_discard: bool,

    /// Continue without the older messages that are kept only because of log_retention_seconds. On NATS, the
    /// command can't copy these messages. Only for a cluster on NATS
    #[arg(long = "drop-retained", requires = "is_restored")]
    may_drop_retained: bool,
}

/// Arguments of `log backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(flatten)]
    location: LocationArgs,

    /// Directory to write the backup to. The directory must be empty or not exist yet
    #[arg(long = "to", value_name = "DIR")]
    destination: PathBuf,

    /// Continue without the older messages that are kept only because of log_retention_seconds. On NATS, the
    /// command can't copy these messages. Only for a cluster on NATS
    #[arg(long = "drop-retained")]
    may_drop_retained: bool,
}

/// Arguments of `log restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    hubs: HubsArgs,

    /// The backup to restore, or the data directory of a stopped gateway. The command does not change this
    /// directory
    #[arg(long, value_name = "DIR", required_unless_present = "should_cancel")]
    from: Option<PathBuf>,

    /// Allow restoring to a target that no gateway has used yet. The command then creates the data directory,
    /// or the cluster's streams in NATS
    #[arg(long = "create")]
    may_create: bool,

    /// Cancel an unfinished restore. The hubs that the restore has not changed go back into service. The exit
    /// code is 1 if any hub stays out of service
    #[arg(long = "cancel", conflicts_with_all = ["from", "may_create", "may_replace", "may_drop_retained"])]
    should_cancel: bool,

    /// Overwrite hubs that already have data. An overwritten hub keeps its current token revocations, if they
    /// are still readable
    #[arg(long = "replace")]
    may_replace: bool,

    /// Continue without the older messages that are kept only because of log_retention_seconds. On NATS, the
    /// command can't copy these messages. Only for a cluster on NATS
    #[arg(long = "drop-retained")]
    may_drop_retained: bool,
}

/// Arguments of `log remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    location: LocationArgs,

    /// The hub to delete
    #[arg(long, value_name = "HUB", value_parser = HubName::new)]
    hub: HubName,
}

/// The flags that select a data directory or a NATS cluster.
#[derive(Debug, Args)]
struct LocationArgs {
    /// Data directory of the gateway. Stop the gateway first, unless you are making a backup [default: NATS if
    /// it is configured, else ONCEWIRE_DATA_DIR, else data_dir from --config]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Used only if NATS is not configured, because a gateway ignores this variable then too
    #[arg(long, value_name = "DIR", env = "ONCEWIRE_DATA_DIR", hide = true)]
    env_data_dir: Option<PathBuf>,

    #[command(flatten)]
    defaults: DefaultArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The location of the logs.
enum Location {
    /// In this data directory.
    Disk(PathBuf),
    /// In the NATS cluster that this configuration names.
    Nats(Box<Config>),
}

impl LocationArgs {
    /// Returns `--data-dir` if it is given, else NATS if it is configured, else `ONCEWIRE_DATA_DIR`, else
    /// the data directory in the configuration file.
    fn resolve(&self) -> Result<Location, Failure> {
        if let Some(path) = &self.data_dir {
            return Ok(Location::Disk(path.clone()));
        }
        match self.cluster.load_config() {
            Err(ConfigError::Cluster(ClusterConfigError::NoServers)) => {
                let message = "no store is specified: use --data-dir, --nats-url, or --config. For the data of \
                               `oncewire dev`, use --data-dir .oncewire";
                let directory = data_directory(
                    self.env_data_dir.as_deref(),
                    self.cluster.config.as_deref(),
                    &self.defaults,
                )?;
                directory
                    .map(Location::Disk)
                    .ok_or_else(|| usage_failure(message))
            }
            config => Ok(Location::Nats(Box::new(config.map_err(usage_failure)?))),
        }
    }

    /// Like `resolve`, for a command that does harm if it takes the wrong set of gateways, or only one of several.
    fn resolve_named_set(&self, verb: &str) -> Result<Location, Failure> {
        let location = self.resolve()?;
        // Sets often share a configuration file, so its prefix may not be the one that the user means.
        if let Location::Nats(config) = &location
            && !config.gateway_sets.is_empty()
            && !self.cluster.has_prefix()
        {
            return Err(usage_failure(format!(
                "there are several sets of gateways: name the one to {verb} with --nats-prefix"
            )));
        }
        Ok(location)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(path) => {
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                write!(f, "the data directory {}", path.display())
            }
            Self::Nats(config) => {
                let urls = config.nats_urls.join(", ");
                write!(
                    f,
                    "the cluster with the prefix {} in NATS at {urls}",
                    config.nats_prefix
                )
            }
        }
    }
}

impl Location {
    /// Names the target of a command before it is changed, so that an operator can still stop a mistake.
    fn announce(&self) {
        let _ = writeln!(std::io::stderr(), "target: {self}");
    }

    /// Returns true if a gateway or a restore has used this location.
    fn exists(&self) -> anyhow::Result<bool> {
        match self {
            Self::Disk(directory) => Ok(DiskRestore::exists(directory)),
            Self::Nats(config) => {
                block_on(async { Ok(NatsStore::has_cluster(nats_settings(config)).await?) })
            }
        }
    }

    /// Fails if `--drop-retained` is given for a store that drops nothing.
    fn check_drop_retained(&self, is_given: bool) -> Result<(), Failure> {
        if is_given && matches!(self, Self::Disk(_)) {
            return Err(usage_failure(
                "--drop-retained is only for NATS. On disk, the retained messages are kept",
            ));
        }
        Ok(())
    }
}

/// Returns the data directory, from the first of these sources that is present:
///
/// - `given`, the directory from a flag or an environment variable.
/// - `file`, the gateway's configuration file. The result is `None` if it selects a store other than the disk
///   store.
/// - `defaults`, which a container image sets through environment variables. The result is `None` if it has
///   no data directory.
fn data_directory(
    given: Option<&Path>,
    file: Option<&Path>,
    defaults: &DefaultArgs,
) -> Result<Option<PathBuf>, Failure> {
    if let Some(directory) = given {
        return Ok(Some(directory.to_owned()));
    }
    if file.is_none() {
        return Ok(defaults.default_data_dir.clone());
    }
    let config = Config::load_for_lookup(file, defaults.with_env()).map_err(usage_failure)?;
    Ok((config.store == Store::Disk).then_some(config.data_dir))
}

/// An operation that both the disk store and the NATS store support.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    /// Summarises each hub's contents.
    Inspect,
    /// Folds each hub's log as at gateway startup, and reads its backlogs.
    Verify,
    /// Makes damaged hubs usable again, in a new epoch.
    Repair(RepairOptions),
    /// Deletes one hub.
    Remove,
}

impl Operation {
    /// Returns true if the operation deletes data or ends sessions.
    fn is_destructive(self) -> bool {
        matches!(self, Self::Repair(_) | Self::Remove)
    }
}

/// Runs `log audit`.
fn audit(args: &HubsArgs) -> Result<(), Failure> {
    match args.location.resolve()? {
        Location::Disk(directory) => audit::on_disk(&directory, args.hub_filter.as_ref()),
        Location::Nats(config) => block_on(audit::in_nats(&config, args.hub_filter.as_ref())),
    }
}

/// Runs a `log` subcommand.
pub fn run(command: &LogCommand) -> Result<(), Failure> {
    // Turn logging on, so that the user sees the store's warnings about data that it skips while reading.
    telemetry::init(LogFormat::Text, "warn").map_err(usage_failure)?;
    let (location, hub_filter, operation) = match command {
        LogCommand::Inspect(hubs) => (&hubs.location, hubs.hub_filter.as_ref(), Operation::Inspect),
        LogCommand::Verify(hubs) => (&hubs.location, hubs.hub_filter.as_ref(), Operation::Verify),
        LogCommand::Repair(RepairArgs { hubs, options }) => (
            &hubs.location,
            hubs.hub_filter.as_ref(),
            Operation::Repair(*options),
        ),
        LogCommand::Remove(args) => (&args.location, Some(&args.hub), Operation::Remove),
        LogCommand::Audit(args) => return audit(args),
        LogCommand::Backup(args) => return back_up(args),
        LogCommand::Restore(args) => return restore(args),
    };
    let location = if operation.is_destructive() {
        location.resolve_named_set("change")?
    } else {
        location.resolve()?
    };
    if let Operation::Repair(options) = operation {
        location.check_drop_retained(options.may_drop_retained)?;
    }
    if operation.is_destructive() {
        location.announce();
    }
    match location {
        Location::Disk(directory) => disk::run(&directory, hub_filter, operation),
        Location::Nats(config) => block_on(nats::run(&config, hub_filter, operation)),
    }
}

fn back_up(args: &BackupArgs) -> Result<(), Failure> {
    let location = args.location.resolve_named_set("back up")?;
    location.check_drop_retained(args.may_drop_retained)?;
    // Make the path absolute, because a gateway that writes the backup may have a different working directory.
    let destination = std::path::absolute(&args.destination)?;
    match &location {
        Location::Disk(directory) => disk::back_up(directory, &destination)?,
        Location::Nats(config) => {
            let write = nats_backup::write(config, &destination, args.may_drop_retained);
            let skipped_hubs = block_on_with_worker(write)?;
            disk::conclude_backup(&destination, skipped_hubs, 0)?;
        }
    }
    print(&format!(
        "A start from this backup begins a new epoch, and earlier sessions can't resume. {CLEAR_CONNECTIONS}"
    ))?;
    print(&format!(
        "backed up to {} from {location}",
        destination.display()
    ))
}

fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let location = args.hubs.location.resolve_named_set("change")?;
    location.check_drop_retained(args.may_drop_retained)?;
    location.announce();
    if let Location::Disk(directory) = &location {
        owner::require_owner(directory, args.from.as_deref())?;
    }
    let hub_filter = args.hubs.hub_filter.as_ref();
    let from = match &args.from {
        Some(from) if !args.should_cancel => std::path::absolute(from)?,
        Some(_) | None => return cancel_restore(&location, hub_filter),
    };
    let mut restore = Restore::open(&from, hub_filter, args.may_replace)?;
    if let Location::Disk(_) = &location {
        check_durability(&args.hubs.location, restore.hubs())?;
    }
    if !args.may_create && !location.exists()? {
        return Err(anyhow!(
            "nothing is restored, because no gateway has used {location}. Check the working directory and the \
             configuration, or add --create to restore into empty storage"
        )
        .into());
    }
    match &location {
        Location::Disk(directory) => block_on_with_worker(restore.write_to_disk(directory))?,
        Location::Nats(config) => {
            block_on_with_worker(restore.write_to_nats(config, args.may_drop_retained))?;
        }
    }
    print(&format!("restored from {} into {location}", from.display()))?;
    print(NEW_EPOCH)?;
    print(CLEAR_CONNECTIONS)?;
    print(SINCE_THE_COPY)
}

fn cancel_restore(location: &Location, hub_filter: Option<&HubName>) -> Result<(), Failure> {
    if !location.exists()? {
        return Err(anyhow!("no gateway and no restore has used {location}").into());
    }
    block_on(async {
        match location {
            Location::Disk(directory) => {
                let mut target = DiskRestore::open(directory)?;
                Target::Disk(&mut target).cancel(hub_filter).await?;
            }
            Location::Nats(config) => {
                let mut store = NatsStore::connect_as_tool(nats_settings(config)).await?;
                Target::Nats(&mut store).cancel(hub_filter).await?;
            }
        }
        Ok(())
    })
}

/// Fails if the configuration keeps one of `hubs` in memory, because the gateway would then discard its files.
fn check_durability(location: &LocationArgs, hubs: &[HubName]) -> Result<(), Failure> {
    let file = location.cluster.config.as_deref();
    let config =
        Config::load_for_lookup(file, location.defaults.with_env()).map_err(usage_failure)?;
    for hub in hubs {
        if config.hub(hub.as_str()).durability == Durability::Memory {
            return Err(usage_failure(format!(
                "hub {hub} has durability = \"memory\", so a gateway would discard what is restored"
            )));
        }
    }
    Ok(())
}
