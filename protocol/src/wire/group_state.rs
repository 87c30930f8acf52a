//! Azure's group state: one map of strings for each connection and group, which subscribers can follow.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use serde::{Deserialize, Serialize};

use super::limits::GROUP_STATE_BYTES_MAX;
use crate::cbor;

/// What a client asks for with one of the three requests of group state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupStateAction {
    /// Replaces the session's state, or with `None` clears it.
    Set(Option<GroupState>),
    /// The state to set is no map of strings, or too large. The gateway refuses only this request.
    SetInvalid,
    /// Asks for a snapshot of the members' states, and for their changes.
    Subscribe,
    /// Undoes `Subscribe`.
    Unsubscribe,
}

impl GroupStateAction {
    /// Returns the action that sets these entries, or `SetInvalid` if they are too large.
    pub fn set(entries: BTreeMap<String, String>) -> Self {
        GroupState::new(&entries).map_or(Self::SetInvalid, |state| Self::Set(Some(state)))
    }

    /// Returns the request's `type` in JSON.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Set(_) | Self::SetInvalid => "setGroupState",
            Self::Subscribe => "subscribeGroupState",
            Self::Unsubscribe => "unsubscribeGroupState",
        }
    }

    /// Returns the entries of the request's frame. Those of `SetInvalid` are too large, so that they are decoded as that.
    pub(super) fn entries(&self) -> Option<BTreeMap<String, String>> {
        match self {
            Self::Set(state) => state.as_ref().map(GroupState::entries),
            Self::SetInvalid => Some([("k".into(), "v".repeat(GROUP_STATE_BYTES_MAX))].into()),
            Self::Subscribe | Self::Unsubscribe => None,
        }
    }
}

/// A member's state, kept as a JSON object with sorted keys. `Debug` shows the size, never the content.
#[derive(Clone, PartialEq, Eq)]
pub struct GroupState(Arc<str>);

impl GroupState {
    /// Returns `None` if the keys and values exceed [`GROUP_STATE_BYTES_MAX`].
    pub fn new(entries: &BTreeMap<String, String>) -> Option<Self> {
        let sizes = entries.iter().map(|(key, value)| key.len() + value.len());
        if sizes.sum::<usize>() > GROUP_STATE_BYTES_MAX {
            return None;
        }
        Some(Self(serde_json::to_string(entries).ok()?.into()))
    }

    /// Returns the state as a JSON object.
    pub fn as_json(&self) -> &str {
        &self.0
    }

    fn entries(&self) -> BTreeMap<String, String> {
        serde_json::from_str(&self.0).unwrap_or_default()
    }
}

impl std::fmt::Debug for GroupState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupState({} bytes)", self.0.len())
    }
}

impl<C> Encode<C> for GroupState {
    fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, _: &mut C) -> cbor::EncodeResult<W> {
        e.str(&self.0)?.ok()
    }
}

impl<'b, C> Decode<'b, C> for GroupState {
    fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        let entries = serde_json::from_str(d.str()?).ok();
        let state = entries.and_then(|entries| Self::new(&entries));
        state.ok_or_else(|| cbor::invalid("group state"))
    }
}

/// One member in a snapshot or an update. The payload of such a message is a JSON array of these.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupStateItem {
    pub connection_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<BTreeMap<String, String>>,
    pub updated_at: i64,
}

/// Returns a member's element of the payload of a snapshot or an update. `updated_at` is in milliseconds since the Unix epoch.
pub fn encode_group_state_item(
    connection_id: &str,
    user_id: Option<&str>,
    state: Option<&GroupState>,
    updated_at: u64,
) -> String {
    let item = GroupStateItem {
        connection_id: connection_id.to_owned(),
        user_id: user_id.map(str::to_owned),
        state: state.map(GroupState::entries),
        updated_at: i64::try_from(updated_at).unwrap_or(i64::MAX),
    };
    serde_json::to_string(&item).unwrap_or_default()
}

/// Returns the items in the payload of a snapshot or an update.
pub(super) fn items_of(payload: &[u8]) -> Vec<GroupStateItem> {
    serde_json::from_slice(payload).unwrap_or_default()
}
