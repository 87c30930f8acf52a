//! The oracle's message ids: one list of the remembered messages, which are compared as a whole.

use std::slice;

use oncewire_core::log::{
    Audience, Body, MessageIdRules, MessageRecord, Record, Selection, Sent, Time,
};
use oncewire_protocol::wire::{GroupName, Metadata, Payload};

use super::Holder;
use crate::coverage::Path;
use crate::rules::MESSAGE_ID_KEY;

/// The remembered messages.
#[derive(Default)]
pub struct MessageIds {
    /// Oldest first.
    remembered: Vec<(Identified, Time)>,
    /// The messages whose ids have expired, each with the time of that.
    expired: Vec<(Identified, Time)>,
    /// The coverage paths that have been taken, and have not been counted yet.
    pub paths: Vec<Path>,
}

/// The result of checking the ids of a record that may take effect.
#[derive(Default)]
pub struct Checked {
    /// The parts of a transaction that repeat an earlier message.
    pub left_out: Vec<u32>,
    new: Vec<Identified>,
}

/// A message with an id.
struct Identified {
    holder: Holder,
    owner: Owner,
    id: String,
    /// The receivers, the payload, and the other metadata.
    content: (Vec<Selection>, Payload, Vec<(String, String)>),
}

#[derive(PartialEq)]
enum Owner {
    /// A producer, by the hash of its name.
    Producer(u64),
    /// A user, or the application.
    Publisher(Holder),
    /// The clients without a user that send to these receivers.
    Anonymous(Vec<Selection>),
}

impl MessageIds {
    /// Fails, with a coverage path, if an id of the record makes the hub ignore it at `time`.
    pub fn check(
        &mut self,
        record: &Record,
        rules: &MessageIdRules,
        time: Time,
    ) -> Result<Checked, Path> {
        let expiry = |at: Time| at.plus_seconds(rules.window_seconds.into());
        for (message, at) in self
            .remembered
            .extract_if(.., |(_, at)| expiry(*at) <= time)
        {
            self.expired.push((message, expiry(at)));
        }
        let is_transaction = matches!(record.body, Body::Message(MessageRecord::Transaction(_)));
        let mut checked = Checked::default();
        for (part, message) in (0..).zip(messages_of(record)) {
            let Some(message) = message else { continue };
            let remembered = self.remembered.iter().map(|(known, _)| known);
            let original = remembered
                .chain(&checked.new)
                .find(|known| known.id == message.id && known.owner == message.owner);
            match original {
                None => checked.new.push(message),
                Some(_) if !is_transaction => return Err(Path::MessageIdRace),
                Some(known) if known.content == message.content => checked.left_out.push(part),
                Some(_) => return Err(Path::TransactionIdRace),
            }
        }
        Ok(checked)
    }

    /// Remembers the new ids of a record that takes effect at `time`. Returns the parts that are left out.
    pub fn insert(&mut self, checked: Checked, rules: &MessageIdRules, time: Time) -> Vec<u32> {
        if !checked.left_out.is_empty() {
            self.paths.push(Path::MessageLeftOut);
        }
        for message in checked.new {
            if self.remembered.iter().any(|(it, _)| it.id == message.id) {
                self.paths.push(Path::MessageIdOfOtherOwner);
            }
            self.remembered.push((message, time));
            while self.remembered.len() > rules.messages_max as usize {
                self.evict();
            }
        }
        checked.left_out
    }

    /// Returns the parts of a transaction whose ids were known when it was proposed, and have expired since. Call it
    /// after `check`.
    pub fn expired_during_append(&self, record: &Record) -> Vec<u32> {
        let mut parts = Vec::new();
        if !matches!(record.body, Body::Message(MessageRecord::Transaction(_))) {
            return parts;
        }
        for (part, message) in (0..).zip(messages_of(record)) {
            let Some(message) = message else { continue };
            let was_known = self.expired.iter().any(|(known, expiry)| {
                record.time < *expiry && known.id == message.id && known.owner == message.owner
            });
            if was_known {
                parts.push(part);
            }
        }
        parts
    }

    pub fn clear(&mut self) {
        self.remembered.clear();
    }

    /// Forgets the oldest id if nobody has more than its holder, and otherwise an eighth of all ids.
    fn evict(&mut self) {
        let oldest = self.remembered[0].0.holder;
        if self.count_of(oldest) == self.count_of(self.largest_holder()) {
            self.remembered.remove(0);
            return;
        }
        self.paths.push(Path::MessageIdSpared);
        for _ in 0..self.remembered.len().div_ceil(8) {
            let largest = self.largest_holder();
            let mut holders = self.remembered.iter().map(|(it, _)| it.holder);
            if let Some(index) = holders.position(|holder| holder == largest) {
                self.remembered.remove(index);
            }
        }
    }

    fn count_of(&self, holder: Holder) -> usize {
        let remembered = self.remembered.iter();
        remembered.filter(|(it, _)| it.holder == holder).count()
    }

    fn largest_holder(&self) -> Holder {
        let holders = self.remembered.iter().map(|(it, _)| it.holder);
        let largest = holders.max_by_key(|holder| (self.count_of(*holder), *holder));
        largest.unwrap_or(Holder::Application)
    }
}

/// Returns the messages of a record, with `None` for each that has no id.
fn messages_of(record: &Record) -> Vec<Option<Identified>> {
    let identify = |receivers: &[Selection], payload: &Payload, metadata: &Metadata| {
        let mut others: Vec<_> = metadata
            .iter()
            .map(|(key, value)| (key.to_lowercase(), value.to_owned()))
            .collect();
        others.sort();
        let index = others.iter().position(|(key, _)| key == MESSAGE_ID_KEY)?;
        let (_, id) = others.remove(index);
        let holder = Holder::of(record);
        let owner = match (record.producer, holder) {
            (Some(epoch), _) => Owner::Producer(epoch.name_hash),
            (None, Holder::Anonymous) => Owner::Anonymous(receivers.to_vec()),
            (None, holder) => Owner::Publisher(holder),
        };
        (!id.is_empty()).then(|| Identified {
            holder,
            owner,
            id,
            content: (receivers.to_vec(), payload.clone(), others),
        })
    };
    let of_sent = |it: &Sent| identify(slice::from_ref(&it.selection), &it.payload, &it.metadata);
    match &record.body {
        Body::Message(MessageRecord::Published(it)) => {
            let whole = |group: &GroupName| Selection::unfiltered(Audience::Group(group.clone()));
            let receivers: Vec<_> = it.groups.iter().map(whole).collect();
            vec![identify(&receivers, &it.payload, &it.metadata)]
        }
        Body::Message(MessageRecord::Sent(sent)) => vec![of_sent(sent)],
        Body::Message(MessageRecord::Transaction(it)) => {
            it.items.iter().map(|item| of_sent(&item.message)).collect()
        }
        _ => Vec::new(),
    }
}
