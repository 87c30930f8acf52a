//! The limit on the number of a user's sessions.

use std::collections::BTreeMap;

use super::table::SessionTable;
use crate::hub::base::config::HubConfig;
use crate::log::SessionIdentity;
use crate::wire::UserId;

/// Returns true if the session has a user, and the hub limits the sessions per user.
pub fn applies_to(config: &HubConfig, identity: &SessionIdentity) -> bool {
    config.sessions_per_user_max.is_some() && identity.user_id.is_some()
}

/// Enforces the limit on a user's sessions, including those whose `Opened` record is in flight.
#[derive(Debug, Default)]
pub struct UserLimit {
    /// The number of each user's unresolved `Opened` records.
    opening: BTreeMap<UserId, usize>,
}

impl UserLimit {
    /// Returns true if the user already has `sessions_max` sessions.
    pub fn is_reached(
        &self,
        sessions: &SessionTable,
        user_id: &UserId,
        sessions_max: usize,
    ) -> bool {
        let opening = self.opening.get(user_id).copied().unwrap_or(0);
        // Visit the sessions only if the user may be at the limit (R15).
        if opening + sessions.count_of_user(user_id) < sessions_max {
            return false;
        }
        let counted = sessions
            .keys_of_user(user_id.as_str())
            .filter(|key| sessions[*key].local.counts_against_user_limit)
            .count();
        opening + counted >= sessions_max
    }

    /// Counts a session whose `Opened` record has been proposed.
    pub fn on_open_proposed(&mut self, user_id: &UserId) {
        *self.opening.entry(user_id.clone()).or_default() += 1;
    }

    /// Reverses `on_open_proposed`, once the record has been read back or has definitely failed.
    pub fn on_open_resolved(&mut self, user_id: &UserId) {
        let Some(count) = self.opening.get_mut(user_id) else {
            return;
        };
        *count -= 1;
        if *count == 0 {
            self.opening.remove(user_id);
        }
    }
}
