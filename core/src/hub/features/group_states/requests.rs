//! Checks the requests of group state before they are appended (R4).

use crate::hub::state::batch::{Batch, Refusal};
use crate::log::{Body, GroupStateChange, SessionRecord};
use crate::session::{StatePermission, group_state_bytes};
use crate::wire::limits::GROUP_STATE_BYTES_MAX;
use crate::wire::{AckError, ErrorName, GroupName, GroupStateAction};

/// The number of a group's members that may have a state. Simultaneous requests can exceed it together.
pub const GROUP_STATES_MAX: usize = 1_000;
/// The number of groups whose states one session may subscribe to. One batch of its requests can exceed it.
pub const STATE_SUBSCRIPTIONS_MAX: usize = 1_000;

/// Returns the record for a request.
pub fn validate(
    batch: &mut Batch,
    group: &GroupName,
    action: &GroupStateAction,
) -> Result<Body, Refusal> {
    let change = match action {
        GroupStateAction::SetInvalid => {
            return Err(Refusal::bad_request(format!(
                "A state must be an object of strings, and may take {GROUP_STATE_BYTES_MAX} bytes at most."
            )));
        }
        GroupStateAction::Set(state) => {
            check_set(batch, group, state.is_some())?;
            GroupStateChange::Set(state.clone())
        }
        GroupStateAction::Subscribe => {
            check_subscribe(batch, group)?;
            GroupStateChange::Subscribe(batch.session.features.token.current().id)
        }
        GroupStateAction::Unsubscribe => GroupStateChange::Unsubscribe,
    };
    if !batch.role.allows_third_version(batch.state) {
        return Err(for_now("Group state needs all gateways to be upgraded."));
    }
    if let GroupStateChange::Set(Some(_)) | GroupStateChange::Subscribe(_) = change {
        reserve_memory(batch, group_state_bytes(group, change.state_bytes()))?;
    }
    Ok(Body::Session(SessionRecord::GroupState {
        connection_id: batch.session.identity.connection_id.clone(),
        group: group.clone(),
        change,
    }))
}

fn check_set(batch: &Batch, group: &GroupName, has_state: bool) -> Result<(), Refusal> {
    require_role(batch, StatePermission::Set, group)?;
    if !batch.groups.contains(batch.session, group) {
        return Err(Refusal::bad_request(format!(
            "The client must be in group '{group}' to set a state there."
        )));
    }
    let members = batch.state_index.members.of(group);
    let is_new = has_state && !members.contains_key(&batch.session.identity.connection_id);
    if is_new && members.len() >= GROUP_STATES_MAX {
        return Err(Refusal::bad_request(format!(
            "{GROUP_STATES_MAX} members of group '{group}' have a state, the most that the gateway allows."
        )));
    }
    Ok(())
}

fn check_subscribe(batch: &Batch, group: &GroupName) -> Result<(), Refusal> {
    require_role(batch, StatePermission::Get, group)?;
    let Some(states) = &batch.session.features.group_states else {
        return Ok(());
    };
    let subscribed = states.subscribed();
    if subscribed.len() >= STATE_SUBSCRIPTIONS_MAX && !subscribed.contains(group) {
        return Err(Refusal::bad_request(format!(
            "The client subscribes to the states of {STATE_SUBSCRIPTIONS_MAX} groups, the most that the gateway allows."
        )));
    }
    Ok(())
}

fn require_role(
    batch: &Batch,
    permission: StatePermission,
    group: &GroupName,
) -> Result<(), Refusal> {
    if batch.session.permissions.allows_state(permission, group) {
        return Ok(());
    }
    let role = permission.role();
    let message = format!(
        "The client does not have permission for the states of group '{group}'. It needs the role '{role}.{group}'."
    );
    Err(Refusal::Invalid(AckError::new(
        ErrorName::Forbidden,
        message,
    )))
}

/// Notifications are never dropped, so their pool must admit the request too.
fn reserve_memory(batch: &mut Batch, bytes: usize) -> Result<(), Refusal> {
    let account = batch.budget.account(batch.session.principal());
    let is_reserved = batch.budget.hub_state().admits(account, 1)
        && batch
            .groups
            .reserve(batch.session, bytes, batch.budget)
            .is_ok();
    if !is_reserved {
        return Err(for_now("The gateway is short of memory for group state."));
    }
    Ok(())
}

/// Returns a refusal after which the client may retry.
fn for_now(message: &str) -> Refusal {
    Refusal::CannotJoin(AckError::new(ErrorName::InternalServerError, message))
}
