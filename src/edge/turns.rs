//! Lets the delayed new sessions of a principal take turns, in the order of their arrival.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use oncewire_protocol::session::Account;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A turn, which lasts until it is dropped.
pub type Turn = OwnedMutexGuard<()>;

/// A queue for each principal and hub. The socket limit bounds them, because each waiting client has a socket slot.
#[derive(Default)]
pub struct Turns(Mutex<Queues>);

#[derive(Default)]
struct Queues {
    by_account: BTreeMap<Account, Weak<tokio::sync::Mutex<()>>>,
    /// The length of `by_account` at which its unused queues are removed.
    sweep_len: usize,
}

impl Turns {
    /// Waits until the earlier callers with this account have had their turn, or have been cancelled.
    pub async fn take(&self, account: Account) -> Turn {
        self.queue_of(account).lock_owned().await
    }

    fn queue_of(&self, account: Account) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.by_account.get(&account).and_then(Weak::upgrade) {
            return queue;
        }
        if queues.by_account.len() >= queues.sweep_len {
            queues
                .by_account
                .retain(|_, queue| queue.strong_count() > 0);
            queues.sweep_len = 2 * queues.by_account.len() + 1;
        }
        let queue = Arc::default();
        queues.by_account.insert(account, Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use oncewire_protocol::wire::{ConnectionId, HubName, UserId};

    use super::*;

    fn account(user: &str) -> Account {
        let hub = HubName::new("chat").unwrap();
        Account::of(&hub, Some(&UserId::new(user)), &ConnectionId::new("c"))
    }

    #[test]
    fn a_turn_delays_only_its_own_account_and_unused_queues_are_forgotten() {
        let turns = Turns::default();
        let first = turns.take(account("ann")).now_or_never().unwrap();
        for number in 0..100 {
            let other = account(&number.to_string());
            assert!(turns.take(other).now_or_never().is_some());
        }
        assert!(turns.0.lock().by_account.len() <= 3);

        // This caller gives up.
        assert!(turns.take(account("ann")).now_or_never().is_none());
        let mut next = pin!(turns.take(account("ann")));
        assert!(next.as_mut().now_or_never().is_none());
        drop(first);
        assert!(next.now_or_never().is_some());
    }
}
