//! Divides a subscription's held messages into the pages of a checkpoint, so that a change rewrites few of them.
//!
//! This is content-defined chunking: a page ends at a message whose hash is a multiple of `PAGE_MESSAGES_EXTRA`. So
//! the ends stay where they are when messages come and go elsewhere, and pages that have become small merge by
//! themselves. A page's id is a hash of its content, so a stored page never changes. The messages after the last end
//! stay in the hub part.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::log::{HeldPage, MessageRef, Offset, OpenMessage, OrderCheckpoint};

/// The least number of messages in a page.
const PAGE_MESSAGES_MIN: usize = 64;
/// The average number of further messages.
const PAGE_MESSAGES_EXTRA: u64 = 512;

/// Returns the id and the places of each page, in order. `subscription` is the id of the subscription.
pub fn divide(
    subscription: Offset,
    held: &BTreeMap<MessageRef, OpenMessage>,
) -> Vec<(u64, RangeInclusive<MessageRef>)> {
    let mut pages = Vec::new();
    let mut first = MessageRef::default();
    let mut id = subscription.0;
    let mut count = 0;
    for (&place, message) in held {
        let hash = hash_of(place, message);
        id = xxh3_64_with_seed(&hash.to_le_bytes(), id);
        count += 1;
        if count >= PAGE_MESSAGES_MIN && hash.is_multiple_of(PAGE_MESSAGES_EXTRA) {
            pages.push((id, first..=place));
            first = place.next();
            id = subscription.0;
            count = 0;
        }
    }
    pages
}

fn hash_of(place: MessageRef, message: &OpenMessage) -> u64 {
    let numbers = [place.offset.0, place.part.into(), message.published_at.0];
    xxh3_64_with_seed(numbers.map(u64::to_le_bytes).as_flattened(), message.serial)
}

/// Moves the messages of the pages that `stored` lists into its lines. Returns `None` if one is not among `pages`.
pub fn merge(stored: &mut OrderCheckpoint, pages: &BTreeMap<u64, HeldPage>) -> Option<()> {
    for id in std::mem::take(&mut stored.pages) {
        for (group, messages) in &pages.get(&id)?.groups {
            let line = stored.lines.entry(group.clone()).or_default();
            for &message in messages {
                line.push_back(message.origin);
                stored.held.insert(message.origin, message.into());
            }
        }
    }
    for line in stored.lines.values_mut() {
        line.make_contiguous().sort();
    }
    Some(())
}
