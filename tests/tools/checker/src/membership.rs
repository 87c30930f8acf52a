//! Computes when a session was certainly a member of a group, and when it certainly was not. Membership is
//! unknown while requests are in flight, or while a resent request may still be executed.

use std::collections::HashMap;

use crate::history::Name;
use crate::ledger::{Action, Ledger};

/// All sessions' memberships.
pub(crate) struct Memberships {
    by_session_and_group: HashMap<(u32, Name), Membership>,
    /// Per session: its groups in the order in which they first occur.
    groups: Vec<Vec<Name>>,
}

/// One session and one group. Spans are ascending and don't overlap.
#[derive(Default)]
pub(crate) struct Membership {
    pub(crate) inside: Vec<Span>,
    pub(crate) outside: Vec<Span>,
    /// True if the session was opened in this group, so that nothing is known about the time before.
    initial: bool,
    joins: Vec<Change>,
    leaves: Vec<Change>,
}

/// The interval from an ack to the next attempt that may reverse it, as indexes in the session's recorder.
/// `None` means unbounded.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    pub(crate) from: Option<u32>,
    pub(crate) to: Option<u32>,
}

/// A join or a leave: the first and last attempts that may have been executed, and the ack.
#[derive(Clone, Copy)]
struct Change {
    first_try: u32,
    last_try: u32,
    acked: Option<u32>,
}

impl Memberships {
    pub(crate) fn new(ledger: &Ledger) -> Self {
        let mut all = Self {
            by_session_and_group: HashMap::new(),
            groups: vec![Vec::new(); ledger.sessions.len()],
        };
        for (id, session) in (0..).zip(&ledger.sessions) {
            for group in &session.initial_groups {
                let at = session.opened;
                let membership = all.entry(id, *group);
                membership.initial = true;
                membership.joins.push(Change {
                    first_try: at,
                    last_try: at,
                    acked: Some(at),
                });
            }
        }
        for request in ledger.requests.iter().filter(|request| !request.refused) {
            let change = Change {
                first_try: request.first_try,
                last_try: request.last_try,
                acked: request.acked,
            };
            match request.content.action {
                Action::Join => all
                    .entry(request.session, request.content.group)
                    .joins
                    .push(change),
                Action::Leave => all
                    .entry(request.session, request.content.group)
                    .leaves
                    .push(change),
                Action::Publish(_) | Action::Event(_) => {}
            }
        }
        for membership in all.by_session_and_group.values_mut() {
            membership.compute_spans();
        }
        all
    }

    pub(crate) fn get(&self, session: u32, group: Name) -> Option<&Membership> {
        self.by_session_and_group.get(&(session, group))
    }

    /// The groups that a session was in, or asked for.
    pub(crate) fn groups(&self, session: u32) -> &[Name] {
        &self.groups[session as usize]
    }

    fn entry(&mut self, session: u32, group: Name) -> &mut Membership {
        self.by_session_and_group
            .entry((session, group))
            .or_insert_with(|| {
                self.groups[session as usize].push(group);
                Membership::default()
            })
    }
}

impl Membership {
    fn compute_spans(&mut self) {
        self.joins.sort_unstable_by_key(|change| change.first_try);
        self.leaves.sort_unstable_by_key(|change| change.first_try);
        self.inside = spans(&self.joins, &self.leaves);
        if !self.initial {
            self.outside.push(Span {
                from: None,
                to: self.joins.first().map(|join| join.first_try),
            });
        }
        self.outside.extend(spans(&self.leaves, &self.joins));
    }
}

/// Returns the spans from each of `starts` to the next of `ends`. Both must be sorted by `first_try`.
fn spans(starts: &[Change], ends: &[Change]) -> Vec<Span> {
    let mut last_try = 0;
    let last_tries: Vec<u32> = ends
        .iter()
        .map(|end| {
            last_try = last_try.max(end.last_try);
            last_try
        })
        .collect();
    let mut spans: Vec<Span> = starts
        .iter()
        .filter_map(|start| {
            let acked = start.acked?;
            let begun = ends.partition_point(|end| end.first_try <= acked);
            let over = begun == 0 || last_tries[begun - 1] < start.first_try;
            over.then(|| Span {
                from: Some(acked),
                to: ends.get(begun).map(|end| end.first_try),
            })
        })
        .collect();
    spans.sort_unstable_by_key(|span| span.from);
    spans.dedup_by_key(|span| span.to);
    spans
}
