//! Remembers the application's streams after their end, to tell a retry from a second stream with the same id.

use std::collections::{BTreeMap, VecDeque};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::cbor;
use crate::log::{OpenStream, RememberedStream, Stream, Time, strong_hash};
use crate::wire::{Metadata, Payload, StreamError};

/// The memory of a hub's remembered streams, in bytes, above which the oldest is forgotten early. That is about
/// 150,000 short streams, or 6 million parts. Changing it needs a new record version.
pub const REMEMBERED_STREAMS_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 24 << 20 };
/// The approximate memory of a remembered stream without its error and parts, in bytes.
const ENTRY_BYTES: usize = 160;

/// The remembered streams. This is hub-wide state.
#[derive(Debug, Default)]
pub struct RememberedStreams {
    by_key: BTreeMap<[u64; 2], RememberedStream>,
    /// The keys in the order of the streams' ends.
    order: VecDeque<[u64; 2]>,
    bytes: usize,
}

impl RememberedStreams {
    /// Returns the application's ended stream that has the owner and id of `stream`, unless it has expired by
    /// `time`.
    pub fn find(&self, stream: &Stream, time: Time) -> Option<&RememberedStream> {
        if stream.connection_id.is_some() {
            return None;
        }
        let end = self.by_key.get(&key_of(stream))?;
        (end.expires_at > time).then_some(end)
    }

    /// Returns true if the stream that ended last is still remembered at `now`.
    pub fn outlasts(&self, now: Time) -> bool {
        let newest = self.order.back().and_then(|key| self.by_key.get(key));
        newest.is_some_and(|end| end.expires_at > now)
    }

    /// Returns the time from which `remove_expired` has something to remove.
    pub fn first_expiry(&self) -> Option<Time> {
        let oldest = self.by_key.get(self.order.front()?)?;
        Some(oldest.expires_at)
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub fn to_checkpoint(&self) -> Vec<RememberedStream> {
        let ends = self.order.iter().filter_map(|key| self.by_key.get(key));
        ends.cloned().collect()
    }

    /// Remembers a stream that ends at the fold's `time`.
    pub fn remember(&mut self, open: OpenStream, error: Option<StreamError>, time: Time) {
        self.remove_expired(time);
        let stream = &open.stream;
        self.insert(RememberedStream {
            key: key_of(stream),
            expires_at: time.plus_seconds(stream.remember_seconds.into()),
            idle_timeout_ms: stream.options.idle_timeout_ms,
            metadata_hash: metadata_hash(&stream.options.metadata),
            part_hashes: open.part_hashes,
            error,
        });
        while self.bytes > REMEMBERED_STREAMS_BYTES_MAX {
            self.remove_oldest();
        }
    }

    /// Adds a stream as the newest, without enforcing the limit.
    pub fn insert(&mut self, mut end: RememberedStream) {
        end.part_hashes.shrink_to_fit();
        let key = end.key;
        self.bytes += memory_bytes(&end);
        // An expired stream is still here only if an older one is remembered for longer, so this is rare.
        if let Some(expired) = self.by_key.insert(key, end) {
            self.bytes -= memory_bytes(&expired);
            self.order.retain(|other| *other != key);
        }
        self.order.push_back(key);
    }

    pub fn remove_expired(&mut self, time: Time) {
        while let Some(oldest) = self.order.front().and_then(|key| self.by_key.get(key))
            && oldest.expires_at <= time
        {
            self.remove_oldest();
        }
    }

    /// Postpones the expiry of all streams by `downtime_ms`.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        for end in self.by_key.values_mut() {
            end.expires_at = end.expires_at.plus_ms(downtime_ms);
        }
    }

    fn remove_oldest(&mut self) {
        if let Some(key) = self.order.pop_front()
            && let Some(oldest) = self.by_key.remove(&key)
        {
            self.bytes -= memory_bytes(&oldest);
        }
    }
}

/// Returns the hash by which a repeated part is compared with the stored one. Both come from the stream's own writer, so
/// a weak hash is enough: with a collision, the writer only misses being told that its retry differs.
pub fn part_hash(part: &Payload) -> u32 {
    xxh3_64_with_seed(&part.bytes, part.kind as u64) as u32
}

/// Returns the hash by which the metadata of a repeated start is compared with the stream's.
pub fn metadata_hash(metadata: &Metadata) -> u64 {
    xxh3_64(&cbor::to_vec(metadata))
}

fn key_of(stream: &Stream) -> [u64; 2] {
    let options = &stream.options;
    let name = cbor::to_vec(&(&options.group, &stream.id, &options.lease));
    let key = strong_hash(&name);
    [(key >> 64) as u64, key as u64]
}

fn memory_bytes(end: &RememberedStream) -> usize {
    ENTRY_BYTES
        + size_of_val(end.part_hashes.as_slice())
        + end.error.as_ref().map_or(0, StreamError::text_bytes)
}
