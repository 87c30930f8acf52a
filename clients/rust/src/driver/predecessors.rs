//! Keeps an older copy of the store from publishing a lost session's requests a second time.
//!
//! ```text
//! session lost --> one write names the new session --> the gateway forgets the tombstone --> requests are sent
//! ```
//! Until that write, the store names the lost session, the new one's *predecessor*. A process that starts from such a copy
//! therefore asks for the tombstone. If it gets one, no request has been sent again. If not, their outcomes are unknown.
//!
//! A session that the client has given up, as after `reconnect_timeout`, may still exist. It is ended before its tombstone is
//! forgotten. So if a process can resume it, that too shows that no request has been sent again.

use std::sync::Arc;
use std::task::Context;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oncewire_protocol::client::{Frame, Recovery, SocketId};
use oncewire_protocol::wire::ConnectionId;

use crate::socket::Dialer;

/// The number of predecessors at which the client stops. It can't drop one, because that would leave a copy of the store
/// unprotected. The list grows only while each new session is lost before it has sent anything.
const PREDECESSORS_MAX: usize = 32;

pub(super) struct Predecessors {
    dialer: Arc<Dialer>,
    /// The lost sessions whose tombstones the gateway may still have, oldest first.
    sessions: Vec<Recovery>,
    /// The session that becomes a predecessor when it is lost.
    current: Option<Recovery>,
    /// Completes once the gateway has forgotten the tombstones of `sessions`.
    forgetting: Option<BoxFuture<'static, ()>>,
    /// The frames that wait for that, all for one socket.
    held: Vec<(SocketId, Frame)>,
}

impl Predecessors {
    pub fn new(dialer: Arc<Dialer>, stored: Vec<Recovery>, current: Option<Recovery>) -> Self {
        Self {
            dialer,
            sessions: stored,
            current,
            forgetting: None,
            held: Vec::new(),
        }
    }

    pub fn stored(&self) -> Vec<Recovery> {
        self.sessions.clone()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.sessions.len() >= PREDECESSORS_MAX
    }

    pub fn contains(&self, id: &ConnectionId) -> bool {
        self.sessions.iter().any(|lost| lost.connection_id == *id)
    }

    pub fn set_current(&mut self, current: Option<Recovery>) {
        self.current = current;
    }

    pub fn on_session_lost(&mut self) {
        self.forgetting = None;
        self.held.clear();
        if let Some(lost) = self.current.take()
            && !self.contains(&lost.connection_id)
        {
            self.sessions.push(lost);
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
