//! An in-memory buffer between a log's writer and its readers, the tails. It keeps new records, within
//! limits, until every tail has read them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use oncewire_core::log::{Offset, Record};

use crate::store::RecordRun;

/// The maximum number of buffered records. A tail that lags further reads from disk.
pub const BUFFER_RECORDS_MAX: usize = 16 * 1024;
/// The maximum memory used by buffered records, in bytes.
pub const BUFFER_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The maximum number of records that a tail yields at once.
const RUN_RECORDS_MAX: usize = 1024;

/// The newest records of a log and the positions of its tails.
#[derive(Debug, Default)]
pub struct TailBuffer {
    /// The offset after the log's last committed record.
    end: Offset,
    /// The buffered records. The last one directly precedes `end`.
    records: VecDeque<Arc<Record>>,
    buffer_bytes: usize,
    tails: HashMap<TailId, TailState>,
    next_tail_id: u64,
}

/// The id of a tail, unique within its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TailId(u64);

#[derive(Debug)]
struct TailState {
    next_offset: Offset,
    waker: Option<Waker>,
}

/// The result of polling for a tail's next records.
#[derive(Debug)]
pub enum TailPoll {
    /// Records from the buffer.
    Records(RecordRun),
    /// The tail has caught up. Its waker is woken when records arrive.
    Pending,
    /// The records in this half-open range are no longer buffered and must be read from disk.
    OnDisk(Offset, Offset),
}

impl TailBuffer {
    pub fn new(end: Offset) -> Self {
        Self {
            end,
            ..Self::default()
        }
    }

    /// Returns the offset after the last record.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Appends records that have been committed, and returns their size in memory, in bytes. Call
    /// `take_wakers` next.
    pub fn push(&mut self, records: impl Iterator<Item = Arc<Record>>) -> usize {
        let bytes_before = self.buffer_bytes;
        for record in records {
            self.buffer_bytes += record.memory_bytes();
            self.records.push_back(record);
            self.end.0 += 1;
        }
        let bytes = self.buffer_bytes - bytes_before;
        self.shrink();
        bytes
    }

    /// Returns the wakers of the waiting tails, which the caller must wake.
    pub fn take_wakers(&mut self) -> Vec<Waker> {
        self.tails
            .values_mut()
            .filter_map(|tail| tail.waker.take())
            .collect()
    }

    /// Registers a tail that starts at `from`.
    pub fn add_tail(&mut self, from: Offset) -> TailId {
        let id = TailId(self.next_tail_id);
        self.next_tail_id += 1;
        self.tails.insert(
            id,
            TailState {
                next_offset: from,
                waker: None,
            },
        );
        id
    }

    /// Unregisters a tail and frees the records that only it needed.
    pub fn remove_tail(&mut self, id: TailId) {
        self.tails.remove(&id);
        self.shrink();
    }

    /// Returns the offset that a tail reads next.
    pub fn position(&self, id: TailId) -> Offset {
        self.tails
            .get(&id)
            .map_or(self.end, |tail| tail.next_offset)
    }

    /// Moves a tail to `next_offset` after it has read the earlier records from disk.
    pub fn advance(&mut self, id: TailId, next_offset: Offset) {
        if let Some(tail) = self.tails.get_mut(&id) {
            tail.next_offset = next_offset;
        }
        self.shrink();
    }

    /// Returns a tail's next records and moves the tail past them, or returns the range to read from disk.
    /// Registers `waker` if the tail has caught up.
    pub fn poll_next(&mut self, id: TailId, waker: &Waker) -> TailPoll {
        let first_buffered = self.first_buffered();
        let Some(tail) = self.tails.get_mut(&id) else {
            return TailPoll::Pending;
        };
        if tail.next_offset < first_buffered {
            return TailPoll::OnDisk(tail.next_offset, first_buffered);
        }
        let skip = usize::try_from(tail.next_offset.0 - first_buffered.0).unwrap_or(usize::MAX);
        let records = self.records.iter().skip(skip).take(RUN_RECORDS_MAX);
        let run: RecordRun = records
            .zip(tail.next_offset.0..)
            .map(|(record, offset)| (Offset(offset), Arc::clone(record)))
            .collect();
        if run.is_empty() {
            tail.waker = Some(waker.clone());
            return TailPoll::Pending;
        }
        tail.next_offset.0 += run.len() as u64;
        self.shrink();
        TailPoll::Records(run)
    }

