//! The list of hubs that are being restored. It is stored as a JSON object with a value for each hub's name.

use std::collections::BTreeMap;

use oncewire_protocol::wire::HubName;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};

/// The name under which a store remembers `oncewire log restore` while it is unfinished.
pub const RESTORE_COMMAND: &str = "restore";

/// What an unfinished restore has done to a hub that is out of service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreState {
    /// The hub is as it was before.
    Unchanged,
    /// The store did not have the hub, and still does not.
    Absent,
    /// The hub has been overwritten, in part or in full.
    Changed,
    /// A repair has taken the hub out of service. Only a new epoch may bring it back (R12).
    AwaitsRepair {
        /// The subcommand of `oncewire log`, with the flag that says what it does.
        command: String,
    },
}

pub fn encode<T: Serialize>(hubs: &BTreeMap<HubName, T>) -> serde_json::Result<Vec<u8>> {
    let mut by_name = BTreeMap::new();
    for (hub, value) in hubs {
        by_name.insert(hub.as_str(), value);
    }
    serde_json::to_vec(&by_name)
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<BTreeMap<HubName, T>> {
    let mut hubs = BTreeMap::new();
    for (name, value) in serde_json::from_slice::<BTreeMap<String, T>>(bytes)? {
        let hub = HubName::new(&name).map_err(serde_json::Error::custom)?;
        hubs.insert(hub, value);
    }
    Ok(hubs)
}
