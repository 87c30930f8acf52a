//! The handle to a running hub, which sends requests to the hub's task and waits for its replies.

mod attached_socket;
pub(super) mod commands;
mod list;

pub use attached_socket::AttachedSocket;
pub use commands::CommandTarget;
pub use list::ScanThrottle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use oncewire_core::hub::{
    Action, Hub, Input, NewToken, OpenError, OpenId, OpenRequest, ResumeOptions, ResumeRequest,
    TombstoneLookup,
};
use oncewire_core::log::{
    BootId, ClockOffset, HandlerState, LogEpoch, Offset, Position, Rewind, SessionToken, Time,
};
use oncewire_core::session::{Account, Principal};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, HubName, ReconnectionToken, Subprotocol, UserId,
};
use tokio::sync::oneshot;

use super::scanner::Scanner;
use super::stats::LiveCounts;
use super::task::{AttachReply, HubMessage, Inbox, Query};
use super::{CommandError, HubClock, NewSession, WriteQueue};
use crate::store::Log;

/// The number of times that a new session tries to evict an older one of its user. One attempt may not be
/// enough, because another new session of the user can take the freed place.
const SESSION_EVICTION_ATTEMPTS_MAX: usize = 5;
/// The pause before the next attempt if no session could be evicted, because all of the user's sessions have
/// sockets. That may soon change: a web page that reloads can connect before the loss of its old socket is
/// known here.
const SESSION_EVICTION_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which an evicted hub is polled until its sessions have ended.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A handle to a running hub. Cheap to clone.
#[derive(Clone)]
pub struct HubHandle(pub(super) Arc<HandleState>);

/// The state that all handles to a hub share.
pub(super) struct HandleState {
    /// The account of the hub's application.
    pub account: Account,
    pub name: HubName,
    pub epoch: LogEpoch,
    pub clock: HubClock,
    /// True if the hub's log survives a restart of the process.
    pub is_persistent: bool,
    pub log: Arc<dyn Log>,
    pub scanner: Arc<Scanner>,
    /// The inbox of the hub's task.
    pub inbox: Inbox,
    pub write_queue: Arc<WriteQueue>,
    /// The next `OpenId` or `CommandId`, which matches a hub's reply to its request.
    pub next_id: AtomicU64,
    /// Held while a command that is costly to apply, such as one with a large filter, is in flight. Such
    /// commands therefore run one at a time (R15).
    pub costly_command_lock: Arc<tokio::sync::Mutex<()>>,
    /// The statistics that the hub's task publishes.
    pub counts: Arc<LiveCounts>,
    /// True while the hub runs without its rules, because they could not be appended at its start, for
    /// example because storage was full. Meanwhile it appends only records that free space or keep the hub
    /// running.
    pub awaits_rules: Arc<AtomicBool>,
}

impl HubHandle {
    /// Returns the hub's name. All clones share its text, so sockets keep this one instead of their request's.
    pub fn name(&self) -> &HubName {
        &self.0.name
    }

    /// Returns the epoch of the hub's log. Reconnection tokens are tied to it.
    pub fn epoch(&self) -> LogEpoch {
        self.0.epoch
    }

    /// Returns the hub's time, on which the timestamps of its messages are based.
    pub fn now(&self) -> Time {
        self.0.clock.now()
    }

    /// Returns the offset that converts between the hub's times and those that users see or give.
    pub fn clock_offset(&self) -> ClockOffset {
        self.0.clock.offset()
    }

    /// Starts a session with a socket attached. Returns once the session is in the log. If its user has
    /// `sessions_per_user_max` sessions, the oldest one without a socket is ended first.
    ///
    /// # Errors
    /// Fails if a limit on sessions or memory is reached, or the hub is unavailable.
    pub async fn open(&self, session: NewSession) -> Result<AttachedSocket, OpenError> {
        self.open_with_rewind(session, None, false).await
    }

