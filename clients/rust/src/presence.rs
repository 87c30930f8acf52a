//! The members of a watched group.

use std::sync::Arc;

use oncewire_protocol::wire::{GroupName, Upstream};
use tokio::sync::watch;

use crate::command::{AckIdSource, Command};
use crate::error::Error;
use crate::handle::{DropNotifier, Handle, UNASSIGNED};
use crate::roster::{Member, Roster};

/// The current members of a group, from [`Client::watch`](crate::Client::watch). Dropping it stops watching.
#[derive(Debug)]
pub struct Presence {
    roster: watch::Receiver<Roster>,
    drop_notifier: DropNotifier,
}

impl Presence {
    /// Starts to watch. `group` is the companion group, that is, the watched group's name with the suffix.
    pub(crate) async fn start(handle: &Arc<Handle>, group: GroupName) -> Result<Self, Error> {
        let (sender, roster) = watch::channel(Roster::default());
        let presence = Self { roster, drop_notifier: DropNotifier(Arc::clone(handle)) };
        handle.call(|reply| Command::Watch(group.clone(), sender, reply)).await?;
        // Leave before joining. The gateway sends the full list of members only when a session joins the
        // companion group, and an earlier process may have left this session in that group.
        let leave = Upstream::LeaveGroup { group: group.clone(), ack_id: UNASSIGNED };
        for request in [leave, Upstream::JoinGroup { group, ack_id: UNASSIGNED, rewind: None }] {
            handle.enqueue(request, AckIdSource::Counter, None).await?.await?;
        }
        Ok(presence)
    }

    /// Returns the members, sorted by connection id. Returns `None` until the gateway has sent the list,
    /// which it does not do while the group is too large, or if no presence rule matches the group.
    pub fn members(&self) -> Option<Vec<Member>> {
        self.roster.borrow().members()
    }

    /// Waits until the members have changed since the last call. Cancel safe.
    ///
    /// # Errors
    /// Fails if the client has stopped.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.roster.changed().await.map_err(|_| self.drop_notifier.0.stop_error())
    }
}
