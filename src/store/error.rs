//! The error type of all stores.

use std::ops::Range;

use oncewire_core::log::{FailureCertainty, Offset};

use super::hub_list::RESTORE_COMMAND;

pub(super) type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Returns the error for an operation that definitely had no effect.
pub(super) fn definite(cause: StoreErrorCause) -> StoreError {
    StoreError {
        certainty: FailureCertainty::Definite,
        cause,
    }
}

/// Marks an error as indefinite: the operation may have taken effect anyway.
pub(super) fn in_doubt(error: StoreError) -> StoreError {
    StoreError {
        certainty: FailureCertainty::Indefinite,
        ..error
    }
}

/// Returns the error for data at `location` whose format version this build can't read.
pub(super) fn unknown_version<V: Into<u64>>(
    location: impl ToString,
    stored: V,
    supported: V,
) -> StoreError {
    let stored_version = stored.into();
    let supported_version = supported.into();
    definite(StoreErrorCause::UnknownVersion {
        location: location.to_string(),
        stored_version,
        supported_version,
        reader: None,
    })
}

/// The error of a store operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}{}", certainty_suffix(.certainty))]
pub struct StoreError {
    /// `Indefinite` if the operation may have taken effect anyway.
    pub certainty: FailureCertainty,
    /// The underlying cause.
    pub cause: StoreErrorCause,
}

/// Returns the end of the message for an unknown version.
fn reader_advice(reader: &Option<&str>) -> String {
    match reader {
        Some(commit) => format!("to read it, build Oncewire from commit {commit}"),
        None => "run the version of Oncewire that wrote it".to_owned(),
    }
}

/// Returns the suffix of the error message, which is empty for a definite failure.
fn certainty_suffix(certainty: &FailureCertainty) -> &'static str {
    match certainty {
        FailureCertainty::Definite => "",
        FailureCertainty::Indefinite => " (it may have taken effect)",
    }
}

fn unfinished_advice(command: &str) -> &'static str {
    if command == RESTORE_COMMAND {
        "`oncewire log restore --cancel` returns the hubs that it has not changed. To overwrite them with the backup \
         instead, run it again without --replace, which leaves the hubs that are in service as they are"
    } else {
        "run it again, with the same flags"
    }
}

impl StoreError {
    /// Adds the commit that reads the data to an `UnknownVersion` error.
    pub(super) fn readable_by(mut self, commit: Option<&'static str>) -> Self {
        if let StoreErrorCause::UnknownVersion { reader, .. } = &mut self.cause {
            *reader = commit;
        }
        self
    }

    /// Returns true if the store is unusable and the process must exit: only a restart can determine what is
    /// stored. Other errors do not require a restart.
    pub fn is_fatal(&self) -> bool {
        matches!(self.cause, StoreErrorCause::Fatal(_))
    }

    /// Returns true if the store or the hub's log had no space for the write.
    pub fn is_full(&self) -> bool {
        matches!(
            self.cause,
            StoreErrorCause::Full(_) | StoreErrorCause::LogFull { .. }
        )
    }

    /// Returns true if stored data is corrupt, or a file is missing.
    pub fn is_damaged(&self) -> bool {
        matches!(
            self.cause,
            StoreErrorCause::Damaged { .. } | StoreErrorCause::Hole { .. }
        )
    }

    /// Returns the offsets of the records that a read lacks, if it can go on after them.
    pub fn hole(&self) -> Option<Range<Offset>> {
        let StoreErrorCause::Hole { offsets, .. } = &self.cause else {
            return None;
        };
        Some(offsets.clone())
    }

    /// Returns true if the log has lost history, or is being replaced. Either ends all of its sessions.
    pub fn is_history_lost(&self) -> bool {
        matches!(
            self.cause,
            StoreErrorCause::HistoryLost { .. } | StoreErrorCause::Unfinished { .. }
        )
    }

    /// Returns the set of gateways that the hub belongs to, if that is the cause.
    pub fn other_set(&self) -> Option<&str> {
        if let StoreErrorCause::OtherSet(set) = &self.cause {
            Some(set)
        } else {
            None
        }
    }

    /// Returns true if the error is transient: the store was unreachable, so a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self.cause, StoreErrorCause::Unreachable(_))
    }
}

