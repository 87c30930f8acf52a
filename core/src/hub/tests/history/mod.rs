//! History and rewind. A fresh hub has two records, so the first record of a test has offset 2.

mod buffers;
mod checkpoints;
mod continuations;
mod debts;
mod eviction;
mod gateways;
mod rewind;
mod streams;
mod upgrade;

use super::harness::*;
use crate::hub::{Action, CommandOutcome, NewSession, OpenError, OpenId, OpenRequest};
use crate::log::{Audience, HistoryRule, LogEpoch, Offset, Position, Rewind, Rules, Selection};
use crate::wire::{ConnectionId, Upstream};

fn rule(groups: &str, messages_max: u32, seconds: u32) -> HistoryRule {
    HistoryRule {
        groups: groups.to_owned(),
        messages_max,
        seconds,
    }
}

fn rules(history: impl IntoIterator<Item = HistoryRule>) -> Rules {
    Rules {
        history: history.into_iter().collect(),
        history_bytes_max: 1 << 30,
        ..Rules::default()
    }
}

/// Returns rules under which each group whose name starts with `g` keeps messages for 30 seconds.
fn keep(messages_max: u32) -> Rules {
    rules([rule("g**", messages_max, 30)])
}

fn hub(rules: Rules) -> World {
    World::new().with_history(rules)
}

/// Returns the position of an offset in the log of a hub that was given no epoch.
fn at(offset: u64) -> Position {
    Position::new(LogEpoch(0), Offset(offset))
}

fn rewind(ack_id: u64, name: &str, rewind: impl ToString) -> Upstream {
    Upstream::JoinGroup {
        group: group(name),
        ack_id: Some(ack_id),
        rewind: Some(rewind.to_string().into()),
        metadata: Default::default(),
    }
}

fn add(id: &str, name: &str, rewind: Option<Rewind>) -> Action {
    let selection = Selection::unfiltered(Audience::Connection(ConnectionId::new(id)));
    Action::Add {
        selection,
        groups: vec![group(name)],
        rewind,
    }
}

impl World {
    fn with_history(mut self, rules: Rules) -> Self {
        self.configure(rules);
        self
    }

    /// Sends each word of `texts` to a group, from the application.
    fn say(&mut self, name: &str, texts: &str) {
        texts
            .split(' ')
            .for_each(|text| _ = self.execute(send_action(to_group(name), text)).unwrap());
    }

    /// Returns the payloads that a group keeps, separated by spaces.
    fn kept(&self, name: &str) -> String {
        let view = self.hub.history(&group(name), self.now).unwrap();
        let texts = view
            .messages()
            .map(|kept| String::from_utf8_lossy(&kept.message.payload.bytes));
        texts.collect::<Vec<_>>().join(" ")
    }

    /// Opens a session that has groups in its token and a rewind in its URL.
    fn open_rewound(
        &mut self,
        session: NewSession,
        groups: &[&str],
        rewind: &str,
    ) -> Result<Client, OpenError> {
        let id = session.identity.connection_id.clone();
        let open_id = OpenId(u64::MAX);
        let session = NewSession {
            groups: groups.iter().map(|name| group(name)).collect(),
            ..session
        };
        self.handle(
            OpenRequest {
                open_id,
                session,
                rewind: Some(Rewind::parse(rewind).unwrap()),
                has_waited: false,
            }
            .into(),
        );
        self.commit_all();
        Ok(Client {
            id,
            attachment: self.open_results.remove(&open_id).unwrap()?,
        })
    }

    /// Returns the frames that a new session gets for joining a group with this rewind.
    fn try_rewind(&mut self, name: &str, text: impl ToString) -> Vec<String> {
        let client = self.open(&format!("joiner-{}", self.log.len()));
        self.round_trip(&client, rewind(1, name, text))
    }

    /// Like `try_rewind`, but returns only the end of the ack, from the number of rewound messages on.
    fn rewind_outcome(&mut self, name: &str, text: impl ToString) -> String {
        let ack = self.try_rewind(name, text).remove(0);
        ack.split_once('+')
            .map_or(ack.clone(), |(_, outcome)| outcome.to_owned())
    }
}