    /// Like [`HubHandle::open`], with a rewind for the groups that the session starts in. `has_waited` is
    /// true if an earlier attempt failed with [`OpenError::Delayed`], and the caller has since waited for its delay.
    ///
    /// # Errors
    /// Also fails if the rewind is refused.
    pub async fn open_with_rewind(
        &self,
        session: NewSession,
        rewind: Option<Rewind>,
        has_waited: bool,
    ) -> Result<AttachedSocket, OpenError> {
        if let Some(user_id) = &session.identity.user_id {
            for _ in 0..SESSION_EVICTION_ATTEMPTS_MAX {
                match self.try_open(session.clone(), rewind, has_waited).await {
                    Err(OpenError::UserAtCapacity) => {}
                    outcome => return outcome,
                }
                if !self.evict_oldest(user_id).await? {
                    tokio::time::sleep(SESSION_EVICTION_PAUSE).await;
                }
            }
        }
        self.try_open(session, rewind, has_waited).await
    }

    /// Asks for the user's oldest session without a socket to be ended. Returns false if there is none.
    async fn evict_oldest(&self, user_id: &UserId) -> Result<bool, OpenError> {
        let user_id = user_id.clone();
        let oldest = self.query(move |hub| hub.oldest_evictable(&user_id)).await;
        let Some(connection_id) = oldest.map_err(|_| OpenError::Unavailable)? else {
            return Ok(false);
        };
        self.send(Input::Evict(connection_id)).await;
        Ok(true)
    }

    async fn try_open(
        &self,
        session: NewSession,
        rewind: Option<Rewind>,
        has_waited: bool,
    ) -> Result<AttachedSocket, OpenError> {
        let open_id = OpenId(self.next_id());
        let request = OpenRequest {
            open_id,
            session,
            rewind,
            has_waited,
        };
        self.attach(open_id, Input::from(request)).await
    }

    /// Attaches a socket to an existing session, disconnecting any previous socket (R6). The caller must have
    /// verified the reconnection token.
    ///
    /// * `token` is the reconnection token that the client presented. It is used only to repeat the
    ///   `connected` message, which happens if the session publishes a stream that is still open, or whose
    ///   end the client may have missed.
    /// * `has_waited` is true if an earlier attempt failed with [`OpenError::TooEarly`], and the caller has
    ///   since waited for the delay given in that error.
    /// * `options` is what the client's URL and headers say about the client.
    /// * `new_token` renews the session, unless it is the session's token already.
    ///
    /// # Errors
    /// [`OpenError::Refused`] if the session can never be resumed. After other errors the client may retry
    /// (R10).
    pub async fn resume_with(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        token: ReconnectionToken,
        has_waited: bool,
        options: ResumeOptions,
        new_token: Option<Box<NewToken>>,
    ) -> Result<AttachedSocket, OpenError> {
        let open_id = OpenId(self.next_id());
        let request = ResumeRequest {
            open_id,
            connection_id,
            subprotocol,
            token,
            has_waited,
            options,
            new_token,
        };
        self.attach(open_id, Input::Resume(request)).await
    }

