//! Lists a subscription's messages without leasing them, and checks that they can be read.

use std::collections::BTreeSet;

use super::plan::record_bytes_max;
use super::queue::Subscription;
use super::read::{BacklogRead, READ_EXTENTS_MAX, Waiting, messages_of};
use crate::hub::base::config::HubConfig;
use crate::hub::features::HubState;
use crate::hub::input::Action;
use crate::log::{
    Body, ExtentId, Item, Lease, LogEpoch, Loss, MessageKey, MessageRef, MessageState, Offset,
    OpenMessage, PurgeTarget, QueuedMessage, Replayed, SubscriptionError, SubscriptionRecord,
};
use crate::wire::SubscriptionName;

/// The size at which a listing takes no further message, in bytes.
pub const LIST_BYTES_MAX: usize = 4 << 20;
/// The maximum number of dead letters that one record replays.
const REPLAY_MESSAGES_MAX: usize = 1_000;
/// The size of the items that one step of a check reads, in bytes. The last extent may exceed it.
const CHECK_BYTES: u64 = 8 << 20;
/// The maximum number of extents that one step of a check reads.
const CHECK_EXTENTS_MAX: usize = 256;

/// One step of listing or replaying messages. Serve `read`, and then call [`Listing::finish`].
#[derive(Debug)]
pub struct Listing {
    /// The items that the step needs.
    pub read: BacklogRead,
    subscription: Offset,
    /// The open messages of the step. Empty if the messages from the cursor on are listed.
    open: Vec<OpenEntry>,
    /// The maximum number of waiting messages to list. The read may find more.
    count_max: usize,
    /// The place at which the next step starts, if this one takes all that it reads.
    next: Option<MessageRef>,
}

#[derive(Debug)]
struct OpenEntry {
    place: MessageRef,
    message: OpenMessage,
    lease: Option<Lease>,
    is_held: bool,
}

/// Messages of a subscription, in the order of their places.
#[derive(Debug)]
pub struct MessageList {
    /// The offset of the record that created the subscription.
    subscription: Offset,
    /// The messages. There may be none even if `next` is set.
    pub messages: Vec<ListedMessage>,
    /// The place at which the list continues, or `None` at its end.
    pub next: Option<MessageRef>,
}

/// A message, as an operator sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct ListedMessage {
    /// The message and its key. Its `attempt` has no meaning here.
    pub message: QueuedMessage,
    /// Its attempts and times, unless it is waiting.
    pub open: Option<OpenMessage>,
    /// Its lease, if it is leased.
    pub lease: Option<Lease>,
    /// The last reason that a worker has given.
    pub reason: Option<String>,
}

/// The reason why messages can't be listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ListError {
    /// The read was not served to its end.
    #[error("the messages can't be read now")]
    Incomplete,
    /// Items were not where the hub had them. They are lost if a new attempt gives the same error, after the
    /// hub has caught up with the log. Otherwise they have only been moved.
    #[error("messages are missing from the store")]
    Missing(ExtentId),
}

/// Plans the reads of a hub's stored messages.
#[derive(Debug, Clone, Copy)]
pub struct Backlogs<'a> {
    pub(in crate::hub) state: &'a HubState,
    pub(in crate::hub) config: &'a HubConfig,
    pub(in crate::hub) epoch: LogEpoch,
}

