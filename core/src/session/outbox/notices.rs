//! Tells a client that the application has added its session to groups or removed it, so that it can report its gaps.
//!
//! The notice has no sequence id, so it changes nothing for a client that ignores it, and a replay of an old log assigns the
//! same ids as before. Instead the notice is a reply that each socket gets again, at its place among the messages:
//!
//! ```text
//! 1:a  removed  added  2:c      "a" was published before the removal, and "c" after the addition
//! ```
//!
//! Only an ack of a later message, here of 2, proves that the client has had the notice. The outbox keeps the notice until
//! then, and counts it towards its limit on bytes.

use std::collections::VecDeque;
use std::iter::repeat;
use std::task::Waker;

use super::Outbox;
use super::replies::ReplyContent;
use crate::log::{MembershipNotice, Offset};
use crate::wire::{Downstream, GroupName, SequenceId, Subprotocol, allocation_bytes};

/// How many of the newest notices an addition is compared with. An application may add a session to its groups at each of
/// the user's requests, which must not fill a quiet session's outbox.
const SEARCHED_MAX: usize = 64;

/// What the application has done to a session's groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// It has added the session to them.
    Added,
    /// It has removed the session from them.
    Removed,
}

/// The notices that the client may not have had yet, oldest first. There is at least one.
#[derive(Debug, Default)]
pub(super) struct Notices {
    notices: VecDeque<(MembershipChange, MembershipNotice)>,
    /// Their memory, in bytes.
    bytes: usize,
}

impl Notices {
    /// Removes a recent addition that `newer` repeats with no message between them, and returns true if there was one.
    fn remove_addition_like(&mut self, newer: &MembershipNotice) -> bool {
        let mut recent = self.notices.iter().enumerate().rev().take(SEARCHED_MAX);
        let found = recent.find(|(_, (change, notice))| {
            *change == MembershipChange::Added
                && notice.after == newer.after
                && notice.groups == newer.groups
        });
        let index = found.map(|(index, _)| index);
        index.and_then(|index| self.notices.remove(index)).is_some()
    }
}

impl Outbox {
    /// Queues the notice that the record at `offset` makes this change in `groups`, unless the client has no use for it.
    /// Returns the writer to wake, if any.
    pub fn report_change(
        &mut self,
        change: MembershipChange,
        offset: Offset,
        groups: &[GroupName],
        is_extended: bool,
    ) -> Option<Waker> {
        // A reader of Server-Sent Events has this subprotocol. For a WebSocket that has it too, `transmit` drops the notice.
        let is_for_events =
            change == MembershipChange::Removed && self.subprotocol == Subprotocol::Json;
        if !is_extended && !is_for_events {
            return None;
        }
        let notice = MembershipNotice {
            after: self.ids.last(),
            offset,
            groups: groups.to_vec(),
        };
        let frame = frame_of(change, &notice);
        if self.subprotocol.is_reliable() {
            self.keep_notice(change, notice);
        }
        self.reply(frame)
    }

    /// Keeps the notices of a checkpoint.
    pub fn restore_notices(
        &mut self,
        additions: Vec<MembershipNotice>,
        removals: Vec<MembershipNotice>,
    ) {
        let mut notices = Vec::new();
        notices.extend(repeat(MembershipChange::Added).zip(additions));
        notices.extend(repeat(MembershipChange::Removed).zip(removals));
        notices.sort_by_key(|(_, notice)| notice.offset);
        for (change, notice) in notices {
            self.keep_notice(change, notice);
        }
    }

    /// Returns the kept notices of one kind, oldest first.
    pub fn notices_of(&self, wanted: MembershipChange) -> Vec<MembershipNotice> {
        let all = self.notices.iter().flat_map(|kept| &kept.notices);
        all.filter(|(change, _)| *change == wanted)
            .map(|(_, notice)| notice.clone())
            .collect()
    }

    /// Keeps a notice for later sockets. It must not be older than any other.
    fn keep_notice(&mut self, change: MembershipChange, notice: MembershipNotice) {
        if self.is_freed {
            return;
        }
        let kept = self.notices.get_or_insert_default();
        let is_replaced = change == MembershipChange::Added && kept.remove_addition_like(&notice);
        let bytes = if is_replaced {
            0
        } else {
            memory_bytes(&notice)
        };
        kept.notices.push_back((change, notice));
        kept.bytes += bytes;
        self.on_added(0, bytes);
        self.update_charge();
    }

    /// Returns the memory of the kept notices, in bytes.
    pub(super) fn notice_bytes(&self) -> usize {
        self.notices.as_ref().map_or(0, |kept| kept.bytes)
    }

    /// Returns the id that the oldest kept notice follows. The ack floor must not pass that id because later messages have
    /// expired, or the other gateways would take the floor for the client's ack, and drop the notice.
    pub(super) fn ack_floor_max(&self) -> SequenceId {
        let oldest = self.notices.as_ref().and_then(|kept| kept.notices.front());
        oldest.map_or(SequenceId::MAX, |(_, notice)| notice.after)
    }

    /// Queues the kept notices for a socket that has just been attached.
    pub(super) fn repeat_notices(&mut self) {
        let Some(kept) = &self.notices else {
            return;
        };
        let base_number = self.base_number();
        let mut index = 0;
        for (change, notice) in &kept.notices {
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
            replies.insert(place, ReplyContent::Message(frame_of(*change, notice)));
        }
        self.update_charge();
    }

    /// Drops the notices that precede the message `id`.
    pub(super) fn drop_notices_before(&mut self, id: SequenceId) {
        let Some(kept) = &mut self.notices else {
            return;
        };
        let mut freed_bytes = 0;
        while let Some((_, notice)) = kept.notices.pop_front_if(|(_, notice)| notice.after < id) {
            freed_bytes += memory_bytes(&notice);
        }
        kept.bytes -= freed_bytes;
        if kept.notices.is_empty() {
            self.notices = None;
        }
        self.on_removed(0, freed_bytes);
    }
}

fn frame_of(change: MembershipChange, notice: &MembershipNotice) -> Downstream {
    let groups = notice.groups.clone();
    let revision = notice.offset.0;
    match change {
        MembershipChange::Added => Downstream::Added { groups, revision },
        MembershipChange::Removed => Downstream::Removed { groups, revision },
    }
}

fn memory_bytes(notice: &MembershipNotice) -> usize {
    let mut bytes =
        size_of::<(MembershipChange, MembershipNotice)>() + size_of_val(notice.groups.as_slice());
    for group in &notice.groups {
        bytes += allocation_bytes(group.as_str().len());
    }
    bytes
}
