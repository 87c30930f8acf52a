//! Fuzz targets for stored records, checkpoints and filters, which must round-trip.

use bytes::Bytes;
use oncewire_protocol::filter::{Filter, Subject};
use oncewire_protocol::log::{ChunkCheckpoint, HubCheckpoint, MessageCheckpoint, Offset, Record};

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

/// Checks that a decoded checkpoint round-trips. The first byte selects its kind, and the second the covered
/// offset.
pub fn checkpoint(data: &[u8]) {
    let [kind, applied, stored @ ..] = data else {
        return;
    };
    let stored = Bytes::copy_from_slice(stored);
    let applied = Offset(u64::from(*applied));
    match kind % 3 {
        0 => {
            if let Ok(hub) = HubCheckpoint::decode(stored, applied) {
                assert_eq!(HubCheckpoint::decode(hub.encode(applied), applied), Ok(hub));
            }
        }
        1 => {
            if let Ok(chunk) = ChunkCheckpoint::decode(stored) {
                assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
            }
        }
        _ => {
            if let Ok(message) = MessageCheckpoint::decode(stored) {
                assert_eq!(MessageCheckpoint::decode(message.encode()), Ok(message));
            }
        }
    }
}
