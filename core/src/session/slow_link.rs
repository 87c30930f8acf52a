//! The time that a timeout allows for data that may be on its way over a slow link.

/// The lowest bandwidth that the gateway waits for: 10 kB/s.
const SLOW_LINK_BYTES_PER_MS: u64 = 10;

/// Returns the time that the slowest supported link needs for `bytes`, in milliseconds.
pub fn slow_transfer_ms(bytes: usize) -> u64 {
    bytes as u64 / SLOW_LINK_BYTES_PER_MS
}
