//! The format of the list of hubs that are being restored: a JSON object with a value for each hub's name.

use std::collections::BTreeMap;

use oncewire_protocol::wire::HubName;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};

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
