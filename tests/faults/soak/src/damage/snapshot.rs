//! The bytes of a data directory at one moment, read without the gateway's code.
//!
//! It knows the frames that `src/store/embedded/frames.rs` draws, and the key of a checkpoint's hub part. It does
//! not know the encoding of records, pages or the journal's entries. Messages are found by their text.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

use memchr::memmem;
use xxhash_rust::xxh3::xxh3_64;

use crate::storage::files;

const MAGIC: &[u8] = b"OWFR";
pub const FILE_ID: Range<usize> = 8..16;
pub const FILE_HEADER_BYTES: usize = 40;
const FRAME_HEADER_BYTES: usize = 24;
pub const CHECKSUM_BYTES: usize = 8;
/// Where a high-water mark has the number of writes to its hub's `meta`.
const MARK_WRITES: Range<usize> = 32..40;
/// In `meta`, this precedes the offset that a checkpoint covers.
const HUB_PART: &[u8] = b"\x03\0\0\0hub\x01";
pub const JOURNALS: [&str; 2] = ["journal-0", "journal-1"];

/// A frame with a valid checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The file, relative to the data directory.
    pub file: PathBuf,
    /// Its bytes in that file.
    pub bytes: Range<usize>,
    /// The numbers of its items. In a segment, those are offsets.
    pub items: Range<u64>,
}

/// The contents of all files, by their paths relative to the data directory.
#[derive(PartialEq, Eq)]
pub struct Snapshot(BTreeMap<PathBuf, Vec<u8>>);