    /// Returns true if a resume that names the token `token_id` does not renew the session: see [`Hub::keeps_token`]. Before
    /// it returns false, the hub applies every renewal and revocation that any gateway has acknowledged.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn keeps_token(
        &self,
        connection_id: &ConnectionId,
        token_id: u64,
    ) -> Result<bool, CommandError> {
        let look_up = || {
            let id = connection_id.clone();
            self.query(move |hub| hub.keeps_token(&id, token_id))
        };
        if look_up().await? {
            return Ok(true);
        }
        self.catch_up().await?;
        look_up().await
    }

    /// Returns a session's user and access token as this gateway knows them, or `None` if it knows no such session.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn token_of(
        &self,
        connection_id: ConnectionId,
    ) -> Result<Option<(Option<UserId>, SessionToken)>, CommandError> {
        self.query(move |hub| hub.token_of(&connection_id)).await
    }

    /// Returns the connection state for a session's renewal, including every change that any gateway has acknowledged:
    /// see [`Hub::connection_state`].
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn connection_state(
        &self,
        connection_id: ConnectionId,
    ) -> Result<Option<(HandlerState, u32)>, CommandError> {
        self.catch_up().await?;
        self.query(move |hub| hub.connection_state(&connection_id))
            .await
    }

    /// Returns the answer to a resume whose session does not exist or is ending: see [`Hub::tombstone`].
    pub async fn tombstone(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        options: ResumeOptions,
    ) -> TombstoneLookup {
        let now = self.now();
        let last_seen = options.last_seen();
        self.query(move |hub| hub.tombstone(&connection_id, subprotocol, last_seen, now))
            .await
            .unwrap_or(TombstoneLookup::Pending)
    }

    /// Makes sure that no gateway shows the tombstone of a lost session any more.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or the tombstone is not final yet.
    pub async fn forget_tombstone(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
    ) -> Result<(), CommandError> {
        self.catch_up().await?;
        let options = ResumeOptions::default();
        match self
            .tombstone(connection_id.clone(), subprotocol, options)
            .await
        {
            TombstoneLookup::Absent => Ok(()),
            TombstoneLookup::Pending => Err(CommandError::Unavailable),
            TombstoneLookup::Found(_) => {
                self.execute(Action::forget_tombstone(connection_id), None)
                    .await?;
                Ok(())
            }
        }
    }

    /// Checks a token for a session of this user against the revocations that this gateway has read.
    ///
    /// # Errors
    /// [`OpenError::Token`] if the token has been revoked, and [`OpenError::Unavailable`] if the hub is unavailable.
    pub async fn check_token(
        &self,
        user_id: Option<UserId>,
        token: SessionToken,
    ) -> Result<(), OpenError> {
        let answer = self.query(move |hub| hub.check_token(user_id.as_ref(), &token));
        let answer = answer.await.map_err(|_| OpenError::Unavailable)?;
        answer.map_err(OpenError::Token)
    }

    /// Returns true if this gateway is the session's holder, according to the records it has applied so far.
    pub async fn is_holder_of(&self, connection_id: ConnectionId) -> bool {
        self.query(move |hub| hub.is_holder_of(&connection_id))
            .await
            .unwrap_or(false)
    }

    /// Returns true if this is the only handle to the hub.
    pub(super) fn is_only_handle(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// Returns true if the hub has no sessions, nothing in flight, and no checkpoint or trim left to do. The
    /// check starts a trim that is due. The result may be stale unless this is the only handle.
    pub(super) async fn is_idle(&self) -> bool {
        self.request(HubMessage::IsIdle).await.unwrap_or(false)
    }

    /// Waits until the hub has no session and no record in flight. Returns false if its task ends first.
    /// Unlike [`HubHandle::is_idle`], it ignores a checkpoint that is due.
    pub(super) async fn wait_until_empty(&self) -> bool {
        while let Ok(is_idle) = self.query(Hub::is_idle).await {
            if is_idle {
                return true;
            }
            tokio::time::sleep(EMPTY_POLL_INTERVAL).await;
        }
        false
    }

    /// Returns the principals of all sessions. Returns `None` if the hub has stopped or has more than
    /// `LIST_PAGE_MAX` sessions.
    pub(super) async fn principals(&self) -> Option<Vec<Principal>> {
        let page = self.query(|hub| hub.list_sessions(None, None)).await.ok()?;
        if page.next_cursor.is_some() {
            return None;
        }
        Some(page.rows.iter().map(|row| row.principal).collect())
    }

    /// Waits until the hub has finished all pending requests. In a cluster it then appends the record that
    /// declares `boot` gone, and waits for the hub's task to end. `boot` must be this gateway's own boot.
    pub(super) async fn finish_and_leave(&self, boot: BootId) {
        // The request fails only if the task has already ended.
        let _ = self.request(HubMessage::Drain).await;
        if self.0.log.is_shared() {
            self.leave(boot).await;
        }
    }

    /// Stops the task of a hub that is idle and has no other handle. When this returns, the task no longer
    /// uses the log.
    pub(super) async fn stop(self) {
        // The task signals that it has stopped by dropping the reply's sender.
        let _ = self.request(HubMessage::Stop).await;
    }

    /// Returns [`Hub::can_continue`], or false if the hub has ended.
    pub async fn can_continue(&self, group: GroupName, position: Position, part: u32) -> bool {
        let now = self.0.clock.now();
        let answer = self.query(move |hub| hub.can_continue(&group, position, part, now));
        answer.await.unwrap_or(false)
    }

    /// Runs a read-only query on the hub's state.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Hub) -> T + Send + 'static,
    ) -> Result<T, CommandError> {
        self.query_after(None, query).await
    }

    /// Waits until the hub has applied a shared log up to its current end, which includes every request that
    /// any gateway has acknowledged. Does nothing outside a cluster, where a request is acknowledged only after
    /// this hub has applied it.
    pub(super) async fn catch_up(&self) -> Result<(), CommandError> {
        if !self.0.log.is_shared() {
            return Ok(());
        }
        let end = self.0.log.fetch_end().await;
        let Offset(end) = end.map_err(|_| CommandError::Unavailable)?;
        let last = Offset(end.saturating_sub(1));
        self.query_after(Some(last), |_| ()).await
    }

    pub(super) async fn query_after<T: Send + 'static>(
        &self,
        not_before: Option<Offset>,
        query: impl FnOnce(&Hub) -> T + Send + 'static,
    ) -> Result<T, CommandError> {
        let message = |reply: oneshot::Sender<T>| {
            let run = Box::new(move |hub: &Hub| drop(reply.send(query(hub))));
            HubMessage::Query(Query { not_before, run })
        };
        self.request(message).await
    }

    /// Passes an input to the hub. Does nothing if its task has ended.
    pub(super) async fn send(&self, input: Input) {
        let _ = self.0.inbox.send(HubMessage::Input(input)).await;
    }

    /// Sends a message to the hub's task and waits for its reply. Fails if the task has ended.
    pub(super) async fn request<T>(
        &self,
        message: impl FnOnce(oneshot::Sender<T>) -> HubMessage,
    ) -> Result<T, CommandError> {
        let (reply, reply_rx) = oneshot::channel();
        let sent = self.0.inbox.send(message(reply)).await;
        sent.map_err(|_| CommandError::Unavailable)?;
        reply_rx.await.map_err(|_| CommandError::Unavailable)
    }

    /// Sends an open or a resume to the hub's task, and waits until the socket is attached.
    async fn attach(&self, open_id: OpenId, input: Input) -> Result<AttachedSocket, OpenError> {
        let (reply, reply_rx) = oneshot::channel();
        let message = HubMessage::Open(open_id, input, reply);
        let sent = self.0.inbox.send(message).await;
        sent.map_err(|_| OpenError::Unavailable)?;
        let mut pending = PendingAttach {
            reply_rx,
            hub: &self.0,
        };
        let Ok(outcome) = (&mut pending.reply_rx).await else {
            return Err(OpenError::Unavailable);
        };
        Ok(AttachedSocket::new(outcome?, &self.0))
    }

    pub(super) fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

/// A guard for a pending attach. If the caller is cancelled after the hub has replied, it reports the
/// socket as lost, so that the session does not stay attached to a socket that doesn't exist.
struct PendingAttach<'a> {
    reply_rx: oneshot::Receiver<Result<AttachReply, OpenError>>,
    hub: &'a HandleState,
}

impl Drop for PendingAttach<'_> {
    fn drop(&mut self) {
        self.reply_rx.close();
        if let Ok(Ok(attached)) = self.reply_rx.try_recv() {
            drop(AttachedSocket::new(attached, self.hub));
        }
    }
}