impl Backlogs<'_> {
    /// Starts to list up to `count_max` messages that are in `state`, from the place `from` on.
    ///
    /// # Errors
    /// Fails if the subscription does not exist.
    pub fn list_messages(
        &self,
        name: &SubscriptionName,
        state: MessageState,
        from: MessageRef,
        count_max: usize,
    ) -> Result<Listing, SubscriptionError> {
        let subscription = self.find_subscription(name)?;
        let parked = match state {
            MessageState::Waiting => return Ok(self.list_waiting(subscription, from, count_max)),
            MessageState::Leased => {
                let leases = subscription.leases.values();
                let mut leases: Vec<&Lease> = leases.filter(|lease| lease.origin >= from).collect();
                leases.sort_by_key(|lease| lease.origin);
                let entries = leases.into_iter().map(|lease| OpenEntry {
                    place: lease.origin,
                    message: lease.message,
                    lease: Some(lease.clone()),
                    is_held: false,
                });
                return Ok(self.list_open(subscription, entries, count_max, LIST_BYTES_MAX));
            }
            MessageState::Delayed => &subscription.delayed,
            MessageState::Dead => &subscription.dead,
        };
        let entries = parked.by_place().range(from..).map(parked_entry);
        Ok(self.list_open(subscription, entries, count_max, LIST_BYTES_MAX))
    }

    /// Starts to read as many dead letters as one record can replay, from the place `from` on. It takes only
    /// those that were published before the offset `before`, so that a replay ends even if its messages die
    /// again. If `keys` is set, it takes only those that may have one of them.
    ///
    /// # Errors
    /// Fails if the subscription does not exist.
    pub fn list_for_replay(
        &self,
        name: &SubscriptionName,
        from: MessageRef,
        before: Offset,
        keys: Option<&BTreeSet<MessageKey>>,
    ) -> Result<Listing, SubscriptionError> {
        let subscription = self.find_subscription(name)?;
        // An open message does not remember its epoch, so `to_replay` compares the whole keys later.
        let numbers: Option<BTreeSet<(u64, u32)>> =
            keys.map(|keys| keys.iter().map(|key| (key.serial, key.part)).collect());
        let is_chosen = |entry: &OpenEntry| {
            let number = (entry.message.serial, entry.place.part);
            numbers
                .as_ref()
                .is_none_or(|numbers| numbers.contains(&number))
        };
        let dead = subscription.dead.by_place().range(from..).map(parked_entry);
        let entries = dead
            .take_while(|entry| entry.place.offset < before)
            .filter(is_chosen);
        // A message's size in a record exceeds its size in the backlog by less than half.
        let bytes_max = record_bytes_max(self.config) / 2;
        Ok(self.list_open(subscription, entries, REPLAY_MESSAGES_MAX, bytes_max))
    }

    /// Starts one step of reading all that a subscription has stored, from the place `from` on. Once the read is
    /// served, [`BacklogRead::losses`] has the result. Also returns the place at which the next step
    /// starts, or `None` if this is the last.
    ///
    /// # Errors
    /// Fails if the subscription does not exist.
    pub fn check_backlog(
        &self,
        name: &SubscriptionName,
        from: MessageRef,
    ) -> Result<(BacklogRead, Option<MessageRef>), SubscriptionError> {
        let subscription = self.find_subscription(name)?;
        let mut extents = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for extent in subscription.backlog.extents_from(from) {
            if bytes >= CHECK_BYTES || extents.len() >= CHECK_EXTENTS_MAX {
                next = Some(extent.id.first);
                break;
            }
            bytes += extent.stored_bytes;
            extents.push(*extent);
        }
        let mut read = BacklogRead::new(self.state, self.epoch, usize::MAX);
        read.add_whole(self.state, subscription, &extents);
        Ok((read, next))
    }

    /// Returns the number of messages that a loss costs. Returns `None` if the subscription no longer has the
    /// extent in this form.
    pub fn lost_count(&self, name: &SubscriptionName, loss: &Loss) -> Option<u64> {
        let subscription = self.state.subscriptions.get(name)?;
        let mut count = subscription.message_count_in(subscription.backlog.get(loss.extent)?);
        for part in &loss.intact {
            count = count.saturating_sub(subscription.message_count_in(part));
        }
        Some(count)
    }

    fn find_subscription(
        &self,
        name: &SubscriptionName,
    ) -> Result<&Subscription, SubscriptionError> {
        self.state
            .subscriptions
            .get(name)
            .ok_or(SubscriptionError::NotFound)
    }

    fn list_waiting(
        &self,
        subscription: &Subscription,
        from: MessageRef,
        count_max: usize,
    ) -> Listing {
        let backlog = &subscription.backlog;
        let mut held = subscription.order.held().range(from..).peekable();
        if held.peek().is_some() {
            let entries = held.map(|entry| OpenEntry {
                is_held: true,
                ..parked_entry(entry)
            });
            let mut listing = self.list_open(subscription, entries, count_max, LIST_BYTES_MAX);
            if backlog.waiting() > 0 {
                listing.next.get_or_insert(backlog.cursor());
            }
            return listing;
        }
        let from = from.max(backlog.cursor());
        let mut read = BacklogRead::new(self.state, self.epoch, LIST_BYTES_MAX);
        let mut known_count = 0;
        let mut next = None;
        let extents = backlog
            .extents_from(from)
            .filter(|extent| extent.waiting > 0);
        for (index, extent) in extents.enumerate() {
            if known_count >= count_max as u64 || index == READ_EXTENTS_MAX {
                next = Some(extent.id.first);
                break;
            }
            // The number of waiting messages is known only for a whole extent.
            let is_whole = from <= extent.id.first.max(backlog.cursor());
            let waiting = Waiting {
                from,
                to: extent.id.last,
                count: is_whole.then_some(extent.waiting),
            };
            read.add(self.state, subscription, extent.id, Some(waiting), &[]);
            known_count += waiting.count.unwrap_or(0);
        }
        Listing {
            read,
            subscription: subscription.created(),
            open: Vec::new(),
            count_max,
            next,
        }
    }

    fn list_open(
        &self,
        subscription: &Subscription,
        entries: impl Iterator<Item = OpenEntry>,
        count_max: usize,
        bytes_max: usize,
    ) -> Listing {
        let mut open = Vec::new();
        let mut wanted = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for entry in entries {
            bytes += entry.message.bytes as usize;
            if !open.is_empty() && (open.len() >= count_max || bytes > bytes_max) {
                next = Some(entry.place);
                break;
            }
            wanted.push(entry.place);
            wanted.extend(entry.message.reason.map(|reason| reason.place()));
            open.push(entry);
        }
        wanted.sort_unstable();
        let mut read = BacklogRead::new(self.state, self.epoch, usize::MAX);
        read.add_open(self.state, subscription, &wanted);
        Listing {
            read,
            subscription: subscription.created(),
            open,
            count_max: usize::MAX,
            next,
        }
    }
}

