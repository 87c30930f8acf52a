//! Reads and writes the pages of one log, which hold its subscriptions' backlogs. All logs share one stream
//! for them. It is created when it is first needed, so a cluster without subscriptions does not have it.
//!
//! Each page has its own subject, and is split into pieces of one NATS message. Integers are little-endian.
//!
//! ```text
//! bytes 0..8   the size of the page
//! bytes 8..16  the position of the piece within the page
//! bytes 16..   the piece's share of the page
//! ```
//!
//! A page's content never changes. So the pieces of all attempts to write it fit together, in any order, even
//! if `max_payload` has changed in between. A page exists once its pieces cover it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures_util::future::try_join_all;
use oncewire_core::log::PageId;
use tokio::sync::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::client::connection::{Connection, REQUEST_TIMEOUT};
use super::client::read_budget::READ_BYTES;
use super::client::space::Priority;
use super::client::stream::{Stream, StreamInfo};
use super::errors::transient;
use super::layout::StreamKind;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite, in_doubt};

/// The maximum size of a piece without its header, in bytes.
const PIECE_BYTES: usize = 512 << 10;
const PIECE_HEADER_BYTES: usize = 16;
/// An upper bound of what NATS stores with a piece, in bytes: its subject, a header and a checksum.
const PIECE_OVERHEAD_BYTES: usize = 384;
/// The maximum number of pieces that one write sends before it waits for NATS to confirm them. It is small
/// so that pieces do not delay appends, which use the same connection.
const PIECES_IN_FLIGHT: usize = 8;
/// The maximum number of pages that one call deletes at a time.
const DELETES_IN_FLIGHT: usize = 16;
/// The number of groups into which the subjects divide a log's pages, so that one response can list a group.
/// NATS can split a long list itself, but then skips subjects if others are deleted between two responses.
/// With 100,000 subjects in a response, a log may have about six million pages, or 1.5 TiB.
const BUCKETS: u64 = 64;
/// If the stream has at most this many messages, all buckets are listed with one request.
pub const SINGLE_LIST_MESSAGES_MAX: u64 = 1024;
/// The shortest time between two elections that one log's missing pages cause.
const STEP_DOWN_INTERVAL: Duration = Duration::from_secs(60);

/// The pages of one log.
pub struct Pages {
    stream: Stream,
    /// A page's subject is `<subject_prefix>.<bucket>.<id>`.
    subject_prefix: String,
    /// The time at which a missing page last made the stream's leader step down. Locked during the election.
    stepped_down_at: Mutex<Option<Instant>>,
}

impl Pages {
    pub fn new(connection: &Arc<Connection>, subject_prefix: String) -> Self {
        Self {
            stream: StreamKind::Pages.stream(connection),
            subject_prefix,
            stepped_down_at: Mutex::default(),
        }
    }

    /// Creates the stream if it does not exist, and returns its size limit in bytes.
    pub async fn prepare(&self) -> Result<u64> {
        let bytes_max = self.ensure_stream().await?.bytes_max();
        if bytes_max < u64::MAX {
            // The stream may be new, and its limit applies from the first publish on.
            self.stream.connection.space.measure_all().await;
        }
        Ok(bytes_max)
    }

    /// Creates the stream if it does not exist, and returns its state.
    pub async fn ensure_stream(&self) -> Result<StreamInfo> {
        let connection = &self.stream.connection;
        connection
            .with_retries(|| StreamKind::Pages.ensure(connection))
            .await
    }

    /// Stores pages. Fails with `Full`, and stores none of them, if NATS or the stream has too little space.
    pub async fn write(&self, pages: Vec<(PageId, Bytes)>) -> Result<()> {
        let connection = &self.stream.connection;
        let info = self.ensure_stream().await?;
        let piece_bytes = connection
            .payload_bytes_max()
            .saturating_sub(PIECE_HEADER_BYTES)
            .clamp(1, PIECE_BYTES);
        let mut pieces = Vec::new();
        let mut bytes = 0;
        for (id, page) in pages {
            for piece in split(&page, piece_bytes) {
                bytes += piece.len() + PIECE_OVERHEAD_BYTES;
                pieces.push((self.subject_of(id), piece));
            }
        }
        // A refusal by NATS itself would count as a sign that the whole store is exhausted.
        if info.state.bytes + bytes as u64 > info.bytes_max() {
            return Err(definite(StoreErrorCause::Full(format!(
                "the NATS stream {} has no room for more backlog: raise its max_bytes with `nats stream edit`",
                self.stream.name
            ))));
        }
        let space = &connection.space;
        space.measure_if_due().await;
        space.check(Priority::Page, bytes)?;
        let _claim = space.claim(bytes);
        for pieces in pieces.chunks(PIECES_IN_FLIGHT) {
            let publishes = pieces
                .iter()
                .map(|(subject, piece)| self.publish(subject, piece));
            try_join_all(publishes).await.map_err(in_doubt)?;
        }
        Ok(())
    }

    /// Returns a page, or `None` if the stream's leader does not have all of it, or there is no stream.
    pub async fn read(&self, id: PageId) -> Result<Option<Bytes>> {
        if let Some(page) = self.read_from_leader(id).await? {
            return Ok(Some(page));
        }
        // One server with a damaged disk must not make a page lost, so ask another leader too.
        self.change_leader().await;
        self.read_from_leader(id).await
    }

    /// Like `read`, but believes the current leader, and so causes no election.
    pub async fn read_from_leader(&self, id: PageId) -> Result<Option<Bytes>> {
        let connection = &self.stream.connection;
        let subject = self.subject_of(id);
        connection.with_retries(|| self.try_read(&subject)).await
    }

