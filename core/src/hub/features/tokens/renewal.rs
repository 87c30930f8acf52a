//! Replaces a session's token.
//!
//! A renewal is part of its socket's `Attached` record, also on a single gateway. So the socket gets nothing before
//! the new roles apply, and a token that the fold refuses takes over nothing.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::Revocations;
use crate::hub::base::ids::SessionKey;
use crate::hub::input::NewToken;
use crate::hub::output::OpenError;
use crate::hub::state::context::{ApplyContext, LiveContext, RecordOptions};
use crate::hub::state::debts::{Caused, STEP_COST};
use crate::hub::state::session::Session;
use crate::log::{Body, Permission, Renewal, SessionRecord, TokenStamp};
use crate::session::{Permissions, SharedMessage, group_name_bytes, is_within_group_limits};
use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{Downstream, GroupName, Sender, SubscriptionName};

/// The cost of checking one group, apart from matching it against patterns: see `debts`.
const GROUP_CHECK_COST: usize = 64;

/// Returns true if a resume that names the token `token_id` is a renewal. An unchanged token renews only a session that a
/// revocation has suspended without revoking that token.
pub fn is_renewal(revocations: &Revocations, session: &Session, token_id: u64) -> bool {
    let token = &session.features.token;
    if token_id != token.current().id {
        return true;
    }
    let user_id = session.identity.user_id.as_ref();
    token.is_suspended_by_revocation() && revocations.check_token(user_id, token.current()).is_ok()
}

/// Checks a session's new token, and charges its principal for that. Returns the renewal, and the other fields of its
/// record. Fails with `Delayed` while the principal is in debt.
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
    let principal = session.principal();
    if let Some(delay_ms) = ctx.debts.rates.renewal_delay_ms(ctx.now, principal) {
        return Err(OpenError::Delayed { delay_ms });
    }

    let permissions = session.permissions.with_roles(&new.roles);
    let check_cost = Cell::new(GROUP_CHECK_COST * new.groups.len());
    let renewal = build(ctx, session, new, &permissions, &check_cost);
    let rates = &mut ctx.debts.rates;
    rates.charge_opening(ctx.now, principal, check_cost.get());
    let renewal = renewal?;
    rates.charge_caused(ctx.now, principal, Caused::cost(renewal.encoded_bytes()));

    let mut options = RecordOptions {
        producer: new.producer,
        token: TokenStamp::new(user_id, &new.token),
        ..RecordOptions::default()
    };
    if may_lose_rights(session, &renewal.groups, &permissions) {
        let len = session.groups.len() + session.outbox.lock().message_count();
        options.share = Some(rates.add_walk(ctx.now, principal, len));
    }
    Ok((renewal, options))
}

/// Checks the groups of a token that results in `permissions`, and builds its renewal. Adds to `check_cost` also if it
/// fails.
fn build(
    ctx: &LiveContext,
    session: &Session,
    new: &NewToken,
    permissions: &Permissions,
    check_cost: &Cell<usize>,
) -> Result<Box<Renewal>, OpenError> {
    let groups = Vec::from_iter(BTreeSet::from_iter(new.groups.iter().cloned()));
    if !ctx.state.rules.are_presence_suffixes_valid(&groups) {
        return Err(OpenError::NoPresenceRule);
    }
    let groups_max = ctx.config.groups_per_session_max;
    if !are_groups_within_limits(session, &groups, permissions, groups_max, check_cost) {
        return Err(OpenError::TooManyGroups);
    }
    let refusal = session
        .features
        .token
        .refusal(ctx.now, ctx.shared.clock_offset);
    Ok(Box::new(Renewal {
        token: new.token,
        roles: new.roles.as_slice().into(),
        groups,
        state: new.state.clone(),
        state_renewals: new.state_renewals,
        is_required: refusal.is_some(),
    }))
}