fn parked_entry((place, message): (&MessageRef, &OpenMessage)) -> OpenEntry {
    OpenEntry {
        place: *place,
        message: *message,
        lease: None,
        is_held: false,
    }
}

impl Listing {
    /// Returns the messages.
    ///
    /// # Errors
    /// Fails if the read is incomplete, or has not found all items.
    pub fn finish(mut self) -> Result<MessageList, ListError> {
        if self.read.next_source().is_some() {
            return Err(ListError::Incomplete);
        }
        if let Some((_, extent)) = self.read.lost_extents().first() {
            return Err(ListError::Missing(*extent));
        }
        let mut messages = Vec::new();
        for entry in std::mem::take(&mut self.open) {
            messages.extend(self.take_open(entry));
        }
        let mut is_cut = self.read.is_full();
        for message in messages_of(self.read.take_items()) {
            if messages.len() >= self.count_max {
                is_cut = true;
                break;
            }
            messages.push(ListedMessage {
                message,
                open: None,
                lease: None,
                reason: None,
            });
        }
        let mut next = self.next;
        if is_cut {
            next = messages.last().map(|last| last.message.origin.next());
        }
        Ok(MessageList {
            subscription: self.subscription,
            messages,
            next,
        })
    }

    fn take_open(&mut self, entry: OpenEntry) -> Option<ListedMessage> {
        let Some(Item::Message(message)) = self.read.take(self.subscription, entry.place) else {
            return None;
        };
        let mut reason = None;
        if let Some(stored) = entry.message.reason
            && let Some(Item::Reason(_, text)) = self.read.take(self.subscription, stored.place())
        {
            reason = Some(text);
        }
        Some(ListedMessage {
            message,
            open: (!entry.is_held).then_some(entry.message),
            lease: entry.lease,
            reason,
        })
    }
}

impl MessageList {
    /// Returns the action that drops those of these dead letters that have one of `keys`, or `None` if there is none.
    pub fn to_purge(&self, name: &SubscriptionName, keys: &BTreeSet<MessageKey>) -> Option<Action> {
        let messages = self.messages.iter().map(|listed| &listed.message);
        let chosen = messages.filter(|message| keys.contains(&message.key));
        let places: Vec<MessageRef> = chosen.map(|message| message.origin).collect();
        (!places.is_empty()).then(|| Action::purge(name.clone(), PurgeTarget::DeadLetters(places)))
    }

    /// Returns the action that replays these dead letters, or those of them that have one of `keys`. Returns
    /// `None` if there is none. The action fails with `CommandError::Outdated` unless all are still dead.
    pub fn to_replay(&self, keys: Option<&BTreeSet<MessageKey>>) -> Option<Action> {
        let mut messages = Vec::new();
        for ListedMessage { message, .. } in &self.messages {
            if keys.is_none_or(|keys| keys.contains(&message.key)) {
                messages.push(message.clone());
            }
        }
        if messages.is_empty() {
            return None;
        }
        let replayed = Replayed {
            subscription: self.subscription,
            messages,
        };
        let record = SubscriptionRecord::Replayed(Box::new(replayed));
        Some(Action::Append(Body::Subscription(record)))
    }
}
