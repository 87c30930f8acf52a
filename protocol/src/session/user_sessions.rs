//! Counts each user's sessions across all shards of a hub.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::UserRates;
use crate::wire::UserId;

/// Limits on the number of sessions, including those without a socket. They apply only to new sessions, never
/// to a resume or to a session restored from the log.
#[derive(Debug, Clone)]
pub struct SessionLimits {
    /// The maximum number of sessions in the process.
    pub sessions_max: usize,
    /// The limit per user, if any. Shared by all shards of the hub.
    pub per_user: Option<Arc<UserSessions>>,
    /// The users' rate limit buckets. Shared by all shards of the hub.
    pub user_rates: Arc<UserRates>,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            sessions_max: usize::MAX,
            per_user: None,
            user_rates: Arc::default(),
        }
    }
}

/// The number of sessions of each user in a hub, and the limit on that number.
#[derive(Debug)]
pub struct UserSessions {
    max: usize,
    counts: Mutex<BTreeMap<UserId, usize>>,
}

impl UserSessions {
    /// Creates a counter that allows `max` sessions per user.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            counts: Mutex::default(),
        })
    }

    /// Returns true if the user is at the limit.
    pub fn is_full(&self, user_id: &UserId) -> bool {
        self.counts
            .lock()
            .get(user_id)
            .is_some_and(|count| *count >= self.max)
    }

    /// Counts a new session of the user. Returns `None`, and counts nothing, if the user is at the limit.
    pub fn try_acquire(self: &Arc<Self>, user_id: &UserId) -> Option<UserPermit> {
        let mut counts = self.counts.lock();
        if counts.get(user_id).is_some_and(|count| *count >= self.max) {
            return None;
        }
        *counts.entry(user_id.clone()).or_default() += 1;
        Some(UserPermit {
            users: Arc::clone(self),
            user_id: user_id.clone(),
        })
    }

    /// Counts an existing session of the user, even if that exceeds the limit.
    pub fn force_acquire(self: &Arc<Self>, user_id: &UserId) -> UserPermit {
        *self.counts.lock().entry(user_id.clone()).or_default() += 1;
        UserPermit {
            users: Arc::clone(self),
            user_id: user_id.clone(),
        }
    }
}

/// Counts as one session of a user until it is dropped.
#[derive(Debug)]
pub struct UserPermit {
    users: Arc<UserSessions>,
    user_id: UserId,
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut counts = self.users.counts.lock();
        if let Some(count) = counts.get_mut(&self.user_id) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.user_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_gets_permits_up_to_the_limit_and_dropping_one_frees_it() {
        let users = UserSessions::new(2);
        let [ada, bob] = ["ada", "bob"].map(UserId::new);
        let first = users.try_acquire(&ada);
        let second = users.force_acquire(&ada);
        assert!(first.is_some() && users.try_acquire(&ada).is_none());
        let other = users.try_acquire(&bob);
        assert!(other.is_some(), "another user has places of its own");
        let over_limit = users.force_acquire(&ada);
        drop(second);
        assert!(
            users.try_acquire(&ada).is_none(),
            "what exists counts, also beyond the bound"
        );
        drop(over_limit);
        assert!(users.try_acquire(&ada).is_some());
        drop((first, other));
        assert!(
            users.counts.lock().is_empty(),
            "nothing is kept of users without sessions"
        );
    }
}
