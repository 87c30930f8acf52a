//! Writes a log's records to its stream, and reads them back in order. The batcher packs records into NATS
//! messages. The fetcher decodes each message once for all tails, and a tail that lags behind the fetcher's
//! buffer reads from the stream itself.
//!
//! ```text
//! append --> batcher --> stream --> fetcher --> tail, one for each shard
//!                           '--------------------^ direct reads while the tail lags
//! ```

pub mod batcher;
pub mod fetcher;
pub mod record_batch;
pub mod source;
pub mod tail;
