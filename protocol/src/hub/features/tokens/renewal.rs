//! Replaces a session's token.
//!
//! A renewal is part of its socket's `Attached` record, also on a single gateway. So the socket gets nothing before
//! the new roles apply, and a token that the fold refuses takes over nothing.

use std::cell::Cell;
use std::collections::BTreeSet;

use crate::filter::{Filter, Subject};
use crate::hub::base::ids::SessionKey;
use crate::hub::features::history::check::RewindCheck;
use crate::hub::features::streams;
use crate::hub::input::NewToken;
use crate::hub::output::OpenError;
use crate::hub::state::context::{ApplyContext, LiveContext, RecordOptions};
use crate::hub::state::debts::Caused;
use crate::hub::state::session::Session;
use crate::hub::state::table::DELIVERY_STEPS;
use crate::log::{Body, Permission, Renewal, SessionRecord, TokenStamp};
use crate::session::{Permissions, SharedMessage, group_name_bytes, is_within_group_limits};
use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{Downstream, GroupName, Sender, SubscriptionName};

/// The units of `Permissions::join_cost` in one step of the fold.
const MATCH_COST_PER_STEP: usize = 4;

/// Checks a session's new token, and charges its principal for the renewal. Returns the renewal, and the other fields of
/// its record.
pub fn prepare(
    ctx: &mut LiveContext,
    key: SessionKey,
    new: &NewToken,
) -> Result<(Box<Renewal>, RecordOptions), OpenError> {
    let session = &ctx.sessions[key];
    let user_id = session.identity.user_id.as_ref();
    let revocations = &ctx.state.tokens;
    revocations
        .check_token(user_id, &new.token)
        .map_err(OpenError::Token)?;
    let groups = Vec::from_iter(BTreeSet::from_iter(new.groups.iter().cloned()));
    if !ctx.state.rules.are_presence_suffixes_valid(&groups) {
        return Err(OpenError::NoPresenceRule);
    }
    let permissions = session.permissions.with_roles(&new.roles);
    if !are_groups_within_limits(
        session,
        &groups,
        &permissions,
        ctx.config.groups_per_session_max,
    ) {
        return Err(OpenError::TooManyGroups);
    }
    let principal = session.principal();
    if ctx
        .debts
        .rates
        .opening_delay_ms(ctx.now, principal)
        .is_some()
    {
        return Err(OpenError::Unavailable);
    }

    let mut new_groups = groups.clone();
    new_groups.retain(|group| !session.features.token.names(group));
    let check_cost = Cell::new(0);
    let free = session.outbox.lock().free_capacity();
    let rewind = RewindCheck::new(ctx).plan(None, &new_groups, |_| true, || free, &check_cost);
    let refusal = session
        .features
        .token
        .refusal(ctx.now, ctx.shared.clock_offset);
    let options = RecordOptions {
        producer: new.producer,
        token: TokenStamp::new(user_id, &new.token),
        ..RecordOptions::default()
    };
    let renewal = Box::new(Renewal {
        token: new.token,
        roles: new.roles.as_slice().into(),
        groups,
        new_groups,
        rewind: rewind.map_err(OpenError::Rewind)?,
        state: new.state.clone(),
        is_required: refusal.is_some(),
    });
    ctx.debts
        .rates
        .charge_opening(ctx.now, principal, check_cost.get());
    let caused = Caused::cost(renewal.encoded_bytes());
    ctx.debts.rates.charge_caused(ctx.now, principal, caused);
    Ok((renewal, options))
}

/// Returns true if a token may name `groups`. Like the application, it may fill a session to twice the limits of a
/// client's own joins.
fn are_groups_within_limits(
    session: &Session,
    groups: &[GroupName],
    permissions: &Permissions,
    groups_max: usize,
) -> bool {
    if groups.iter().all(|group| session.groups.contains(group)) {
        return is_within_group_limits(groups.iter(), groups_max);
    }
    let mut all = BTreeSet::from_iter(groups);
    for group in session.groups.iter() {
        if permissions.has_join_grant(group) || !is_withdrawn(session, group, groups, permissions) {
            all.insert(group);
        }
    }
    is_within_group_limits(groups.iter(), groups_max)
        && all.len() <= groups_max.saturating_mul(2)
        && group_name_bytes(all.into_iter()) <= 2 * GROUP_NAMES_BYTES_MAX
}

/// Returns true if the session is in `group` by its token or by a grant, and a new token that names the sorted groups
/// `named` and results in `permissions` does not give it that group. Only a grant can then keep it there.
fn is_withdrawn(
    session: &Session,
    group: &GroupName,
    named: &[GroupName],
    permissions: &Permissions,
) -> bool {
    if named.binary_search(group).is_ok() || permissions.has_join_role(group) {
        return false;
    }
    let token = &session.features.token;
    token.names(group) || token.is_by_grant(group) || session.permissions.has_join_role(group)
}

/// Notes a client's join that only a grant allows, so that a renewal does not take it for one by the application.
#[inline]
pub fn note_join(session: &mut Session, group: &GroupName) {
    let permissions = &session.permissions;
    // The grant may have been taken back since the join was validated.
    if permissions.has_join_change(group) && !permissions.has_join_role(group) {
        session.features.token.add_by_grant(group, &session.groups);
    }
}

