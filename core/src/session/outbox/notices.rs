//! Tells a client that the application has removed its session from groups, so that it can report a gap.
//!
//! The notice has no sequence id, so it changes nothing for a client that ignores it, and a replay of an old log assigns the
//! same ids as before. Instead the notice is a reply that each socket gets again, at its place among the messages:
//!
//! ```text
//! 1:a  removed  2:c      "a" was published before the removal, and "c" after the session was added again
//! ```
//!
//! Only an ack of a later message, here of 2, proves that the client has had the notice. The outbox keeps the notice until
//! then, and counts it towards its limit on bytes.

use std::collections::VecDeque;
use std::task::Waker;

use super::Outbox;
use super::replies::ReplyContent;
use crate::log::{Offset, RemovalNotice};
use crate::wire::{Downstream, GroupName, SequenceId, Subprotocol, allocation_bytes};

/// The notices that the client may not have had yet, oldest first. There is at least one.
#[derive(Debug, Default)]
pub(super) struct RemovalNotices {
    notices: VecDeque<RemovalNotice>,
    /// Their memory, in bytes.
    bytes: usize,
}

impl Outbox {
    /// Queues the notice that the record at `offset` removes the session from `groups`, unless the client has no use for it.
    /// Returns the writer to wake, if any.
    pub fn report_removal(
        &mut self,
        offset: Offset,
        groups: &[GroupName],
        is_extended: bool,
    ) -> Option<Waker> {
        // A reader of Server-Sent Events has this subprotocol. For a WebSocket that has it too, `transmit` drops the notice.
        if !is_extended && self.subprotocol != Subprotocol::Json {
            return None;
        }
        let notice = RemovalNotice {
            after: self.ids.last(),
            offset,
            groups: groups.to_vec(),
        };
        let frame = frame_of(&notice);
        if self.subprotocol.is_reliable() {
            self.keep_removal(notice);
        }
        self.reply(frame)
    }

    /// Keeps a notice for later sockets. It must not be older than any other.
    pub fn keep_removal(&mut self, notice: RemovalNotice) {
        if self.is_freed {
            return;
        }
        let bytes = memory_bytes(&notice);
        let removals = self.removals.get_or_insert_default();
        removals.notices.push_back(notice);
        removals.bytes += bytes;
        self.on_added(0, bytes);
        self.update_charge();
    }

    /// Iterates over the kept notices, oldest first.
    pub fn removals(&self) -> impl Iterator<Item = &RemovalNotice> {
        self.removals.iter().flat_map(|removals| &removals.notices)
    }

    /// Returns the memory of the kept notices, in bytes.
    pub(super) fn removal_bytes(&self) -> usize {
        self.removals.as_ref().map_or(0, |removals| removals.bytes)
    }

    /// Returns the id that the oldest kept notice follows. The ack floor must not pass that id because later messages have
    /// expired, or the other gateways would take the floor for the client's ack, and drop the notice.
    pub(super) fn ack_floor_max(&self) -> SequenceId {
        let oldest = self.removals().next();
        oldest.map_or(SequenceId::MAX, |notice| notice.after)
    }

    /// Queues the kept notices for a socket that has just been attached.
    pub(super) fn repeat_removals(&mut self) {
        let Some(removals) = &self.removals else {
            return;
        };
        let base_number = self.base_number();
        let mut index = 0;
        for notice in &removals.notices {
            while let Some(entry) = self.entries.get(index)
                && entry.id <= notice.after
            {
                index = match entry.message {
                    Some(_) => index + 1,
                    None => self.entries.end_of_run(index),
                };
            }
            let replies = &mut self.socket.replies;
            let place = replies.place_last(base_number + index as u64);
            replies.insert(place, ReplyContent::Message(frame_of(notice)));
        }
        self.update_charge();
    }

    /// Drops the notices that precede the message `id`.
    pub(super) fn drop_removals_before(&mut self, id: SequenceId) {
        let Some(removals) = &mut self.removals else {
            return;
        };
        let mut freed_bytes = 0;
        while let Some(notice) = removals.notices.pop_front_if(|notice| notice.after < id) {
            freed_bytes += memory_bytes(&notice);
        }
        removals.bytes -= freed_bytes;
        if removals.notices.is_empty() {
            self.removals = None;
        }
        self.on_removed(0, freed_bytes);
    }
}

fn frame_of(notice: &RemovalNotice) -> Downstream {
    Downstream::Removed {
        groups: notice.groups.clone(),
        revision: notice.offset.0,
    }
}

fn memory_bytes(notice: &RemovalNotice) -> usize {
    let mut bytes = size_of::<RemovalNotice>() + size_of_val(notice.groups.as_slice());
    for group in &notice.groups {
        bytes += allocation_bytes(group.as_str().len());
    }
    bytes
}
