//! Limits the output that the process holds for clients that don't read.
//!
//! The gateway must encode a TLS record or a chunk of Server-Sent Events before it learns whether the kernel takes it.
//! A connection holds one such piece at a time. Large pieces cost less CPU time, but thousands of clients can stop
//! reading at once, as in a network outage. So only a share of the memory may be in large pieces. While that share is
//! taken, the other connections go on with small pieces. Nobody waits, and nobody is disconnected.

use std::sync::LazyLock;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::config::machine_memory_bytes;

/// The most data that a TLS record holds, in bytes.
const LARGE_BYTES: usize = 16 * 1024;
/// With the overhead of a TLS record, this many bytes fit into an allocation of 2 KiB.
const SMALL_BYTES: usize = 2000;
/// The machine's memory for each large piece, in bytes. A piece's allocation takes at most a sixteenth of that.
const MEMORY_PER_LARGE_PIECE_BYTES: u64 = 512 * 1024;

static LARGE_PIECES: LazyLock<Semaphore> = LazyLock::new(|| {
    let count = machine_memory_bytes().map_or(Semaphore::MAX_PERMITS, |bytes| {
        (bytes / MEMORY_PER_LARGE_PIECE_BYTES) as usize
    });
    Semaphore::new(count)
});

/// The size that one piece of output may have. Keep it until the kernel has taken the piece.
pub(super) struct WriteSize(Option<SemaphorePermit<'static>>);

impl WriteSize {
    /// The size that is always allowed.
    pub(super) const SMALL: Self = Self(None);

    /// Returns the largest size that is allowed now.
    pub(super) fn largest() -> Self {
        Self(LARGE_PIECES.try_acquire().ok())
    }

    pub(super) fn bytes(&self) -> usize {
        if self.0.is_some() {
            LARGE_BYTES
        } else {
            SMALL_BYTES
        }
    }
}
