//! The settings that determine when checkpoints are written.

/// Thresholds that start a round, the writing of one checkpoint, and limits on its work. A hub does that
/// work in short steps, between the iterations of its loop.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointConfig {
    /// The log growth since the last round started, in bytes, that triggers a new round.
    pub log_bytes_min: u64,
    /// The log must also have grown by this multiple of the size of all stored chunks before its growth
    /// triggers a round, so that checkpoints do not dominate writes.
    pub log_bytes_per_state_byte: u64,
    /// The log size at which appends are refused, in bytes. Growth by a quarter of this triggers a round even
    /// if the other thresholds are higher.
    pub log_bytes_max: u64,
    /// The size of the untrimmed log, in bytes, above which a round is run to reclaim disk space even though
    /// the log has not grown by `log_bytes_min`. The log must also be larger than all stored chunks together.
    /// The round starts `idle_delay_ms` after the previous round, or immediately if nothing has been appended
    /// since the previous round started.
    pub idle_log_bytes_min: u64,
    /// The delay before a round triggered by `idle_log_bytes_min`, in milliseconds.
    pub idle_delay_ms: u64,
    /// The time from a change of the hub to the round that saves it, however little the log has grown, in milliseconds.
    /// A hub that stops saves its changes at once. `None` turns both off.
    pub change_delay_ms: Option<u64>,
    /// The delay before a new round after a failed write, in milliseconds.
    pub retry_ms: u64,
    /// In a shared log, the minimum time from the end of a round, or from becoming leader, to the start of
    /// the next round, in milliseconds. It gives the other gateways time to read records before they are
    /// trimmed, and shrinks to a third while storage is full. A gateway that lags behind the log by more than
    /// this time may find the log trimmed, and must restart.
    pub shared_pause_ms: u64,
    /// The approximate size of one write of checkpoint parts to the store, in bytes.
    pub write_bytes: usize,
    /// The maximum number of chunks encoded in one step.
    pub step_chunks: usize,
    /// The approximate limit on the bytes encoded in one step. It covers chunks, and the messages that are
    /// copied into the checkpoint because sessions still need them.
    pub step_bytes: usize,
}

impl Default for CheckpointConfig {
    fn default() -> Self {
        Self {
            log_bytes_min: 64 << 20,
            log_bytes_per_state_byte: 2,
            idle_log_bytes_min: 1 << 20,
            idle_delay_ms: 60_000,
            // The docs promise a checkpoint within five minutes. This leaves one minute to write it.
            change_delay_ms: Some(240_000),
            retry_ms: 10_000,
            log_bytes_max: u64::MAX,
            shared_pause_ms: 30_000,
            write_bytes: 256 << 10,
            step_chunks: 16,
            step_bytes: 32 << 10,
        }
    }
}

/// The store's shortage of space. Under pressure, rounds start earlier than [`CheckpointConfig`] specifies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StoragePressure {
    /// There is enough space.
    #[default]
    Normal,
    /// Space is running out. `idle_delay_ms` and `retry_ms` are shortened to at most a second.
    Low,
    /// Publishes are refused. Delays are shortened as for `Low`. In addition, any untrimmed record triggers a
    /// round.
    Full,
}
