//! Finds the data that a change of a hub's rules would delete.

use std::ops::ControlFlow;

use oncewire_core::hub::{Hub, LossSearch};
use oncewire_core::log::Rules;

use super::{CommandError, HubHandle};

/// The data that a change of rules would delete, as one entry for each kind.
#[derive(Debug, Default)]
pub(super) struct Deletions(Vec<Deletion>);

#[derive(Debug)]
struct Deletion {
    kind: &'static str,
    details: String,
}

impl Deletions {
    /// Asks `hub`, which has the `old` rules, what it would lose under the `new` ones. Fails if the hub is unavailable.
    pub async fn find(hub: &HubHandle, old: &Rules, new: &Rules) -> Result<Self, CommandError> {
        let mut found = Vec::new();
        if !old.loses_data_to(new) {
            return Ok(Self(found));
        }
        let count = |hub: &Hub| (hub.message_id_count(), hub.history_size().messages);
        let (ids, messages) = hub.query(count).await?;
        if old.loses_message_ids_to(new) && ids > 0 {
            let which = match new.message_ids {
                Some(_) => "the message ids beyond the new limits",
                None => "all message ids",
            };
            found.push(Deletion {
                kind: "message ids",
                details: format!("{which} (the hub has {ids})"),
            });
        }
        if old.loses_history_to(new) && loses_history(hub, new).await? {
            let which = if new.history.is_empty() {
                "all history"
            } else {
                "the history that the new rules do not keep"
            };
            found.push(Deletion {
                kind: "history",
                details: format!("{which} (the hub has {messages} messages)"),
            });
        }
        if old.loses_retained_log_to(new) {
            let which = match new.log_retention {
                Some(_) => "the retained log beyond the new limits",
                None => "the whole retained log",
            };
            found.push(Deletion {
                kind: "the retained log",
                details: which.to_owned(),
            });
        }
        Ok(Self(found))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Names the kinds of data, as in `message ids and history`.
    pub fn kinds(&self) -> String {
        Vec::from_iter(self.0.iter().map(|deletion| deletion.kind)).join(" and ")
    }

    /// Describes the data in detail, if there is any.
    pub fn details(&self) -> Option<String> {
        let details = Vec::from_iter(self.0.iter().map(|deletion| deletion.details.as_str()));
        (!details.is_empty()).then(|| details.join(", and "))
    }
}

async fn loses_history(hub: &HubHandle, new: &Rules) -> Result<bool, CommandError> {
    let mut search = LossSearch::new(new.clone());
    loop {
        match hub.query(|hub| hub.search_history_loss(search)).await? {
            ControlFlow::Break(is_lost) => return Ok(is_lost),
            ControlFlow::Continue(rest) => search = rest,
        }
    }
}