impl Snapshot {
    /// Reads a data directory. Skips the files that a running gateway deletes meanwhile.
    pub(super) fn take(directory: &Path) -> io::Result<Self> {
        let mut contents = BTreeMap::new();
        for file in files(directory)? {
            match fs::read(directory.join(&file)) {
                Ok(bytes) => drop(contents.insert(file, bytes)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self(contents))
    }

    /// Returns a file's contents, which are empty if it is missing.
    pub fn bytes(&self, file: &Path) -> &[u8] {
        self.0.get(file).map_or(&[], Vec::as_slice)
    }

    /// Returns the bytes of a frame, or fewer if its file is too short.
    pub fn content(&self, frame: &Frame) -> &[u8] {
        let bytes = self.bytes(&frame.file);
        bytes.get(frame.bytes.clone()).unwrap_or_default()
    }

    /// Returns true if a frame has this text.
    pub fn has_text(&self, frame: &Frame, text: &str) -> bool {
        memmem::find(self.content(frame), text.as_bytes()).is_some()
    }

    /// Returns true if a hub's high-water mark counts the last frame of its `meta`. Until then, that write is unfinished,
    /// and damage to the frame looks like a torn tail.
    pub fn is_meta_marked(&self, hub: &str) -> bool {
        let Some(writes) = integer(self.bytes(&mark_file(hub)), MARK_WRITES) else {
            return false;
        };
        let last = self.frames(&meta_file(hub)).pop();
        last.is_some_and(|frame| self.has_text(&frame, &format!(r#""writes":{writes},"#)))
    }

    /// Returns the part of a file before its reserved space.
    pub fn used(&self, file: &Path) -> Range<usize> {
        let bytes = self.bytes(file);
        if !bytes.starts_with(MAGIC) {
            return 0..bytes.len();
        }
        let last = self.frames(file).pop();
        0..last.map_or(FILE_HEADER_BYTES, |frame| frame.bytes.end)
    }

    /// Returns the files that are not the same in `other`, or are only in one of the two.
    pub fn differences(&self, other: &Self) -> Vec<PathBuf> {
        let only_in_other = other.0.keys().filter(|file| !self.0.contains_key(*file));
        let mut differences: Vec<_> = only_in_other.cloned().collect();
        for (file, bytes) in &self.0 {
            if other.0.get(file) != Some(bytes) {
                differences.push(file.clone());
            }
        }
        differences
    }

    /// Returns a hub's segments, oldest first.
    pub fn segments(&self, hub: &str) -> Vec<PathBuf> {
        let mut files = self.files_in(&format!("hubs/{hub}"));
        files.retain(|file| file.extension().is_some_and(|suffix| suffix == "seg"));
        files
    }

    /// Returns a hub's pages, largest first.
    pub fn pages(&self, hub: &str) -> Vec<PathBuf> {
        let mut pages = self.files_in(&format!("hubs/{hub}/pages"));
        pages.retain(|file| file.extension().is_none_or(|suffix| suffix != "tmp"));
        pages.sort_by_key(|page| std::cmp::Reverse(self.bytes(page).len()));
        pages
    }

    /// Returns the files directly in a subdirectory, sorted by name.
    pub fn files_in(&self, directory: &str) -> Vec<PathBuf> {
        let mut files: Vec<_> = self.0.keys().cloned().collect();
        files.retain(|file| file.parent() == Some(Path::new(directory)));
        files
    }

    /// Returns the frames of a file whose header is intact.
    pub fn frames(&self, file: &Path) -> Vec<Frame> {
        self.frames_of(file, file)
    }

    /// Returns the frames of all segments of a hub.
    pub fn batches(&self, hub: &str) -> Vec<Frame> {
        let segments = self.segments(hub);
        segments.iter().flat_map(|file| self.frames(file)).collect()
    }

    /// Returns the journal's copies of a hub's batches, each with the journal's frame around it.
    pub fn journaled_batches(&self, hub: &str) -> Vec<(Frame, Frame)> {
        let mut copies = Vec::new();
        for journal in JOURNALS.map(Path::new) {
            let frames = self.frames(journal);
            for segment in self.segments(hub) {
                for copy in self.frames_of(&segment, journal) {
                    // A recycled file still has the bytes of its invalid frames.
                    let mut frames = frames.iter();
                    if let Some(outer) = frames.find(|f| f.bytes.contains(&copy.bytes.start)) {
                        copies.push((copy, outer.clone()));
                    }
                }
            }
        }
        copies
    }

    /// Returns the batches that only the journal has made durable: those of the newest segment that follow the
    /// last one which is not in the journal, and so was synced there.
    pub fn unsynced_batches(&self, hub: &str) -> Vec<Frame> {
        let Some(newest) = self.segments(hub).pop() else {
            return Vec::new();
        };
        let copies = self.journaled_batches(hub);
        let is_journaled = |batch: &Frame| copies.iter().any(|(copy, _)| copy.items == batch.items);
        let mut batches = self.frames(&newest);
        let last_synced = batches.iter().rposition(|batch| !is_journaled(batch));
        batches.split_off(last_synced.map_or(0, |index| index + 1))
    }

    /// Returns the offset of the first record that a hub's newest checkpoint does not cover, or 0.
    pub fn checkpoint_end(&self, hub: &str) -> u64 {
        let meta = self.bytes(&meta_file(hub));
        let start = memmem::rfind(meta, HUB_PART).map(|at| at + HUB_PART.len());
        let covered = start.and_then(|start| integer(meta, start..start + 8));
        covered.map_or(0, |offset| offset + 1)
    }

    /// Returns true if a hub's log no longer has its first records.
    pub fn is_trimmed(&self, hub: &str) -> bool {
        let first = self.batches(hub).into_iter().next();
        first.is_none_or(|batch| batch.items.start > 0)
    }

    /// Returns the frames in `file` that carry the id of the file `owner`.
    fn frames_of(&self, owner: &Path, file: &Path) -> Vec<Frame> {
        let Some(id) = self.bytes(owner).get(FILE_ID) else {
            return Vec::new();
        };
        let starts = memmem::find_iter(self.bytes(file), id);
        starts.filter_map(|at| self.frame_at(file, at)).collect()
    }

    fn frame_at(&self, file: &Path, start: usize) -> Option<Frame> {
        let bytes = &self.bytes(file)[start..];
        let first = integer(bytes, 8..16)?;
        let count = integer(bytes, 16..20)?;
        let checked = FRAME_HEADER_BYTES + integer(bytes, 20..24)? as usize;
        let checksum = integer(bytes, checked..checked + CHECKSUM_BYTES)?;
        (checksum == xxh3_64(&bytes[..checked])).then(|| Frame {
            file: file.to_owned(),
            bytes: start..start + checked + CHECKSUM_BYTES,
            items: first..first + count,
        })
    }
}

/// Returns the path of a hub's `meta`.
pub fn meta_file(hub: &str) -> PathBuf {
    format!("hubs/{hub}/meta").into()
}

/// Returns the path of a hub's high-water mark.
pub fn mark_file(hub: &str) -> PathBuf {
    format!("high-water/{hub}.mark").into()
}

/// Replaces the checksum of a frame whose content was changed.
pub fn seal(frame: &mut [u8]) {
    let (content, checksum) = frame.split_at_mut(frame.len() - CHECKSUM_BYTES);
    checksum.copy_from_slice(&xxh3_64(content).to_le_bytes());
}

/// Reads a little-endian integer of up to 8 bytes.
fn integer(bytes: &[u8], range: Range<usize>) -> Option<u64> {
    let mut padded = [0; 8];
    padded[..range.len()].copy_from_slice(bytes.get(range)?);
    Some(u64::from_le_bytes(padded))
}
