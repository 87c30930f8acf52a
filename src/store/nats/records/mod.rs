//! Writes a log's records to its NATS stream, and reads them back in order.
//!
//! The batcher packs appended records into NATS messages and publishes them. The fetcher reads each new
//! message, decodes it once for all tails, and keeps the newest records in a buffer. A tail that needs older
//! records reads them directly from the stream.
//!
//! ```text
//! append --> batcher --> stream --> fetcher --> tail
//!                           '--------------------^ direct reads while the tail lags
//! ```

pub mod batcher;
pub mod fetcher;
pub mod read_cache;
pub mod record_batch;
pub mod source;
pub mod tail;
