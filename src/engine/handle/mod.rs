//! The handle to a running hub, which sends requests to the hub's shards and waits for their replies.

mod attached_socket;
pub(super) mod commands;
mod list;

pub use attached_socket::AttachedSocket;
pub use commands::CommandTarget;
pub use list::ScanThrottle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::hub::{
    Hub, Input, OpenError, OpenId, OpenRequest, ResumeOptions, ResumeRequest, ShardId,
};
use oncewire_protocol::log::{BootId, LogEpoch, Offset, Rewind};
use oncewire_protocol::wire::{ConnectionId, ReconnectionToken, Subprotocol, UserId};
use tokio::sync::oneshot;

use super::stats::LiveCounts;
use super::task::{AttachReply, HubMessage, Inbox, Query};
use super::{CommandError, HubClock, NewSession, Principal};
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
    pub epoch: LogEpoch,
    pub clock: HubClock,
    /// True if the hub's log survives a restart of the process.
    pub is_persistent: bool,
    pub log: Arc<dyn Log>,
    /// The hub's log, if other gateways also write to it.
    pub shared_log: Option<Arc<dyn Log>>,
    /// The inbox of each shard's task, by shard index.
    pub shards: Vec<Inbox>,
    /// The next `OpenId` or `CommandId`, which matches a shard's reply to its request.
    pub next_id: AtomicU64,
    /// Queries wait until their shard has applied the log up to this offset. It is at least the offset of
    /// each command that has been acknowledged to the application, so queries see the effects of those
    /// commands.
    pub query_min_offset: AtomicU64,
    /// Held while a command that is costly to apply, such as one with a large filter, is in flight. Such
    /// commands therefore run one at a time (R15).
    pub costly_command_lock: Arc<tokio::sync::Mutex<()>>,
    /// The statistics that the hub's shards publish.
    pub counts: Arc<LiveCounts>,
    /// True while the hub runs without its rules, because they could not be appended at its
    /// start, for example because storage was full. Meanwhile its shards append only records that free space
    /// or keep the hub running.
    pub awaits_rules: Arc<AtomicBool>,
}

impl HubHandle {
    /// Returns the epoch of the hub's log. Reconnection tokens are tied to it.
    pub fn epoch(&self) -> LogEpoch {
        self.0.epoch
    }

    /// Starts a session with a socket attached. Returns once the session is in the log. If its user has
    /// `sessions_per_user_max` sessions, the oldest one without a socket is ended first.
    ///
    /// # Errors
    /// Fails if a limit on sessions or memory is reached, or the hub is unavailable.
    pub async fn open(&self, session: NewSession) -> Result<AttachedSocket, OpenError> {
        self.open_with_rewind(session, None).await
    }

    /// Like [`HubHandle::open`], with a rewind for the groups that the session starts in. If `rewind` is
    /// `None`, each group uses the `rewind_on_join` of its history rule, if any.
    ///
    /// # Errors
    /// Also fails if the rewind is refused.
    pub async fn open_with_rewind(
        &self,
        session: NewSession,
        rewind: Option<Rewind>,
    ) -> Result<AttachedSocket, OpenError> {
        if let Some(user_id) = &session.identity.user_id {
            for _ in 0..SESSION_EVICTION_ATTEMPTS_MAX {
                match self.try_open(session.clone(), rewind).await {
                    Err(OpenError::UserAtCapacity) => {}
                    outcome => return outcome,
                }
                if !self.evict_oldest(user_id).await? {
                    tokio::time::sleep(SESSION_EVICTION_PAUSE).await;
                }
            }
        }
        self.try_open(session, rewind).await
    }

    /// Asks for the user's oldest session without a socket to be ended. Returns false if there is none.
    async fn evict_oldest(&self, user_id: &UserId) -> Result<bool, OpenError> {
        let user_id = user_id.clone();
        let candidates = self
            .query_all_shards(move |shard| shard.oldest_evictable(&user_id))
            .await;
        let oldest = candidates
            .map_err(|_| OpenError::Unavailable)?
            .into_iter()
            .flatten()
            .min();
        let Some((_, connection_id)) = oldest else {
            return Ok(false);
        };
        let shard = self.shard_of(&connection_id);
        let evict = HubMessage::Input(Input::Evict(connection_id));
        shard
            .send(evict)
            .await
            .map_err(|_| OpenError::Unavailable)?;
        // Wait until the eviction is handled, because the new session may belong to another shard, which
        // could otherwise still find the user at the limit.
        self.query_shard(shard, |_| true)
            .await
            .map_err(|_| OpenError::Unavailable)
    }

