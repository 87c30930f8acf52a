//! An append-only file of checksummed frames. Segments, a hub's `meta` and the journal are such files. All
//! integers are little-endian.
//!
//! ```text
//! file header                                 frame
//! byte 0..4    `OWFR`                         byte 0..8    the file's id
//! byte 4..8    format version, now 8          byte 8..16   the number of its first item
//! byte 8..16   the file's id, random          byte 16..20  its count of items
//! byte 16..32  a label, set by the caller     byte 20..24  the length of its payload
//! byte 32..40  XXH3 of bytes 0..32            then         the payload, and the XXH3 of all before it
//! ```
//!
//! Items are numbered consecutively across frames. Reserved space may follow the last frame.
//!
//! A frame is written only after all earlier ones are durable, so a power failure can tear only the last. An
//! invalid frame is therefore a torn tail if no valid frame follows it, and damage otherwise. A search for the
//! file's id finds such frames. Clients don't know the id, so a message can't imitate a frame. If the file's header
//! is damaged, its frames tell the id.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use bytes::{Buf as _, BufMut as _, Bytes};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::disk::{Disk, DiskFile, persist_temp_file, temp_path};
use super::errors::{IoResultExt, damaged, fatal, is_full};
use super::space::SpaceTracker;
use super::zeros::ZerosAhead;
use crate::store::error::{Result, definite, unknown_version};
use crate::store::{StoreError, StoreErrorCause};

const MAGIC: &[u8; 4] = b"OWFR";
/// Raise it with the directory's version, unless the files stay readable. Otherwise a repair that replaces a lost `format`
/// file would accept old files.
const VERSION: u32 = 8;
/// The version of the files that were created in a data directory of version 12. They have the same layout.
const OLD_VERSION: u32 = 7;
pub const FILE_HEADER_BYTES: usize = 40;
const FRAME_HEADER_BYTES: usize = 24;
/// The size of the checksum that ends a file header and each frame.
const CHECKSUM_BYTES: usize = 8;
/// The size of a frame without its payload.
pub const FRAME_OVERHEAD_BYTES: usize = FRAME_HEADER_BYTES + CHECKSUM_BYTES;
/// The size of the mark that [`FrameWriter::mark_end`] writes.
pub const END_MARK_BYTES: u64 = 8;

/// The number of bytes that a reader fetches at a time, unless a frame is larger.
const READ_AHEAD_BYTES: u64 = 128 * 1024;
/// A file grows in steps of its length divided by this, within the following bounds. A sync is faster if the
/// file's length has not changed.
const GROWTH_DIVISOR: u64 = 4;
const GROWTH_BYTES_MIN: u64 = 32 * 1024;
const GROWTH_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// A new file is synced each time it has been filled with this many bytes. The commits of all hubs wait behind that sync:
/// at 125 MB/s, 8 ms for 1 MiB, but over half a second for a whole copy of 64 MiB.
const FILL_STEP_BYTES: u64 = 1024 * 1024;

/// The place where a frame starts, or would start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The position in the file, in bytes.
    pub position: u64,
    /// The number of the frame's first item.
    pub number: u64,
}

impl Cursor {
    /// Returns the start of a file whose first item has this number.
    pub fn first(number: u64) -> Self {
        let position = FILE_HEADER_BYTES as u64;
        Self { position, number }
    }
}

/// A valid frame.
#[derive(Debug, Clone)]
pub struct Frame {
    pub start: Cursor,
    pub count: u32,
    /// The whole frame, as it is stored.
    pub bytes: Bytes,
}

impl Frame {
    pub fn payload(&self) -> &[u8] {
        &self.bytes[FRAME_HEADER_BYTES..self.bytes.len() - CHECKSUM_BYTES]
    }

    pub fn checksum(&self) -> u64 {
        checksum_of(&self.bytes)
    }

