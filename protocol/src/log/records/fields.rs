//! Conversions for the field types that several records and checkpoint parts share.

use bytes::Bytes;

use super::RecordError;
use crate::log::generated as stored;
use crate::wire::{ConnectionId, GroupName, Metadata, Payload, PayloadKind, Subprotocol};

/// An enum that is stored as the `log.proto` enum of the same name.
pub trait StoredEnum: Sized {
    /// Returns the value's number, which is never 0.
    fn to_stored(self) -> i32;

    /// Returns the value with this number. Fails for 0 and for unknown numbers.
    fn from_stored(number: i32) -> Result<Self, RecordError>;

    /// Like `from_stored`, for a field in which 0 means `None`.
    fn from_stored_optional(number: i32) -> Result<Option<Self>, RecordError> {
        (number != 0).then(|| Self::from_stored(number)).transpose()
    }
}

/// Implements [`StoredEnum`] by pairing variants of the same name. `$field` names the value in errors.
macro_rules! stored_enum {
    ($type:ident, $field:literal, [$($variant:ident),+ $(,)?]) => {
        impl StoredEnum for $type {
            fn to_stored(self) -> i32 {
                match self { $(Self::$variant => stored::$type::$variant as i32),+ }
            }

            fn from_stored(number: i32) -> Result<Self, RecordError> {
                match stored::$type::try_from(number) {
                    $(Ok(stored::$type::$variant) => Ok(Self::$variant),)+
                    Ok(stored::$type::Unspecified) | Err(_) => Err(RecordError::Invalid($field)),
                }
            }
        }
    };
}
pub(in crate::log) use stored_enum;

stored_enum!(
    Subprotocol,
    "subprotocol",
    [Json, JsonReliable, Raw, Protobuf, ProtobufReliable]
);
stored_enum!(PayloadKind, "payload kind", [Text, Json, Binary, Any]);

/// Returns the high and the low half of a 128-bit number.
pub fn split_u128(number: u128) -> (u64, u64) {
    ((number >> 64) as u64, number as u64)
}

/// Reverses [`split_u128`].
pub fn join_u128(high: u64, low: u64) -> u128 {
    u128::from(high) << 64 | u128::from(low)
}

/// Replaces each number with its difference from the previous one, or from 0 for the first. The subtraction
/// wraps, so `delta_decode` can decode any sequence.
pub fn delta_encode(numbers: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut previous = 0;
    numbers
        .map(|number| number.wrapping_sub(std::mem::replace(&mut previous, number)))
        .collect()
}

/// Reverses [`delta_encode`].
pub fn delta_decode(deltas: &[u64]) -> impl Iterator<Item = u64> {
    deltas.iter().scan(0u64, |sum, delta| {
        *sum = sum.wrapping_add(*delta);
        Some(*sum)
    })
}

/// Converts group names or connection ids to strings.
pub fn encode_names(names: &[impl ToString]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

pub fn decode_connection_ids(ids: &[String]) -> Vec<ConnectionId> {
    ids.iter().map(|id| ConnectionId::new(id)).collect()
}

pub fn decode_group(name: &str) -> Result<GroupName, RecordError> {
    GroupName::new(name).map_err(|_| RecordError::Invalid("group"))
}

pub fn decode_groups(names: &[String]) -> Result<Vec<GroupName>, RecordError> {
    names.iter().map(|name| decode_group(name)).collect()
}

pub fn decode_payload(kind: i32, bytes: Bytes) -> Result<Payload, RecordError> {
    Ok(Payload {
        kind: PayloadKind::from_stored(kind)?,
        bytes,
    })
}

pub fn encode_metadata(metadata: &Metadata) -> Vec<stored::MetadataEntry> {
    metadata
        .iter()
        .map(|(key, value)| stored::MetadataEntry {
            key: key.into(),
            value: value.into(),
        })
        .collect()
}

/// Decodes a message's metadata. `Metadata::delivered` allows a larger size than a publisher may send,
/// because the gateway adds entries to the metadata of a dead letter.
pub fn decode_metadata(entries: &[stored::MetadataEntry]) -> Result<Metadata, RecordError> {
    let entries = entries.iter().map(|entry| (&entry.key, &entry.value));
    Metadata::delivered(entries).map_err(|_| RecordError::Invalid("metadata"))
}
