//! Writes zeros ahead of a file's frames, as PostgreSQL does with the segments of its write-ahead log.
//!
//! The first write to a preallocated block changes the file's metadata, so on ext4 its sync also commits the file system's
//! journal. That takes about three writes to the device instead of one. With frames of 2 KiB, every second sync would reach
//! a new block of 4 KiB, and be that slow. With 256 KiB of zeros ahead, only one sync in 128 is slow.

use std::ops::Range;

use super::disk::DiskFile;
use super::space::SpaceTracker;

/// The most zeros that are written at a time, in bytes.
const ZEROS_BYTES_MAX: u64 = 256 * 1024;
/// No zeros follow a frame of at least this size. They would speed up too few syncs to be worth writing each block twice.
const LARGE_FRAME_BYTES: usize = 64 * 1024;

/// Tracks how far the blocks of one file have been written.
#[derive(Debug, Default)]
pub struct ZerosAhead {
    /// The position after the last zeros.
    end: u64,
}

impl ZerosAhead {
    /// Writes zeros to the start of `unused`, the reserved space after a new frame of `frame_bytes`, if that frame has used up
    /// the earlier zeros. Call it just before the frame's sync. Writes none after a large frame, or while space is low.
    pub fn refill(
        &mut self,
        file: &dyn DiskFile,
        frame_bytes: usize,
        unused: Range<u64>,
        space: &SpaceTracker,
    ) {
        if unused.start < self.end || frame_bytes >= LARGE_FRAME_BYTES || space.is_low() {
            return;
        }
        let bytes = unused.end.saturating_sub(unused.start).min(ZEROS_BYTES_MAX);
        self.end = unused.start + bytes;
        // A failure only makes the next syncs slower.
        let _ = file.write(unused.start, &vec![0; bytes as usize]);
    }

    /// Notes that the file has been cut off at `len`.
    pub fn truncate(&mut self, len: u64) {
        self.end = self.end.min(len);
    }
}