/// The cause of a `StoreError`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreErrorCause {
    /// A tail asked for an offset that has been trimmed.
    #[error("the log begins at offset {first}")]
    Trimmed {
        /// The log's current first offset.
        first: u64,
    },
    /// The storage is full. Writes succeed again once there is space. `StoreError::certainty` says whether
    /// part of the operation may have been stored.
    #[error("storage is full: {0}")]
    Full(String),
    /// An I/O operation failed. `StoreError::certainty` says whether part of the operation may have been
    /// stored.
    #[error("{0}")]
    Io(String),
    /// An I/O failure left the stored state unknown, or the store found an internal inconsistency.
    #[error("the store has failed: {0}")]
    Fatal(String),
    /// Stored data is corrupt, or a file is missing.
    #[error("{location}: {detail}")]
    Damaged {
        /// The file or stream, and the position in it if known.
        location: String,
        /// A description of the damage.
        detail: String,
    },
    /// The next records of a log are damaged or missing. Later ones may be intact.
    #[error("{location}: the records from offset {} up to {} are damaged or missing", offsets.start.0, offsets.end.0)]
    Hole {
        /// The file that should have them.
        location: String,
        /// Their offsets.
        offsets: Range<Offset>,
    },
    /// Data that was acknowledged is no longer stored. The hub's sessions can't be resumed, and opening the
    /// hub keeps failing until an operator repairs it.
    #[error("{location}: history is lost: {detail}")]
    HistoryLost {
        /// The directory or stream that holds the log.
        location: String,
        /// The evidence of the loss.
        detail: String,
    },
    /// A command has begun to replace the hub, which is out of service until that is done.
    #[error(
        "`oncewire log {command}` has not finished. If it was interrupted, {}", unfinished_advice(.command)
    )]
    Unfinished {
        /// The subcommand, with the flag that says what it does.
        command: String,
    },
    /// Another command has begun to replace a hub that this one was replacing.
    #[error("another `oncewire log` command has taken over the hub, so this one stops")]
    TakenOver,
    /// The data has a format version that this build can't read.
    #[error(
        "{location}: format version {stored_version} is unknown; this build reads version {supported_version}. \
         The data is unchanged: {}",
        reader_advice(.reader)
    )]
    UnknownVersion {
        /// The file or stream that holds the data.
        location: String,
        /// The version of the stored data.
        stored_version: u64,
        /// The highest version that this build reads.
        supported_version: u64,
        /// The commit that reads the data, if this build knows it.
        reader: Option<&'static str>,
    },
    /// The hub does not exist.
    #[error("there is no hub {hub} in {directory}")]
    NoSuchHub {
        /// The hub's name.
        hub: String,
        /// The data directory, or `NATS`.
        directory: String,
    },
    /// The data directory does not exist.
    #[error("there is no data directory {0}: pass the --data-dir of a gateway")]
    NoDirectory(String),
    /// The directory exists, but no gateway has initialized it as a data directory.
    #[error("{0} is not a data directory: pass the --data-dir of a gateway")]
    NotDataDirectory(String),
    /// The path of the data directory refers to a file.
    #[error("the data directory {0} is a file")]
    DirectoryIsFile(String),
    /// The directory holds an incomplete backup.
    #[error(
        "{0} is an incomplete backup and can't be used: run the backup again, into a new directory"
    )]
    IncompleteBackup(String),
    /// The directory holds a part of a backup, without the list of its hubs.
    #[error(
        "{0} is an incomplete copy of a backup: its file `format` is missing or damaged. Copy the backup again"
    )]
    IncompleteCopy(String),
    /// The destination can't be used for a backup.
    #[error("cannot write a backup to {location}: {detail}")]
    BadBackupTarget {
        /// The destination path.
        location: String,
        /// The reason why it can't be used.
        detail: String,
    },
    /// Another backup is in progress.
    #[error("another backup is in progress")]
    BackupInProgress,
    /// The backup was cancelled because its requester went away or the gateway is stopping.
    #[error("the backup was cancelled")]
    BackupCancelled,
    /// Another process uses the data directory.
    #[error(
        "{0} is in use by another process: stop that gateway first, or inspect a backup from `oncewire log backup`"
    )]
    Locked(String),
    /// The file system is read-only, or permission was denied. The value is the affected path.
    #[error("{0} cannot be written to")]
    ReadOnly(String),
    /// The queue of pending writes is full. Nothing has changed.
    #[error("the store's write queue is full")]
    Overloaded,
    /// A record exceeds the store's size limit. Nothing has changed.
    #[error("a record of {bytes} bytes is too large")]
    TooLarge {
        /// The record's size, in bytes: its encoded size in NATS, and its size in memory in the embedded
        /// store.
        bytes: usize,
    },
    /// NATS did not respond, a stream has no leader, or NATS returned an error that no other cause covers. A
    /// retry may succeed.
    #[error("NATS is not available: {0}")]
    Unreachable(String),
    /// A setting of NATS or of the gateway must be changed. The text says which.
    #[error("{0}")]
    Misconfigured(String),
    /// A shared log has reached its size limit. Nothing has changed. Appends succeed again once a trim frees
    /// enough.
    #[error(
        "the hub's log is full at {bytes_max} bytes until it is trimmed: raise hub_log_bytes_max, and any max_bytes of its stream"
    )]
    LogFull {
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// The cluster has as many hubs as the setting `hubs_max` allows.
    #[error(
        "the cluster has {0} hubs already: raise hubs_max, or remove one with `oncewire log remove`"
    )]
    TooManyHubs(usize),
    /// The hub belongs to another set of gateways. Holds that set's name.
    #[error("the hub belongs to the gateway set {0}")]
    OtherSet(String),
    /// The store has been closed.
    #[error("the store has been closed")]
    Closed,
    /// A test injected this fault.
    #[error("a fault was injected")]
    Injected,
}
