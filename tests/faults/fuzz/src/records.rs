//! Fuzz targets for stored records, checkpoints, pages and filters, which must round-trip.

use bytes::Bytes;
use oncewire_core::filter::{Filter, Subject};
use oncewire_core::log::{
    BootId, ChunkCheckpoint, DecodedPage, HubCheckpoint, MessageCheckpoint, Offset, Page, PageId,
    Record, RequestKind, decode_history_page, decode_requests, encode_history_page,
    encode_requests,
};
use xxhash_rust::xxh3::xxh3_64;

/// Checks that a decoded record round-trips.
pub fn record(data: &[u8]) {
    let Ok(record) = Record::decode(data) else {
        return;
    };
    let stored = record.encode();
    assert_eq!(Record::decode(&stored).as_ref(), Ok(&record));
    assert_eq!(
        Record::decode(&stored).map(|again| again.encode()),
        Ok(stored)
    );
}

/// Checks that a decoded page round-trips. The header of its first block is corrected first, because no fuzzer would
/// find it.
pub fn page(data: &[u8]) {
    // The id of the page among the core's fixtures.
    let id = PageId {
        planned_at: Offset(300),
        boot: BootId(7),
        number: 2,
    };
    let mut stored = data.to_vec();
    if let Some((header, content)) = stored.split_at_mut_checked(20) {
        header[..8].copy_from_slice(&xxh3_64(id.to_string().as_bytes()).to_le_bytes());
        header[8..12].copy_from_slice(&(content.len() as u32).to_le_bytes());
        header[12..].copy_from_slice(&xxh3_64(content).to_le_bytes());
    }
    for bytes in [data, &stored] {
        if let Some(DecodedPage { page, .. }) = Page::decode(id, bytes) {
            let encoded = page.encode();
            let holes = Vec::new();
            assert_eq!(
                Page::decode(id, &encoded),
                Some(DecodedPage { page, holes })
            );
        }
    }
}

/// Checks that a parsed filter round-trips, and can be evaluated without a panic.
pub fn filter(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    match Filter::parse(text) {
        Ok(filter) => {
            assert_eq!(Filter::parse(filter.as_str()).as_ref(), Ok(&filter));
            for user_id in [None, Some("ann"), Some("O'Neil, Tom"), Some("\u{1F600}")] {
                filter.selects(&Connection { user_id });
            }
        }
        Err(error) => assert!(error.position <= text.chars().count()),
    }
}

/// A fixed connection to evaluate filters on.
struct Connection {
    user_id: Option<&'static str>,
}

impl Subject for Connection {
    fn connection_id(&self) -> &str {
        "c-one"
    }

    fn user_id(&self) -> Option<&str> {
        self.user_id
    }

    fn protocol(&self) -> Option<&str> {
        self.user_id
    }

    fn group_count(&self) -> usize {
        2
    }

    fn is_in_group(&self, group: &str) -> bool {
        matches!(group, "red" | "a b")
    }
}

/// Checks that a decoded checkpoint round-trips. The first byte selects its kind.
pub fn checkpoint(data: &[u8]) {
    let [kind, stored @ ..] = data else {
        return;
    };
    let stored = Bytes::copy_from_slice(stored);
    match kind % 5 {
        0 => {
            if let Ok(hub) = HubCheckpoint::decode(stored) {
                assert_eq!(HubCheckpoint::decode(hub.encode()), Ok(hub));
            }
        }
        1 => {
            if let Ok(chunk) = ChunkCheckpoint::decode(stored) {
                assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
            }
        }
        2 => {
            if let Ok(page) = decode_requests(RequestKind::Repeatable, stored) {
                assert_eq!(
                    decode_requests(RequestKind::Repeatable, encode_requests(&page)),
                    Ok(page)
                );
            }
        }
        3 => {
            if let Ok(page) = decode_history_page(stored) {
                let stored = encode_history_page(page.iter().map(Option::as_ref));
                assert_eq!(decode_history_page(stored), Ok(page));
            }
        }
        _ => {
            if let Ok(message) = MessageCheckpoint::decode(stored) {
                assert_eq!(MessageCheckpoint::decode(message.encode()), Ok(message));
            }
        }
    }
}
