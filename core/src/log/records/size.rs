//! Estimates the size of a record in the log and in memory, without encoding it.

use crate::wire::{ConnectionId, GroupName, Metadata, Payload, allocation_bytes};

/// The encoded overhead of a record, in bytes: key, timestamp and fixed-size fields.
pub(super) const ENCODED_RECORD_BYTES: usize = 64;
/// The approximate encoded size of the numbers in one list element, such as an ack floor, in bytes.
pub(super) const ENCODED_NUMBERS_BYTES: usize = 8;
/// The encoded overhead of a string or payload, in bytes: its type and length.
const ENCODED_FIELD_BYTES: usize = 4;
/// The encoded overhead of a metadata entry, in bytes.
const ENCODED_ENTRY_BYTES: usize = 6;

/// The size of a record's variable-length fields, summed field by field.
#[derive(Default)]
pub(super) struct Size {
    /// Bytes in the log.
    pub encoded: usize,
    /// Bytes on the heap.
    pub memory: usize,
}

impl Size {
    /// Returns the size of one string field.
    pub fn of(text: &str) -> Self {
        Self::default().add_text(text)
    }

    /// Adds a field of `bytes` bytes that has its own allocation.
    pub fn add_field(self, bytes: usize) -> Self {
        Self {
            encoded: self.encoded + ENCODED_FIELD_BYTES + bytes,
            memory: self.memory + allocation_bytes(bytes),
        }
    }

    /// Adds memory that has no counterpart in the log.
    pub fn add_memory(self, bytes: usize) -> Self {
        Self {
            memory: self.memory + bytes,
            ..self
        }
    }

    pub fn add_text(self, text: &str) -> Self {
        self.add_field(text.len())
    }

    pub fn add_groups(self, groups: &[GroupName]) -> Self {
        groups
            .iter()
            .map(GroupName::as_str)
            .fold(self.add_memory(size_of_val(groups)), Self::add_text)
    }

    pub fn add_roles(self, roles: &[String]) -> Self {
        roles
            .iter()
            .map(String::as_str)
            .fold(self.add_memory(size_of_val(roles)), Self::add_text)
    }

    pub fn add_connection_ids(self, ids: &[ConnectionId]) -> Self {
        ids.iter()
            .map(ConnectionId::as_str)
            .fold(self, Self::add_text)
    }

    pub fn add_message(self, payload: &Payload, metadata: &Metadata) -> Self {
        self.add_field(payload.bytes.len()).add_metadata(metadata)
    }

    pub fn add_metadata(self, metadata: &Metadata) -> Self {
        let Self { encoded, memory } = self;
        Self {
            encoded: encoded + metadata.bytes() + metadata.len() * ENCODED_ENTRY_BYTES,
            memory: memory + metadata.memory_bytes(),
        }
    }
}