    async fn try_open(
        &self,
        session: NewSession,
        rewind: Option<Rewind>,
    ) -> Result<AttachedSocket, OpenError> {
        let shard = self.shard_of(&session.identity.connection_id);
        let open_id = OpenId(self.next_id());
        attach(
            shard,
            &self.0,
            open_id,
            Input::from(OpenRequest {
                open_id,
                session,
                rewind,
            }),
        )
        .await
    }

    /// Attaches a socket to an existing session, disconnecting any previous socket (R6). The caller must have
    /// verified the reconnection token.
    ///
    /// # Errors
    /// [`OpenError::Refused`] if the session can never be resumed. After other errors the client may retry
    /// (R10).
    pub async fn resume(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
    ) -> Result<AttachedSocket, OpenError> {
        let token = ReconnectionToken(String::new());
        self.resume_with(
            connection_id,
            subprotocol,
            token,
            false,
            ResumeOptions::default(),
        )
        .await
    }

    /// Like [`HubHandle::resume`], with more details of the client's request:
    ///
    /// * `token` is the reconnection token that the client presented. It is used only to repeat the
    ///   `connected` message, which happens if the session publishes a stream that is still open, or whose
    ///   end the client may have missed.
    /// * `has_waited` is true if an earlier attempt failed with [`OpenError::TooEarly`], and the caller has
    ///   since waited for the delay given in that error.
    /// * `options` is what the client's URL and headers say about the client.
    pub async fn resume_with(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        token: ReconnectionToken,
        has_waited: bool,
        options: ResumeOptions,
    ) -> Result<AttachedSocket, OpenError> {
        let shard = self.shard_of(&connection_id);
        let open_id = OpenId(self.next_id());
        let request = ResumeRequest {
            open_id,
            connection_id,
            subprotocol,
            token,
            has_waited,
            options,
        };
        attach(shard, &self.0, open_id, Input::Resume(request)).await
    }

    /// Returns true if this gateway is the session's holder, according to the records it has applied so far.
    pub async fn is_holder_of(&self, connection_id: ConnectionId) -> bool {
        let shard = self.shard_of(&connection_id);
        self.query_shard(shard, move |shard| shard.is_holder_of(&connection_id))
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
        self.request_all(HubMessage::IsIdle)
            .await
            .into_iter()
            .all(|is_idle| is_idle == Ok(true))
    }

    /// Waits until no shard has a session or a record in flight. Returns false if a shard ends first. Unlike
    /// [`HubHandle::is_idle`], it ignores a checkpoint that is due.
    pub(super) async fn wait_until_empty(&self) -> bool {
        while let Ok(shards) = self.query_all_shards(Hub::is_idle).await {
            if !shards.contains(&false) {
                return true;
            }
            tokio::time::sleep(EMPTY_POLL_INTERVAL).await;
        }
        false
    }

    /// Returns the principals of all sessions. Returns `None` if a shard has ended or has more than
    /// `LIST_PAGE_MAX` sessions. Also returns `None` if a session has no user, because its principal is then
    /// the client's address, which is not stored.
    pub(super) async fn principals(&self) -> Option<Vec<Principal>> {
        let shard_principals = |shard: &Hub| -> Option<Vec<_>> {
            let page = shard.list_sessions(None, None);
            let users = page
                .rows
                .iter()
                .map(|row| Some(Principal::new(Some(row.user_id.as_ref()?), None)));
            page.next_cursor.is_none().then(|| users.collect())?
        };
        let by_shard = self.query_all_shards(shard_principals).await.ok()?;
        Some(by_shard.into_iter().collect::<Option<Vec<_>>>()?.concat())
    }

