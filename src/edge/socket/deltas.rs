//! Computes the deltas of `latest` values with zstd. The core decides which are needed, and frames them.

use bytes::Bytes;
use oncewire_core::session::DeltaTask;
use zstd_safe::{CCtx, CParameter};

use crate::telemetry::Counters;

const LEVEL: i32 = 3;
/// Without long-distance matching, zstd loses its place in a base with repetitive text, and one changed word in 200 kB
/// costs 34 kB. This is the shortest match that it looks for, in bytes.
const LONG_MATCH_BYTES_MIN: u32 = 32;
/// The window is 8 MiB, so that the largest value can refer to all of the largest base.
const WINDOW_LOG: u32 = 23;
/// The size of a frame's header if it has no content size: the magic number and two descriptors.
const FRAME_HEADER_BYTES: usize = 6;
/// Compressing one byte takes about as long as writing this many to a socket.
const WRITTEN_BYTES_PER_COMPRESSED: usize = 4;

/// Runs the tasks that a socket's writer has taken on. The caller must hold no lock. Returns the work as a number of
/// written bytes, which is what the write queue counts.
pub(super) fn run_delta_tasks(tasks: Vec<DeltaTask>, counters: &Counters) -> usize {
    let mut read_bytes = 0;
    for task in tasks {
        counters.metrics.deltas_computed.inc();
        task.run(|base, value| {
            read_bytes += base.len() + value.len();
            compress(base, value)
        });
    }
    read_bytes * WRITTEN_BYTES_PER_COMPRESSED
}

/// Returns the blocks of a zstd frame of `value`, which may refer to `base`. Returns `None` if zstd gets no memory.
fn compress(base: &[u8], value: &[u8]) -> Option<Bytes> {
    let mut context = CCtx::try_create()?;
    let parameters = [
        CParameter::CompressionLevel(LEVEL),
        CParameter::WindowLog(WINDOW_LOG),
        CParameter::EnableLongDistanceMatching(true),
        CParameter::LdmMinMatch(LONG_MATCH_BYTES_MIN),
        CParameter::ContentSizeFlag(false),
    ];
    for parameter in parameters {
        context.set_parameter(parameter).ok()?;
    }
    context.ref_prefix(base).ok()?;
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(value.len()));
    context.compress2(&mut frame, value).ok()?;
    Some(Bytes::from(frame).slice(FRAME_HEADER_BYTES..))
}