    /// Returns the offset of the oldest buffered record, or `end` if the buffer is empty.
    fn first_buffered(&self) -> Offset {
        Offset(self.end.0 - self.records.len() as u64)
    }

    /// Drops the records that all tails have read, which is every record if there is no tail. Also drops the
    /// oldest records while the buffer exceeds `BUFFER_RECORDS_MAX` or `BUFFER_BYTES_MAX`.
    fn shrink(&mut self) {
        let slowest_offset = self
            .tails
            .values()
            .map(|tail| tail.next_offset)
            .min()
            .unwrap_or(self.end);
        while !self.records.is_empty()
            && (self.first_buffered() < slowest_offset
                || self.records.len() > BUFFER_RECORDS_MAX
                || self.buffer_bytes > BUFFER_BYTES_MAX)
        {
            if let Some(record) = self.records.pop_front() {
                self.buffer_bytes -= record.memory_bytes();
            }
        }
        if self.records.is_empty() {
            self.records.shrink_to(RUN_RECORDS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::hub::Hub;
    use oncewire_core::log::WebhookRecord;
    use oncewire_core::log::{Body, BootId, Time};
    use oncewire_protocol::wire::ConnectionId;

    use super::*;

    fn records(count: u64) -> impl Iterator<Item = Arc<Record>> {
        (0..count).map(|n| Arc::new(Hub::booted_record(BootId(1), Time(n), false)))
    }

    fn next(tail_buffer: &mut TailBuffer, tail: TailId) -> (u64, usize) {
        match tail_buffer.poll_next(tail, Waker::noop()) {
            TailPoll::Records(run) => (run[0].0.0, run.len()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn records_are_buffered_only_until_the_slowest_tail_reads_them() {
        let mut tail_buffer = TailBuffer::new(Offset(10));
        tail_buffer.push(records(5));
        assert_eq!(
            (tail_buffer.end(), tail_buffer.records.len()),
            (Offset(15), 0)
        );
        let one = tail_buffer.add_tail(Offset(15));
        let other = tail_buffer.add_tail(Offset(15));
        tail_buffer.push(records(3));
        assert_eq!(next(&mut tail_buffer, one), (15, 3));
        assert_eq!(tail_buffer.records.len(), 3, "the other has not read them");
        assert_eq!(next(&mut tail_buffer, other), (15, 3));
        assert_eq!(
            (tail_buffer.records.len(), tail_buffer.buffer_bytes),
            (0, 0)
        );
        tail_buffer.push(records(2));
        tail_buffer.remove_tail(one);
        assert_eq!(next(&mut tail_buffer, other), (18, 2));
    }

    #[test]
    fn a_lagging_tail_reads_the_oldest_records_from_disk() {
        let mut tail_buffer = TailBuffer::new(Offset(0));
        let tail = tail_buffer.add_tail(Offset(0));
        tail_buffer.push(records(BUFFER_RECORDS_MAX as u64 + 100));
        assert_eq!(tail_buffer.records.len(), BUFFER_RECORDS_MAX);
        assert!(matches!(
            tail_buffer.poll_next(tail, Waker::noop()),
            TailPoll::OnDisk(Offset(0), Offset(100))
        ));
        tail_buffer.advance(tail, Offset(60));
        assert!(matches!(
            tail_buffer.poll_next(tail, Waker::noop()),
            TailPoll::OnDisk(Offset(60), Offset(100))
        ));
        tail_buffer.advance(tail, Offset(100));
        assert_eq!(next(&mut tail_buffer, tail), (100, RUN_RECORDS_MAX));
    }

    #[test]
    fn the_buffer_is_limited_in_bytes() {
        let mut tail_buffer = TailBuffer::new(Offset(0));
        tail_buffer.add_tail(Offset(0));
        let connection_ids = vec![ConnectionId::new(&"x".repeat(10_000))];
        let booted = Hub::booted_record(BootId(1), Time(0), false);
        let record = Arc::new(Record {
            body: Body::Webhook(WebhookRecord::Notified { connection_ids }),
            ..booted
        });
        let count = BUFFER_BYTES_MAX / record.memory_bytes();
        tail_buffer.push(std::iter::repeat_n(record, count + 1));
        assert!(tail_buffer.buffer_bytes <= BUFFER_BYTES_MAX && tail_buffer.records.len() == count);
    }
}
