//! Applies `Added`, `Removed` and `Closed` records in batches, so that other work is served in between (R15).
//! They are bulk records: each may change very many sessions. A batch is limited in steps, units of work
//! of about 20 ns.
//!
//! Adding many sessions to groups, removing them or closing them in one go would block the hub. No other
//! record is applied between batches, and the bulk record counts as applied only after its last batch.

use std::collections::BTreeSet;

use crate::hub::base::class::{BulkChange, classify};
use crate::hub::base::ids::SessionKey;
use crate::hub::features::{Features, routes};
use crate::hub::state::context::{ApplyContext, EndCause};
use crate::hub::state::table::VISIT_STEPS;
use crate::log::{Audience, Body, CommandRecord};
use crate::session::{MembershipChange, Memberships};
use crate::wire::GroupName;

/// A bulk record's change, and the sessions and groups to which it has yet to be applied.
#[derive(Debug, Default)]
pub struct BulkProgress {
    /// The groups to join or leave. If this is empty and `is_join` is false, each session leaves all of its
    /// groups.
    groups: BTreeSet<GroupName>,
    /// True if the sessions join `groups`, false if they leave them.
    is_join: bool,
    /// Set if the sessions end. Holds the message for their clients, and a flag that is true if the
    /// application is notified.
    close: Option<(String, bool)>,
    /// The next session to change, as an index into `ApplyContext::recipients`, which lists the sessions that
    /// the record selects.
    next_recipient: usize,
    /// The session that is being changed, and the groups that it has yet to join or leave.
    current: Option<(SessionKey, std::vec::IntoIter<GroupName>)>,
    /// The sessions that a removal has left in one of `groups`, and that have yet to be visited.
    spared: Vec<SessionKey>,
}

impl BulkChange<'_> {
    /// Returns the initial progress, in which no session has been changed yet.
    pub fn start(self) -> BulkProgress {
        let mut progress = BulkProgress {
            is_join: matches!(self, Self::Join(_)),
            ..BulkProgress::default()
        };
        match self {
            Self::Join(groups) | Self::Leave(groups) => {
                progress.groups.extend(groups.iter().cloned())
            }
            Self::Close { reason, notify } => {
                let label = if reason.is_empty() { "" } else { " Reason: " };
                let message = format!("Application server closed the connection.{label}{reason}");
                progress.close = Some((message, notify));
            }
        }
        progress
    }
}

impl BulkProgress {
    /// Continues applying the record. Returns true if it is now fully applied, and false if the batch's steps ran
    /// out first.
    pub fn advance(&mut self, ctx: &mut ApplyContext, features: &mut Features) -> bool {
        loop {
            let Some((key, groups)) = &mut self.current else {
                let Some(&key) = ctx.recipients.get(self.next_recipient) else {
                    return self.visit_spared(ctx);
                };
                self.next_recipient += 1;
                let Some(session) = ctx.sessions.get(key) else {
                    continue;
                };
                let groups = self.groups_to_change(&session.groups);
                let lookups = groups.len() + session.groups.len().min(self.groups.len());
                ctx.sessions.add_steps(VISIT_STEPS * lookups);
                if let Some(selection) = classify(&ctx.record.body).selection() {
                    routes::apply_selection(ctx, selection, &[key]);
                }
                // The notice must precede the messages of a rewind.
                self.report(ctx, key, &groups);
                features.apply_join(ctx, key);
                self.current = Some((key, groups.into_iter()));
                continue;
            };
            while ctx.sessions.has_steps_left()
                && let Some(group) = groups.next()
                && let Some(mut session) = ctx.sessions.get(*key)
            {
                if self.is_join {
                    session.join(&group, None)
                } else {
                    session.leave(&group)
                }
            }
            if groups.len() > 0 {
                return false;
            }
            if let Some((message, notify)) = self.close.clone() {
                ctx.end_session(*key, EndCause::Closed { message, notify });
            }
            self.current = None;
            if !ctx.sessions.has_steps_left() && self.next_recipient < ctx.recipients.len() {
                return false;
            }
        }
    }

    /// Tells a session's client of the change. `changed` has the groups that the session joins or leaves.
    fn report(&self, ctx: &mut ApplyContext, key: SessionKey, changed: &[GroupName]) {
        if let Body::Command(CommandRecord::Added { groups, .. }) = &ctx.record.body {
            // A client that has joined a group itself must learn that it may no longer leave it for that reason alone.
            ctx.report_change(key, MembershipChange::Added, groups);
        } else if self.close.is_none() && !changed.is_empty() {
            ctx.report_change(key, MembershipChange::Removed, changed);
        }
    }

    /// Like `advance`, for the sessions that a removal's filter on groups has spared. They are the members that `groups`
    /// still have, because a removal with a filter always names its groups. Empties `groups`.
    fn visit_spared(&mut self, ctx: &mut ApplyContext) -> bool {
        let Body::Command(CommandRecord::Removed { selection, .. }) = &ctx.record.body else {
            return true;
        };
        if selection.groups_tested_at.is_none() {
            return true;
        }
        while ctx.sessions.has_steps_left() {
            if let Some(key) = self.spared.pop() {
                routes::apply_selection(ctx, selection, &[key]);
            } else if let Some(group) = self.groups.pop_first() {
                self.spared = ctx.sessions.keys_in(&Audience::Group(group));
            } else {
                return true;
            }
        }
        false
    }

    /// Returns the groups that a session with these memberships joins or leaves.
    fn groups_to_change(&self, memberships: &Memberships) -> Vec<GroupName> {
        if self.is_join {
            self.groups
                .iter()
                .filter(|group| !memberships.contains(*group))
                .cloned()
                .collect()
        } else if self.groups.is_empty() {
            memberships.iter().cloned().collect()
        } else {
            memberships
                .intersection(&self.groups)
                .into_iter()
                .cloned()
                .collect()
        }
    }
}
