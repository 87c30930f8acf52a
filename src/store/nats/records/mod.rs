//! Writes a log's records to its stream, and reads them back in order.
//!
//! ```text
//! append --> batcher --> stream --> fetcher --> tail, one for each shard
//!                           '--------------------^ while the tail lags
//! ```

pub mod batcher;
pub mod fetcher;
pub mod record_batch;
pub mod source;
pub mod tail;
