//! Writes the journal that a gateway writes if hubs commit at the same time.
//!
//! A test can't make given batches share a sync, because that depends on the timing of threads. The entries are
//! drawn in `src/store/embedded/journal/replay.rs`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::site::Site;
use super::snapshot::{
    CHECKSUM_BYTES, FILE_HEADER_BYTES, FILE_ID, Frame, JOURNALS, Snapshot, seal,
};

/// Replaces the journal of a killed gateway by `count` frames, with the last `count` batches of each of `hubs`.
pub fn write_shared_syncs(site: &Site, hubs: &[&str], count: usize) -> Result<()> {
    let snapshot = site.snapshot()?;
    let [file, other] = JOURNALS.map(Path::new);
    ensure!(snapshot.frames(other).is_empty(), "the journal was full");
    let old = snapshot.bytes(file);
    let mut bytes = old[..FILE_HEADER_BYTES].to_vec();
    for number in 0..count {
        let mut entries = Vec::new();
        for hub in hubs {
            let batches = snapshot.batches(hub);
            let batch = &batches[batches.len() - count + number];
            put_entry(&mut entries, &snapshot, hub, batch)?;
        }
        let start = bytes.len();
        bytes.extend(&old[FILE_ID]);
        bytes.extend((number as u64).to_le_bytes());
        bytes.extend(1_u32.to_le_bytes());
        put_with_length(&mut bytes, &entries);
        bytes.extend([0; CHECKSUM_BYTES]);
        seal(&mut bytes[start..]);
    }
    // The file's id with all bits inverted marks the end.
    bytes.extend(old[FILE_ID].iter().map(|byte| !byte));
    ensure!(bytes.len() <= old.len(), "the batches do not fit");
    bytes.resize(old.len(), 0);
    Ok(fs::write(site.data().join(file), bytes)?)
}

fn put_entry(out: &mut Vec<u8>, snapshot: &Snapshot, hub: &str, batch: &Frame) -> Result<()> {
    let stem = batch.file.file_stem().context("a segment without a name")?;
    let base: u64 = stem.to_string_lossy().parse()?;
    put_with_length(out, hub.as_bytes());
    out.extend(base.to_le_bytes());
    out.extend((batch.bytes.start as u64).to_le_bytes());
    put_with_length(out, snapshot.content(batch));
    Ok(())
}

fn put_with_length(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_le_bytes());
    out.extend(bytes);
}