    /// Waits until the shards have finished all pending requests. In a cluster it then appends the record
    /// that declares `boot` gone, and waits for the shards to end. `boot` must be this gateway's own boot.
    pub(super) async fn finish_and_leave(&self, boot: BootId) {
        self.request_all(HubMessage::Drain).await;
        if self.0.shared_log.is_some() {
            self.leave(boot).await;
        }
    }

    /// Stops the shards of a hub that is idle and has no other handle. When this returns, they no longer use
    /// the log.
    pub(super) async fn stop_shards(self) {
        // A shard signals that it has stopped by dropping the reply's sender, so the results don't matter.
        self.request_all(HubMessage::Stop).await;
    }

    /// Runs a read-only query on every shard, like [`HubHandle::query_shard`].
    pub(super) async fn query_all_shards<T: Send + 'static>(
        &self,
        query: impl Fn(&Hub) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, CommandError> {
        let queries = self
            .0
            .shards
            .iter()
            .map(|shard| self.query_shard(shard, query.clone()));
        join_all(queries).await.into_iter().collect()
    }

    /// Runs a read-only query on a shard, once the shard has applied the log up to `query_min_offset`.
    pub(super) async fn query_shard<T: Send + 'static>(
        &self,
        shard: &Inbox,
        query: impl FnOnce(&Hub) -> T + Send + 'static,
    ) -> Result<T, CommandError> {
        let not_before = Some(Offset(self.0.query_min_offset.load(Ordering::Acquire)));
        let message = |reply: oneshot::Sender<T>| {
            let run = Box::new(move |shard: &Hub| drop(reply.send(query(shard))));
            HubMessage::Query(Query { not_before, run })
        };
        request(shard, message).await
    }

    /// Sends a message to every shard, and waits for all replies.
    async fn request_all<T>(
        &self,
        message: fn(oneshot::Sender<T>) -> HubMessage,
    ) -> Vec<Result<T, CommandError>> {
        join_all(self.0.shards.iter().map(|shard| request(shard, message))).await
    }

    pub(super) fn shard_of(&self, connection_id: &ConnectionId) -> &Inbox {
        let count = self.0.shards.len() as u16;
        &self.0.shards[usize::from(ShardId::index_for(connection_id, count))]
    }

    pub(super) fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

/// Sends a message to a shard and waits for its reply. Fails if the shard has ended.
async fn request<T>(
    shard: &Inbox,
    message: impl FnOnce(oneshot::Sender<T>) -> HubMessage,
) -> Result<T, CommandError> {
    let (reply, reply_rx) = oneshot::channel();
    shard
        .send(message(reply))
        .await
        .map_err(|_| CommandError::Unavailable)?;
    reply_rx.await.map_err(|_| CommandError::Unavailable)
}

/// Sends an open or a resume to a shard, and waits until the socket is attached.
async fn attach(
    shard: &Inbox,
    hub: &HandleState,
    open_id: OpenId,
    input: Input,
) -> Result<AttachedSocket, OpenError> {
    let (reply, reply_rx) = oneshot::channel();
    shard
        .send(HubMessage::Open(open_id, input, reply))
        .await
        .map_err(|_| OpenError::Unavailable)?;
    let mut pending = PendingAttach {
        reply_rx,
        shard,
        hub,
    };
    let attached = (&mut pending.reply_rx)
        .await
        .unwrap_or(Err(OpenError::Unavailable))?;
    Ok(AttachedSocket::new(attached, shard.clone(), hub))
}

/// A guard for a pending attach. If the caller is cancelled after the shard has replied, it reports the
/// socket as lost, so that the session does not stay attached to a socket that doesn't exist.
struct PendingAttach<'a> {
    reply_rx: oneshot::Receiver<Result<AttachReply, OpenError>>,
    shard: &'a Inbox,
    hub: &'a HandleState,
}

impl Drop for PendingAttach<'_> {
    fn drop(&mut self) {
        self.reply_rx.close();
        if let Ok(Ok(attached)) = self.reply_rx.try_recv() {
            drop(AttachedSocket::new(attached, self.shard.clone(), self.hub));
        }
    }
}
