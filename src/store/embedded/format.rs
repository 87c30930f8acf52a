//! The file `format`, which has the version of a data directory. In a backup, it also lists the hubs with the total size
//! of their files in bytes, so that a copy which stopped half way is noticed:
//!
//! ```text
//! hub chat 70144
//! hub mail 8192
//! 9
//! 9
//! ```
//!
//! The version comes last, so that a file which is cut off in the list has none. It is there twice, so that a flipped bit
//! does not look like another version.

use std::collections::BTreeMap;
use std::fmt;

use oncewire_protocol::wire::HubName;

/// The listed size of a hub that a backup had to leave out. No directory reaches it, so the hub counts as missing, and
/// does not open empty.
pub const LEFT_OUT_BYTES: u64 = u64::MAX;

/// The total size of each hub's files, in bytes.
pub type HubSizes = BTreeMap<HubName, u64>;

/// The content of the file.
#[derive(Debug)]
pub struct Format {
    pub version: u64,
    pub hubs: HubSizes,
}

impl Format {
    /// Returns `None` if the file is damaged.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(bytes).ok()?.split_whitespace().peekable();
        let mut hubs = HubSizes::new();
        while words.next_if_eq(&"hub").is_some() {
            let hub = HubName::new(words.next()?).ok()?;
            hubs.insert(hub, words.next()?.parse().ok()?);
        }
        let first = words.next()?;
        if words.any(|word| word != first) {
            return None;
        }
        let version = first.parse().ok()?;
        Some(Self { version, hubs })
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (hub, bytes) in &self.hubs {
            writeln!(f, "hub {hub} {bytes}")?;
        }
        writeln!(f, "{0}\n{0}", self.version)
    }
}
