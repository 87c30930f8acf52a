//! The members of a watched group.

use std::sync::Arc;

use oncewire_protocol::wire::{ErrorName, GroupName, Metadata, Upstream};
use tokio::sync::watch;

use crate::command::Command;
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
    /// Starts to watch a group by joining its companion group, and waits for the join's ack. `group` is the
    /// name of the companion group: the watched group's name plus `!presence`.
    pub(crate) async fn start(handle: &Arc<Handle>, group: GroupName) -> Result<Self, Error> {
        let (sender, roster) = watch::channel(Roster::default());
        let presence = Self {
            roster,
            drop_notifier: DropNotifier(Arc::clone(handle)),
        };
        handle
            .call(|reply| Command::Watch(group.clone(), sender, reply))
            .await?;
        // Leave before joining. The gateway sends the full list of members only when a session joins the
        // companion group, and an earlier process may have left this session in that group.
        let leave = Upstream::LeaveGroup {
            group: group.clone(),
            ack_id: UNASSIGNED,
        };
        // Without the permission, the join fails too, and its error is the one that the caller expects.
        if let Err(error) = handle.request(leave, None).await
            && error.name() != Some(ErrorName::Forbidden)
        {
            return Err(error);
        }
        let join = Upstream::JoinGroup {
            group,
            ack_id: UNASSIGNED,
            rewind: None,
            metadata: Metadata::default(),
        };
        handle.request(join, None).await?;
        Ok(presence)
    }

    /// Returns the members, sorted by connection id. Returns `None` until the gateway has sent the list in
    /// the current session, and while the group is suspended for being too large.
    pub fn members(&self) -> Option<Vec<Member>> {
        self.roster.borrow().members()
    }

    /// Waits until the result of `members` may have changed since the last call of this method. Cancel safe.
    ///
    /// # Errors
    /// Fails if the client has stopped.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.roster
            .changed()
            .await
            .map_err(|_| self.drop_notifier.0.stop_error())
    }
}