    /// Returns the start of the next frame.
    pub fn end(&self) -> Cursor {
        Cursor {
            position: self.start.position + self.bytes.len() as u64,
            number: self.start.number + u64::from(self.count),
        }
    }

    /// Returns the position in the file at which the payload ends.
    pub fn payload_end(&self) -> u64 {
        self.end().position - CHECKSUM_BYTES as u64
    }
}

/// A frame that is being built.
pub struct FrameBuffer {
    /// Space for the frame's header, and then the payload so far. Only append to it.
    pub bytes: Vec<u8>,
    pub count: u32,
}

impl FrameBuffer {
    /// Creates a frame of `count` items, with space for a payload of `capacity` bytes.
    pub fn new(count: u32, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + capacity + CHECKSUM_BYTES);
        bytes.resize(FRAME_HEADER_BYTES, 0);
        Self { bytes, count }
    }

    /// Returns the size that the frame would have in a file, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        (self.bytes.len() + CHECKSUM_BYTES) as u64
    }
}

/// An open file whose id is known.
#[derive(Debug)]
pub struct FrameFile {
    pub path: PathBuf,
    /// The label when the file was opened.
    pub label: [u64; 2],
    pub file: Arc<dyn DiskFile>,
    pub id: u64,
    /// True if the header had `OLD_VERSION` when the file was opened.
    pub has_old_version: bool,
}

/// Returns a file that has just been `opened`. A missing file counts as damaged.
pub fn require_file(
    path: &Path,
    opened: io::Result<Arc<dyn DiskFile>>,
) -> Result<Arc<dyn DiskFile>> {
    match opened {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(damaged(path, "the file is missing"))
        }
        opened => opened.with_path(path),
    }
}

/// Returns the id of the file to which an encoded frame belongs.
pub fn file_id_of(mut frame: &[u8]) -> Option<u64> {
    frame.try_get_u64_le().ok()
}

impl FrameFile {
    /// Checks the header of a file that has just been `opened`. A missing file counts as damaged.
    pub fn new(path: &Path, opened: io::Result<Arc<dyn DiskFile>>) -> Result<Arc<Self>> {
        let file = require_file(path, opened)?;
        let mut header = [0; FILE_HEADER_BYTES];
        match file.read(0, &mut header) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(damaged(path, "the file is truncated"));
            }
            outcome => outcome.with_path(path)?,
        }
        if !header.starts_with(MAGIC) || !has_valid_checksum(&header) {
            return Err(damaged(path, "the file's header is damaged"));
        }
        let mut fields = &header[MAGIC.len()..];
        let version = fields.get_u32_le();
        if !(OLD_VERSION..=VERSION).contains(&version) {
            return Err(unknown_version(path.display(), version, VERSION));
        }
        Ok(Arc::new(Self {
            path: path.to_owned(),
            file,
            id: fields.get_u64_le(),
            label: [fields.get_u64_le(), fields.get_u64_le()],
            has_old_version: version == OLD_VERSION,
        }))
    }

    /// Like `new`, but if the header is damaged, takes the id from the frames and also returns the damage. Fails if
    /// there is no valid frame either.
    pub fn recover(
        path: &Path,
        file: Arc<dyn DiskFile>,
    ) -> Result<(Arc<Self>, Option<StoreError>)> {
        let damage = match Self::new(path, Ok(Arc::clone(&file))) {
            Err(error) if error.is_damaged() => error,
            outcome => return Ok((outcome?, None)),
        };
        // A message in a damaged frame may imitate frames of another id, but not the file's last one.
        match Self::find_ids(path, &file)?.pop() {
            Some(id) => Ok((Self::with_id(path, file, id), Some(damage))),
            None => Err(damage),
        }
    }

    /// Returns a file whose header is damaged. It can only be read.
    pub fn with_id(path: &Path, file: Arc<dyn DiskFile>, id: u64) -> Arc<Self> {
        Arc::new(Self {
            path: path.to_owned(),
            label: [0; 2],
            file,
            id,
            has_old_version: false,
        })
    }

    /// Returns the id of each run of valid frames in a file, whatever its header says.
    pub fn find_ids(path: &Path, file: &Arc<dyn DiskFile>) -> Result<Vec<u64>> {
        let mut reader =
            FrameReader::new(Self::with_id(path, Arc::clone(file), 0), Cursor::first(0))?;
        let mut ids = Vec::new();
        let mut position = reader.cursor.position;
        let len = reader.len;
        let find_header = |chunk: &[u8]| {
            let mut headers = chunk.windows(FRAME_HEADER_BYTES);
            headers.position(|header| may_be_header(header, len))
        };
        while let Some(start) = reader.search(position, find_header)? {
            position = start + 1;
            if let Some(frame) = reader.frame_at(start)? {
                position = frame.end().position;
                ids.extend(file_id_of(&frame.bytes));
                ids.dedup();
            }
        }
        Ok(ids)
    }
}

