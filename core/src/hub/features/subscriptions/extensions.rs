//! Recognizes the extensions of leases, which rate limits let pass.
//!
//! A worker must extend each lease to keep it, however low its rate limit is. So such a request costs no rate, and
//! overtakes the requests that wait, among which may be the job's own completion.

use crate::hub::features::HubState;
use crate::log::DeliveryId;
use crate::wire::{Outcome, SubscriptionName, Upstream};

/// If `request` extends a current lease, returns the lease's id, and its duration in milliseconds.
pub fn extension_of(state: &HubState, request: &Upstream) -> Option<(DeliveryId, u64)> {
    let Upstream::Settle { settle, .. } = request else {
        return None;
    };
    if settle.outcome != Outcome::Renew {
        return None;
    }
    let name = SubscriptionName::new(&settle.subscription).ok()?;
    let id = DeliveryId::parse(&settle.delivery)?;
    let lease = state.subscriptions.get(&name)?.leases.get(&id)?;
    let duration_ms = u64::from(lease.wait_seconds) * 1_000;
    Some((id, duration_ms))
}