/// Returns true if a token may name `groups`. Like the application, it may fill a session to twice the limits of a
/// client's own joins.
fn are_groups_within_limits(
    session: &Session,
    groups: &[GroupName],
    permissions: &Permissions,
    groups_max: usize,
    check_cost: &Cell<usize>,
) -> bool {
    if groups.iter().all(|group| session.groups.contains(group)) {
        return is_within_group_limits(groups.iter(), groups_max);
    }
    let mut all = BTreeSet::from_iter(groups);
    for group in session.groups.iter() {
        check_cost.set(check_cost.get() + withdrawal_cost(session, group, permissions));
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

/// Returns the worst-case cost of `is_withdrawn`.
fn withdrawal_cost(session: &Session, group: &GroupName, permissions: &Permissions) -> usize {
    GROUP_CHECK_COST + session.permissions.join_cost(group) + permissions.join_cost(group)
}

/// Returns true if the session may lose a group or a job by a token that names the sorted groups `named` and results in
/// `permissions`. It compares only the two tokens, and so walks over neither the session's groups nor its outbox.
fn may_lose_rights(session: &Session, named: &[GroupName], permissions: &Permissions) -> bool {
    let token = &session.features.token;
    let is_named = |group| named.binary_search(group).is_ok();
    let is_still_granted =
        |group: &GroupName| session.groups.contains(group) && permissions.has_join_grant(group);
    !permissions.keeps_receiving_roles_of(&session.permissions)
        || !token.named_groups().all(is_named)
        || !token.groups_by_grant().iter().all(is_still_granted)
}

/// Returns true if a token with these `roles` and `groups` can't renew the session, because the session is flagged and the
/// token may take a right away. The session must end instead: see `flag`.
pub fn must_end(session: &Session, roles: &[String], groups: &[GroupName]) -> bool {
    if !session.features.token.is_flagged() {
        return false;
    }
    let mut named = groups.to_vec();
    named.sort_unstable();
    may_lose_rights(session, &named, &session.permissions.with_roles(roles))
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
    let mut losses = Losses::new(&renewal.groups, &permissions);
    let may_lose = may_lose_rights(&session, &renewal.groups, &permissions);
    if may_lose {
        for group in session.groups.iter() {
            losses.check(&session, group);
        }
    } else {
        for group in session.features.token.groups_by_grant() {
            losses.check(&session, group);
        }
    }
    // These are stored, so they must not include what `skip_messages` finds: the outbox differs among gateways.
    let by_grant = Vec::from_iter(losses.by_grant.iter().cloned());
    let mut removed = BTreeSet::new();
    if may_lose {
        removed = removed_groups(&session, &losses);
        losses.skip_messages(&session);
        for group in &losses.lost {
            session.leave(group);
        }
    }
    let steps = losses.steps;

    let mut joined = renewal.groups.clone();
    joined.retain(|group| !session.features.token.names(group));
    replace_state(&mut session, renewal);
    session.features.token.renew(renewal, by_grant, removed);
    session.permissions = permissions;
    session.producer = producer.map(Box::new);
    ctx.sessions.add_steps(steps);
    joined
}

/// Returns the groups that a renewal takes from the session. That includes a group which the session is no longer in, if
/// only the old token names it. A later token would join it anew, and its client must learn that it has missed messages.
fn removed_groups(session: &Session, losses: &Losses) -> BTreeSet<GroupName> {
    let mut removed = losses.lost.clone();
    for group in session.features.token.named_groups() {
        if !session.groups.contains(group) && losses.named.binary_search(group).is_err() {
            removed.insert(group.clone());
        }
    }
    removed
}

/// Gives the session the connection state that its renewal sets. After a revocation, the old state goes even if the renewal
/// sets none, because it may hold rights.
fn replace_state(session: &mut Session, renewal: &Renewal) {
    let state = renewal.state.as_ref();
    let is_changed = state.is_some() && state != session.events.state();
    if is_changed || session.features.token.is_suspended_by_revocation() {
        session.features.token.count_state_renewal();
        session.events.set_state(state.cloned());
    }
}

/// Returns true if `body` is a renewal whose `connect` handler has seen a connection state that has been revoked or replaced
/// since. The handler may have copied rights from that state into its response.
#[inline]
pub fn rests_on_stale_state(session: &Session, body: &Body) -> bool {
    let Some(seen) = body.renewal().and_then(|renewal| renewal.state_renewals) else {
        return false;
    };
    let token = &session.features.token;
    token.is_suspended_by_revocation() || token.state_renewals() != seen
}

/// Sorts the groups that a session is in, or has messages from, by what its renewal does to them.
struct Losses<'a> {
    /// The groups that the new token names, sorted.
    named: &'a [GroupName],
    /// The permissions after the renewal.
    permissions: &'a Permissions,
    checked: BTreeSet<GroupName>,
    lost: BTreeSet<GroupName>,
    /// The groups that only a grant keeps.
    by_grant: BTreeSet<GroupName>,
    /// The cost of checking groups, in steps of the fold.
    steps: usize,
}

impl<'a> Losses<'a> {
    fn new(named: &'a [GroupName], permissions: &'a Permissions) -> Self {
        Self {
            named,
            permissions,
            checked: BTreeSet::new(),
            lost: BTreeSet::new(),
            by_grant: BTreeSet::new(),
            steps: 0,
        }
    }

    /// Decides what happens to `group`, unless that is known.
    fn check(&mut self, session: &Session, group: &GroupName) {
        if self.checked.contains(group) {
            return;
        }
        self.checked.insert(group.clone());
        self.steps += withdrawal_cost(session, group, self.permissions) / STEP_COST;
        if !is_withdrawn(session, group, self.named, self.permissions) {
            return;
        }
        if self.permissions.has_join_grant(group) {
            self.by_grant.insert(group.clone());
        } else {
            self.lost.insert(group.clone());
        }
    }

    /// Skips the waiting messages that the session may no longer get, also from groups that it has left before.
    fn skip_messages(&mut self, session: &Session) {
        session.outbox.lock().skip(|message| {
            if let Sender::Group { group, .. } = &message.message().sender {
                self.check(session, group);
            }
            is_forbidden(message, &self.lost, self.permissions)
        });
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
    // Group states need no membership.
    !message.is_group_states()
        && matches!(&message.sender, Sender::Group { group, .. } if lost.contains(group))
}

/// Returns true if `body` is a join that a renewal has overtaken, and that the new token does not allow. If it took
/// effect, later renewals would mistake the membership for one that the application has added, and keep it.
///
/// A member needs no role to continue a group that its token names. Such a join must not undo a removal that has
/// overtaken it.
#[inline]
pub fn forbids_join(session: &Session, body: &Body) -> bool {
    let Body::Session(SessionRecord::Joined { groups, rewind, .. }) = body else {
        return false;
    };
    let is_allowed = |group| {
        session
            .permissions
            .allows(Permission::JoinLeaveGroup, group)
    };
    if let [group] = groups.as_slice()
        && rewind.as_ref().is_some_and(|plan| plan.seen.is_some())
        && session.features.token.names(group)
    {
        return !session.groups.contains(group) && !is_allowed(group);
    }
    session.features.token.is_renewed() && !groups.iter().all(is_allowed)
}

/// Returns true if a renewal has taken the role for `subscription` from the session. Its worker may get jobs until the
/// old socket's gateway has removed it.
#[inline]
pub fn forbids_jobs(session: &Session, subscription: &SubscriptionName) -> bool {
    session.features.token.is_renewed() && !session.permissions.allows_subscription(subscription)
}

/// Tells a resumed socket which groups its session is in. This is sent even if no token has changed them, because the
/// client may have missed an earlier answer.
///
/// With `seen_removals`, the answer also names the groups that renewals have taken away since then, and that the session
/// has got back.
pub fn announce(ctx: &mut LiveContext, key: SessionKey, seen_removals: Option<u32>) {
    let session = &ctx.sessions[key];
    let groups: Vec<GroupName> = session.groups.iter().cloned().collect();
    let mut removals = 0;
    let mut interrupted = Vec::new();
    if let Some(seen) = seen_removals {
        removals = session.features.token.removal_count();
        interrupted = interrupted_groups(session, seen);
    }
    let renewed = Downstream::Renewed {
        groups,
        named: session.features.named_groups_to_announce(),
        removals,
        interrupted,
    };
    let writer = session.outbox.lock().reply_first(renewed);
    ctx.wakers.extend(writer);
}

/// Returns the session's groups that a renewal has taken away since the count of removals was `seen`. If the session no
/// longer remembers all of those removals, any group may be among them, so this returns all.
fn interrupted_groups(session: &Session, seen: u32) -> Vec<GroupName> {
    let Some(removed) = session.features.token.removed_since(seen) else {
        return session.groups.iter().cloned().collect();
    };
    let mut interrupted = Vec::new();
    for group in BTreeSet::from_iter(removed) {
        if session.groups.contains(group) {
            interrupted.push(group.clone());
        }
    }
    interrupted
}
