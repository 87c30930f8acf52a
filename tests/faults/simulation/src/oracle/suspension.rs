//! What happens to a session between a revocation and its renewal (R16).

use std::collections::BTreeSet;

use oncewire_core::filter::Filter;
use oncewire_core::log::Selection;
use oncewire_protocol::wire::GroupName;

use super::Session;

/// The effect of a record on the sessions that it selects.
#[derive(Clone)]
pub enum Effect {
    Send,
    Add(Vec<GroupName>),
    /// An empty list means all groups.
    Remove(Vec<GroupName>),
}

/// All sends and changes of groups since a session's token was revoked.
pub struct Suspension {
    /// The session's groups before the first step.
    groups: BTreeSet<GroupName>,
    steps: Vec<Step>,
    pub is_flagged: bool,
}

struct Step {
    selection: Selection,
    effect: Effect,
    /// For a send that selects the session, the index of its delivery.
    delivery: Option<usize>,
}

impl Suspension {
    pub fn new(session: &Session) -> Self {
        Self {
            groups: session.groups.clone(),
            steps: Vec::new(),
            is_flagged: false,
        }
    }

    /// Notes a record, right before it changes the session.
    pub fn push(&mut self, session: &Session, selection: &Selection, effect: Effect) {
        let is_selected = session.is_selected_by(selection);
        let is_at_stake = match &effect {
            Effect::Remove(groups) => groups.iter().any(|it| session.groups.contains(it)),
            Effect::Send | Effect::Add(_) => false,
        };
        if selection.filter.as_ref().is_some_and(Filter::tests_groups) {
            self.is_flagged |= is_selected || is_at_stake;
        }
        let is_delivered = is_selected && matches!(effect, Effect::Send);
        self.steps.push(Step {
            selection: selection.clone(),
            effect,
            delivery: is_delivered.then_some(session.deliveries.len()),
        });
    }

    /// Checks a renewal that leaves the session in `kept`, without looking at the flag. The session may have only the groups
    /// and the messages that it would have got if it had left the lost groups right at the revocation.
    pub fn check(
        &self,
        session: &Session,
        kept: &BTreeSet<GroupName>,
        is_lost: impl Fn(&GroupName) -> bool,
    ) -> Result<(), &'static str> {
        let mut deserved = self.groups.clone();
        deserved.retain(|group| !is_lost(group));
        for step in &self.steps {
            if !session.would_be_selected_by(&step.selection, &deserved) {
                let delivery = step.delivery.map(|index| &session.deliveries[index]);
                if delivery.is_some_and(|delivery| delivery.skipped_at.is_none()) {
                    return Err("a renewal leaves a message that came through a lost right");
                }
                continue;
            }
            match &step.effect {
                Effect::Send => {}
                Effect::Add(groups) => deserved.extend(groups.iter().cloned()),
                Effect::Remove(groups) if groups.is_empty() => deserved.clear(),
                Effect::Remove(groups) => deserved.retain(|group| !groups.contains(group)),
            }
        }
        if !kept.is_subset(&deserved) {
            return Err("a renewal leaves a group that came or stayed through a lost right");
        }
        Ok(())
    }
}