/// Reads a file's frames in order.
pub struct FrameReader {
    pub file: Arc<FrameFile>,
    /// The end of the last valid frame.
    pub cursor: Cursor,
    /// The position in the file at which reading ahead stops. Later bytes are read only when they are needed.
    pub read_ahead_end: Option<u64>,
    len: u64,
    /// The bytes of the file from `buffer_position` on.
    buffer: Bytes,
    buffer_position: u64,
}

impl FrameReader {
    pub fn new(file: Arc<FrameFile>, cursor: Cursor) -> Result<Self> {
        Ok(Self {
            len: file.file.len().with_path(&file.path)?,
            file,
            cursor,
            read_ahead_end: None,
            buffer: Bytes::new(),
            buffer_position: 0,
        })
    }

    /// Returns the next valid frame, or `None` if at most a torn tail is left. The frame starts after the cursor if
    /// the bytes there are damaged.
    pub fn next_frame(&mut self) -> Result<Option<Frame>> {
        let id = self.file.id.to_le_bytes();
        let mut position = self.cursor.position;
        while let Some(start) = self.search(position, |chunk| memchr::memmem::find(chunk, &id))? {
            position = start + 1;
            if let Some(frame) = self.frame_at(start)?
                && frame.start.number >= self.cursor.number
            {
                self.cursor = frame.end();
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }

    /// Returns the size of the torn tail after the cursor, in bytes. The zeros of reserved space don't count.
    pub fn tail_bytes(&mut self) -> Result<u64> {
        let mut end = self.len;
        while end > self.cursor.position {
            let start = end
                .saturating_sub(READ_AHEAD_BYTES)
                .max(self.cursor.position);
            let chunk = self.bytes_at(start, end - start)?.unwrap_or_default();
            if let Some(index) = chunk.iter().rposition(|byte| *byte != 0) {
                return Ok(start + index as u64 + 1 - self.cursor.position);
            }
            end = start;
        }
        Ok(0)
    }

    /// Like `tail_bytes`, for a file whose writer calls [`FrameWriter::mark_end`]. If the mark is torn too, the whole
    /// rest of the file counts.
    pub fn bytes_before_end_mark(&mut self) -> Result<u64> {
        let mark = end_mark(self.file.id);
        let found = self.search(self.cursor.position, |chunk| {
            memchr::memmem::find(chunk, &mark)
        })?;
        Ok(found
            .unwrap_or(self.len)
            .saturating_sub(self.cursor.position))
    }

    /// Returns the first position from `position` on that `find` finds. It gets chunks of the file, which overlap by
    /// the size of a frame's header.
    fn search(
        &mut self,
        mut position: u64,
        find: impl Fn(&[u8]) -> Option<usize>,
    ) -> Result<Option<u64>> {
        // The next frame is usually right here, and already in the buffer.
        let mut length_max = FRAME_HEADER_BYTES as u64;
        while position < self.len {
            let length = length_max.min(self.len - position);
            let Some(chunk) = self.bytes_at(position, length)? else {
                break;
            };
            if let Some(index) = find(&chunk) {
                return Ok(Some(position + index as u64));
            }
            if position + length == self.len {
                break;
            }
            position += length - (FRAME_HEADER_BYTES as u64 - 1);
            length_max = READ_AHEAD_BYTES;
        }
        Ok(None)
    }

    /// Returns the frame at `position` if its checksum is valid, whatever its id.
    fn frame_at(&mut self, position: u64) -> Result<Option<Frame>> {
        let Some(mut header) = self.bytes_at(position, FRAME_HEADER_BYTES as u64)? else {
            return Ok(None);
        };
        let _id = header.get_u64_le();
        let number = header.get_u64_le();
        let count = header.get_u32_le();
        let length = u64::from(header.get_u32_le()) + (FRAME_HEADER_BYTES + CHECKSUM_BYTES) as u64;
        let start = Cursor { position, number };
        match self.bytes_at(position, length)? {
            Some(bytes) if has_valid_checksum(&bytes) => Ok(Some(Frame {
                start,
                count,
                bytes,
            })),
            _ => Ok(None),
        }
    }

    /// Returns `length` bytes of the file, or `None` if it is too short.
    fn bytes_at(&mut self, position: u64, length: u64) -> Result<Option<Bytes>> {
        let end = position + length;
        while position < self.buffer_position
            || end > self.buffer_position + self.buffer.len() as u64
        {
            if end > self.len {
                return Ok(None);
            }
            let FrameFile { file, path, .. } = &*self.file;
            let ahead_end = self.read_ahead_end.unwrap_or(self.len).min(self.len);
            let ahead_bytes = ahead_end.saturating_sub(position).min(READ_AHEAD_BYTES);
            let mut buffer = vec![0; length.max(ahead_bytes) as usize];
            if let Err(error) = file.read(position, &mut buffer) {
                // The writer may have given up reserved space meanwhile.
                let len = file.len().with_path(path)?;
                if len >= self.len {
                    return Err(error).with_path(path);
                }
                self.len = len;
                continue;
            }
            self.buffer = buffer.into();
            self.buffer_position = position;
        }
        let start = (position - self.buffer_position) as usize;
        Ok(Some(self.buffer.slice(start..start + length as usize)))
    }
}

/// Appends frames to a file.
pub struct FrameWriter {
    pub file: Arc<FrameFile>,
    /// The end of the last frame.
    pub end: Cursor,
    pub syncer: Arc<Syncer>,
    /// The file's length with its reserved space.
    reserved_len: u64,
    zeros: ZerosAhead,
    /// While `create_temp` fills the file, the position after which the next sync is due.
    next_sync_position: Option<u64>,
}

impl FrameWriter {
    /// Writes a header with a new id, which invalidates any frames in `file`. Does not sync.
    pub fn start(
        path: &Path,
        file: Arc<dyn DiskFile>,
        label: [u64; 2],
        first_number: u64,
    ) -> Result<Self> {
        let id = rand::random();
        file.write(0, &file_header(id, label)).with_path(path)?;
        let file = Arc::new(FrameFile {
            path: path.to_owned(),
            label,
            file,
            id,
            has_old_version: false,
        });
        Ok(Self::new(file, Cursor::first(first_number)))
    }

    /// Creates or replaces a file atomically and durably. `fill` may write frames.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        label: [u64; 2],
        first_number: u64,
        fill: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Self> {
        let writer = Self::create_temp(disk, path, label, first_number, fill)?;
        persist_temp_file(disk, path).inspect_err(|_| drop(disk.remove(&temp_path(path))))?;
        Ok(writer)
    }

    /// Like `create`, but leaves the file at `temp_path(path)`.
    pub fn create_temp(
        disk: &dyn Disk,
        path: &Path,
        label: [u64; 2],
        first_number: u64,
        fill: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Self> {
        let temp = temp_path(path);
        let create = || {
            let file = disk.create(&temp).with_path(path)?;
            let mut writer = Self::start(path, file, label, first_number)?;
            writer.next_sync_position = Some(FILL_STEP_BYTES);
            fill(&mut writer)?;
            writer.next_sync_position = None;
            writer.file.file.sync().with_path(path)?;
            Ok(writer)
        };
        create().inspect_err(|_| drop(disk.remove(&temp)))
    }

    /// Continues a file after `last`, its last valid frame, and cuts off what follows. Without a frame, the
    /// first item gets `first_number`.
    ///
    /// The previous process may have left that frame unsynced. If its sync has failed, the kernel may even show
    /// the frame but never store it. So it is written again, and synced.
    pub fn resume(file: Arc<FrameFile>, first_number: u64, last: Option<&Frame>) -> Result<Self> {
        let end = last.map_or(Cursor::first(first_number), Frame::end);
        if let Some(frame) = last {
            match file.file.write(frame.start.position, &frame.bytes) {
                // Some file systems need space even to overwrite. A full disk must not prevent reads.
                Err(error) if is_full(&error) => {}
                outcome => outcome.with_path(&file.path)?,
            }
        }
        let mut writer = Self::new(file, end);
        writer.truncate()?;
        writer.syncer.sync()?;
        Ok(writer)
    }

    fn new(file: Arc<FrameFile>, end: Cursor) -> Self {
        let syncer = Arc::new(Syncer {
            file: Arc::downgrade(&file),
            lock: Mutex::default(),
            failure: OnceLock::new(),
        });
        Self {
            file,
            end,
            syncer,
            reserved_len: end.position,
            zeros: ZerosAhead::default(),
            next_sync_position: None,
        }
    }

    /// Appends a frame, and reserves space for more. Does not sync. An error is either fatal, or definite
    /// and leaves `buffer` as it was.
    pub fn append(&mut self, buffer: &mut FrameBuffer) -> Result<Frame> {
        self.syncer.check()?;
        let end = self.end.position + buffer.stored_bytes();
        if end > self.reserved_len {
            let len = end + (end / GROWTH_DIVISOR).clamp(GROWTH_BYTES_MIN, GROWTH_BYTES_MAX);
            // If this fails, the frame alone may still fit.
            if self.file.file.set_len(len).is_ok() {
                self.reserved_len = len;
            }
        }
        let error = match self.write(buffer) {
            Ok(frame) => return Ok(frame),
            Err(error) => error,
        };
        // A write that fails may still have stored the frame.
        match self.truncate().and_then(|()| self.syncer.sync()) {
            Ok(()) => Err(error),
            Err(undo_error) => Err(fatal(format!("{error}; then {undo_error}"))),
        }
    }

    /// Like `append`, but reserves no space, and after an error the frame may be in the file.
    pub fn write(&mut self, buffer: &mut FrameBuffer) -> Result<Frame> {
        let FrameBuffer { bytes, count } = buffer;
        let unsealed_len = bytes.len();
        let Ok(length) = u32::try_from(unsealed_len - FRAME_HEADER_BYTES) else {
            let bytes = unsealed_len;
            return Err(definite(StoreErrorCause::TooLarge { bytes }));
        };
        let mut header = &mut bytes[..FRAME_HEADER_BYTES];
        header.put_u64_le(self.file.id);
        header.put_u64_le(self.end.number);
        header.put_u32_le(*count);
        header.put_u32_le(length);
        let checksum = xxh3_64(bytes);
        bytes.put_u64_le(checksum);
        if let Err(error) = self.file.file.write(self.end.position, bytes) {
            bytes.truncate(unsealed_len);
            return Err(error).with_path(&self.file.path);
        }
        let frame = Frame {
            start: self.end,
            count: *count,
            bytes: std::mem::take(bytes).into(),
        };
        self.end = frame.end();
        if let Some(position) = &mut self.next_sync_position
            && self.end.position >= *position
        {
            *position = self.end.position + FILL_STEP_BYTES;
            self.file.file.sync().with_path(&self.file.path)?;
        }
        Ok(frame)
    }

    /// Prepares the reserved space after `last`, the last frame, for quick syncs. See [`ZerosAhead::refill`].
    pub fn write_zeros_ahead(&mut self, last: &Frame, space: &SpaceTracker) {
        let unused = self.end.position..self.reserved_len;
        self.zeros
            .refill(&*self.file.file, last.bytes.len(), unused, space);
    }

    /// Replaces the label in the stored header, and keeps the frames valid. Does not sync.
    pub fn store_label(&self, label: [u64; 2]) -> Result<()> {
        let FrameFile { file, path, id, .. } = &*self.file;
        file.write(0, &file_header(*id, label)).with_path(path)
    }

    /// Marks `position` as the end of the frames, in a file that has other bytes than zeros after them. Does not sync.
    pub fn mark_end(&self, position: u64) -> Result<()> {
        let FrameFile { file, path, id, .. } = &*self.file;
        file.write(position, &end_mark(*id)).with_path(path)
    }

    /// Cuts the file off after its last frame. Does not sync.
    pub fn truncate(&mut self) -> Result<()> {
        self.reserved_len = self.end.position;
        self.zeros.truncate(self.end.position);
        let FrameFile { file, path, .. } = &*self.file;
        file.set_len(self.end.position).with_path(path)
    }
}

/// Syncs a file from any thread, without keeping it open.
///
/// After a failed sync, the kernel may drop the unwritten data and report success the next time. So the first
/// failure is fatal, and is repeated from then on.
pub struct Syncer {
    file: Weak<FrameFile>,
    /// Held during a sync, so that no other sync succeeds before a failure has been stored.
    lock: Mutex<()>,
    failure: OnceLock<StoreError>,
}

impl Syncer {
    /// Makes the file durable. Does nothing once it is closed, so its writer must call this before closing it.
    pub fn sync(&self) -> Result<()> {
        let _guard = self.lock.lock();
        if let Some(file) = self.file.upgrade()
            && let Err(error) = file.file.sync()
        {
            let detail = format!("{}: a sync failed: {error}", file.path.display());
            self.failure.get_or_init(|| fatal(detail));
        }
        self.check()
    }

    fn check(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }
}

/// Warns that a torn tail of `bytes` is cut off. Does nothing if that is 0.
pub fn warn_of_tail(path: &Path, bytes: u64) {
    if bytes > 0 {
        tracing::warn!(
            path = %path.display(),
            bytes,
            "the end of a file is cut off. After a crash, that is a write which was never acknowledged. Otherwise it \
             is damage"
        );
    }
}

fn file_header(id: u64, label: [u64; 2]) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.put_u32_le(VERSION);
    header.put_u64_le(id);
    header.put_u64_le(label[0]);
    header.put_u64_le(label[1]);
    let checksum = xxh3_64(&header);
    header.put_u64_le(checksum);
    header
}

fn end_mark(id: u64) -> [u8; END_MARK_BYTES as usize] {
    (!id).to_le_bytes()
}

/// Returns false for most bytes that are not the header of a frame in a file of `len` bytes.
fn may_be_header(header: &[u8], len: u64) -> bool {
    // No item's number reaches 2^48, so its two highest bytes are 0.
    if header[14] != 0 || header[15] != 0 {
        return false;
    }
    let mut fields = &header[16..];
    fields.get_u32_le() > 0 && u64::from(fields.get_u32_le()) < len
}

/// Returns the checksum at the end of a frame or a file header.
fn checksum_of(bytes: &[u8]) -> u64 {
    (&bytes[bytes.len() - CHECKSUM_BYTES..]).get_u64_le()
}

fn has_valid_checksum(bytes: &[u8]) -> bool {
    xxh3_64(&bytes[..bytes.len() - CHECKSUM_BYTES]) == checksum_of(bytes)
}
