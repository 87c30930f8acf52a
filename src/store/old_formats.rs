//! Names the last commit that reads each format which this build refuses.

/// The commit for each version of the data directory, from version 1 on.
const DIRECTORY_READERS: [&str; 11] = [
    "efba7e8c", "89e9fdcc", "dd46beaa", "1bbb90f3", "6703f8e2", "570e2c6d", "4201257c", "041fefb3",
    "63a47492", "50d2823f", "37477e2b",
];
/// The commit for each version of the NATS layout, from version 1 on.
const NATS_READERS: [&str; 7] = [
    "dd46beaa", "1bbb90f3", "4201257c", "041fefb3", "63a47492", "50d2823f", "37477e2b",
];

/// Returns the commit that reads a data directory of `version`, or `None` unless that is too old for this build.
pub fn directory_reader(version: u64) -> Option<&'static str> {
    reader_in(&DIRECTORY_READERS, version)
}

/// Like [`directory_reader`], for a NATS layout.
pub fn nats_reader(version: u64) -> Option<&'static str> {
    reader_in(&NATS_READERS, version)
}

fn reader_in(readers: &[&'static str], version: u64) -> Option<&'static str> {
    let index = usize::try_from(version).ok()?.checked_sub(1)?;
    readers.get(index).copied()
}
