//! Keeps an older copy of the store from publishing a lost session's requests a second time.
//!
//! ```text
//! session lost --> one write names the new session --> the gateway forgets the tombstone --> requests are sent
//! ```
//! Until that write, the store names the lost session, the new one's *predecessor*. A process that starts from such a copy
//! therefore asks for the tombstone. If it gets one, no request has been sent again. If not, their outcomes are unknown.

use std::sync::Arc;
use std::task::Context;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oncewire_common::client::{Frame, Recovery, SocketId};
use oncewire_common::wire::ConnectionId;

use crate::socket::Dialer;

pub(super) struct Predecessors {
    dialer: Arc<Dialer>,
    /// The ended sessions whose tombstones the gateway may still have, oldest first.
    sessions: Vec<Recovery>,
    /// The session that an earlier process has reported as lost, if any.
    reported: Option<ConnectionId>,
    /// Completes once the gateway has forgotten the tombstones of `sessions`.
    forgetting: Option<BoxFuture<'static, ()>>,
    /// The frames that wait for that, all for one socket.
    held: Vec<(SocketId, Frame)>,
}

impl Predecessors {
    pub fn new(dialer: Arc<Dialer>, stored: Vec<Recovery>) -> Self {
        Self {
            dialer,
            reported: stored.last().map(|lost| lost.connection_id.clone()),
            sessions: stored,
            forgetting: None,
            held: Vec::new(),
        }
    }

    /// Returns the predecessors to store. It leaves out `current`: even if that has ended, the next process must still
    /// report its loss.
    pub fn stored(&self, current: Option<&Recovery>) -> Vec<Recovery> {
        let mut sessions = self.sessions.clone();
        sessions.retain(|session| Some(session) != current);
        sessions
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    pub fn was_reported(&self, lost: &ConnectionId) -> bool {
        self.reported.as_ref() == Some(lost)
    }

    /// Notes that the gateway has ended a session.
    pub fn insert(&mut self, ended: Recovery) {
        self.forgetting = None;
        self.held.clear();
        if !self.sessions.contains(&ended) {
            self.sessions.push(ended);
        }
    }

    /// Stops caring about the tombstones, because they are forgotten, or the new session has taken over no requests.
    pub fn clear(&mut self) {
        self.forgetting = None;
        self.sessions.clear();
    }

    /// Holds a frame back until the tombstones are forgotten. The store must name the session of `socket`.
    pub fn hold(&mut self, socket: SocketId, frame: Frame) {
        if self
            .held
            .first()
            .is_some_and(|(earlier, _)| *earlier != socket)
        {
            self.held.clear();
        }
        self.held.push((socket, frame));
        if self.forgetting.is_none() {
            let forgetting = Arc::clone(&self.dialer).forget_tombstones(self.sessions.clone());
            self.forgetting = Some(forgetting.boxed());
        }
    }

    /// Returns the held frames once they may be sent.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Option<Vec<(SocketId, Frame)>> {
        if self.forgetting.as_mut()?.poll_unpin(context).is_pending() {
            return None;
        }
        self.clear();
        Some(std::mem::take(&mut self.held))
    }
}