/// Applies a renewal, except for its joins: replaces the token and the roles, leaves the groups that are lost, and
/// skips what waits from them. Returns the groups to join.
pub fn apply(ctx: &mut ApplyContext, key: SessionKey, renewal: &Renewal) -> Vec<GroupName> {
    let producer = ctx.record.producer;
    let Some(mut session) = ctx.sessions.get(key) else {
        return Vec::new();
    };
    let permissions = session.permissions.with_roles(&renewal.roles);
    let mut steps = 0;
    let mut lost = BTreeSet::new();
    let mut by_grant = Vec::new();
    for group in groups_in_use(&session) {
        let cost = session.permissions.join_cost(&group) + permissions.join_cost(&group);
        steps += DELIVERY_STEPS + cost / MATCH_COST_PER_STEP;
        if !is_withdrawn(&session, &group, &renewal.groups, &permissions) {
            continue;
        }
        if permissions.has_join_grant(&group) {
            by_grant.push(group);
        } else {
            lost.insert(group);
        }
    }
    for group in &lost {
        session.leave(group);
    }
    session.outbox.lock().skip(|message| {
        if let Some(filter) = message.filter()
            && needs_lost_group(filter, &session, &lost)
        {
            return true;
        }
        is_forbidden(message, &lost, &permissions)
    });

    let mut joined = renewal.groups.clone();
    joined.retain(|group| !session.features.token.names(group));
    session.features.token.renew(renewal, by_grant);
    session.permissions = permissions;
    session.producer = producer.map(Box::new);
    if let Some(state) = &renewal.state {
        session.events.set_state(state.clone());
    }
    ctx.sessions.add_steps(steps);
    joined
}

/// Returns the groups that a session is in, and those from which messages wait for it, since it may have left some.
fn groups_in_use(session: &Session) -> BTreeSet<GroupName> {
    let mut groups = BTreeSet::from_iter(session.groups.iter().cloned());
    for (_, message) in session.outbox.lock().unacknowledged() {
        if let Sender::Group { group, .. } = &message.message().sender {
            groups.insert(group.clone());
        }
        if let Some(filter) = message.filter() {
            groups.extend(filter.groups().filter_map(|name| GroupName::new(name).ok()));
        }
    }
    groups
}

/// Returns true if `filter` would select the session only if it were still in the groups that it has `lost`.
fn needs_lost_group(filter: &Filter, session: &Session, lost: &BTreeSet<GroupName>) -> bool {
    !lost.is_empty()
        && !filter.selects(&session)
        && filter.selects(&WithLostGroups { session, lost })
}

/// A session as a filter has seen it before its renewal.
struct WithLostGroups<'a> {
    session: &'a Session,
    lost: &'a BTreeSet<GroupName>,
}

impl Subject for WithLostGroups<'_> {
    fn connection_id(&self) -> &str {
        self.session.connection_id()
    }

    fn user_id(&self) -> Option<&str> {
        self.session.user_id()
    }

    fn protocol(&self) -> Option<&str> {
        self.session.protocol()
    }

    fn group_count(&self) -> usize {
        self.session.group_count() + self.lost.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.session.is_in_group(group) || self.lost.contains(group)
    }
}

/// Returns true if a waiting message is from a group that is `lost`, or is a job that `permissions` don't allow.
fn is_forbidden(
    message: &SharedMessage,
    lost: &BTreeSet<GroupName>,
    permissions: &Permissions,
) -> bool {
    let message = message.message();
    if let Some(delivery) = message.delivery() {
        let name = SubscriptionName::new(&delivery.subscription);
        return !name.is_ok_and(|name| permissions.allows_subscription(&name));
    }
    matches!(&message.sender, Sender::Group { group, .. } if lost.contains(group))
}

/// Returns true if `body` is a join that a renewal has overtaken, and that the new token does not allow. If it took
/// effect, later renewals would mistake the membership for one that the application has added, and keep it.
#[inline]
pub fn forbids_join(session: &Session, body: &Body) -> bool {
    let Body::Session(SessionRecord::Joined { groups, .. }) = body else {
        return false;
    };
    let is_allowed = |group| {
        session
            .permissions
            .allows(Permission::JoinLeaveGroup, group)
    };
    session.features.token.is_renewed() && !groups.iter().all(is_allowed)
}

/// Returns true if a renewal has taken the role for `subscription` from the session. Its worker may get jobs until the
/// old socket's gateway has removed it.
#[inline]
pub fn forbids_jobs(session: &Session, subscription: &SubscriptionName) -> bool {
    session.features.token.is_renewed() && !session.permissions.allows_subscription(subscription)
}

/// Tells a socket that has named its token which groups its session is in, and ends the streams that the session may no
/// longer write. This is repeated for an unchanged token, because the client may have missed it the first time.
pub fn announce(ctx: &mut LiveContext, key: SessionKey) {
    let session = &ctx.sessions[key];
    let groups = session.groups.iter().cloned().collect();
    let writer = session
        .outbox
        .lock()
        .reply_first(Downstream::Renewed { groups });
    ctx.wakers.extend(writer);
    streams::fail_forbidden(ctx, key);
}