    /// Returns the pages of which the stream's leader has at least one piece, in ascending order.
    pub async fn list(&self) -> Result<Vec<PageId>> {
        let connection = &self.stream.connection;
        let Some(info) = connection.with_retries(|| self.info("")).await? else {
            return Ok(Vec::new());
        };
        let buckets = if info.state.messages <= SINGLE_LIST_MESSAGES_MAX {
            vec!["*".to_owned()]
        } else {
            Vec::from_iter((0..BUCKETS).map(|bucket| bucket.to_string()))
        };
        let mut ids = Vec::new();
        for bucket in buckets {
            let filter = format!("{}.{bucket}.*", self.subject_prefix);
            let info = connection.with_retries(|| self.info(&filter)).await?;
            for subject in info.iter().flat_map(|info| info.state.subjects.keys()) {
                ids.extend(subject.rsplit('.').next().and_then(PageId::parse));
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }

    /// Deletes pages, including partly written ones.
    pub async fn delete(&self, ids: Vec<PageId>) -> Result<()> {
        for ids in ids.chunks(DELETES_IN_FLIGHT) {
            let purges = ids.iter().map(|id| self.purge(*id));
            try_join_all(purges).await.map_err(in_doubt)?;
        }
        Ok(())
    }

    pub fn subject_of(&self, id: PageId) -> String {
        let name = id.to_string();
        let bucket = xxh3_64(name.as_bytes()) % BUCKETS;
        format!("{}.{bucket}.{name}", self.subject_prefix)
    }

    async fn publish(&self, subject: &str, piece: &Bytes) -> Result<()> {
        let connection = &self.stream.connection;
        connection
            .with_retries(|| connection.publish(subject, None, piece.clone(), REQUEST_TIMEOUT))
            .await?;
        connection.space.record_stored(Priority::Page, piece.len());
        Ok(())
    }

    async fn purge(&self, id: PageId) -> Result<()> {
        self.stream.purge(Some(&self.subject_of(id)), None).await
    }

    /// Makes one attempt to read a page. Only a leader with a valid lease can make it return `None`.
    async fn try_read(&self, subject: &str) -> Result<Option<Bytes>> {
        let info = self.info(subject).await?;
        let Some(count) = info.and_then(|info| info.state.subjects.into_values().next()) else {
            return Ok(None);
        };
        let bytes = (count as usize).saturating_mul(PIECE_BYTES).min(READ_BYTES);
        let reservation = self.stream.connection.reads.reserve(bytes).await;
        let mut pieces = Vec::new();
        for message in self.stream.read_direct(subject, 1, READ_BYTES).await? {
            pieces.push(message.bytes);
        }
        let mut next_sequence = 1;
        loop {
            if let Some(page) = assemble(&pieces) {
                if let Some(reservation) = reservation {
                    reservation.complete();
                }
                return Ok(Some(page));
            }
            // The replica that served the direct read may lag or have gaps, so ask the leader for every piece.
            let Some(message) = self.stream.next_message(subject, next_sequence).await? else {
                return Ok(None);
            };
            next_sequence = message.sequence + 1;
            pieces.push(message.bytes);
        }
    }

    /// Returns the stream's state with the subjects that match `filter`, or `None` if it is certain that there
    /// is no stream. Does not retry.
    async fn info(&self, filter: &str) -> Result<Option<StreamInfo>> {
        let Stream { connection, name } = &self.stream;
        if let Some(info) = self.stream.info_with_subjects(filter).await? {
            return Ok(Some(info));
        }
        // A server that has lost its files may deny that the stream exists. The list of streams is the cluster's.
        let names = Stream::names(connection, &self.subject_prefix).await?;
        if names.contains(name) {
            return Err(transient(format!("the servers disagree on stream {name}")));
        }
        Ok(None)
    }

    /// Has another replica lead the stream, unless this log has done so within `STEP_DOWN_INTERVAL`.
    async fn change_leader(&self) {
        let mut stepped_down_at = self.stepped_down_at.lock().await;
        if stepped_down_at.is_none_or(|time| time.elapsed() >= STEP_DOWN_INTERVAL) {
            self.stream.step_down().await;
            *stepped_down_at = Some(Instant::now());
        }
    }
}

/// Splits a page into pieces, each with a header and at most `piece_bytes` bytes of the page. An empty page has
/// one piece.
pub fn split(page: &[u8], piece_bytes: usize) -> Vec<Bytes> {
    let size = (page.len() as u64).to_le_bytes();
    let mut pieces = Vec::new();
    for start in (0..page.len().max(1)).step_by(piece_bytes) {
        let position = (start as u64).to_le_bytes();
        let share = &page[start..page.len().min(start + piece_bytes)];
        pieces.push(Bytes::from([&size[..], &position[..], share].concat()));
    }
    pieces
}

/// Returns the page that `pieces` cover, or `None` if a part of it is missing or a piece is malformed.
pub fn assemble(pieces: &[Bytes]) -> Option<Bytes> {
    let mut size = None;
    let mut shares = Vec::new();
    for mut piece in pieces.iter().cloned() {
        size = Some(piece.try_get_u64_le().ok()?);
        let position = piece.try_get_u64_le().ok()?;
        shares.push((usize::try_from(position).ok()?, piece));
    }
    shares.sort_by_key(|(position, _)| *position);
    let mut page = Vec::new();
    for (position, share) in shares {
        let overlap = page.len().checked_sub(position)?;
        page.extend_from_slice(share.get(overlap..).unwrap_or_default());
    }
    (size == Some(page.len() as u64)).then(|| Bytes::from(page))
}
