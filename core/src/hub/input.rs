//! The inputs of the hub state machine.

use std::sync::Arc;

use super::base::ids::{AppendId, CommandId, OpenId, SessionKey};
use super::features::exports::BacklogRead;
use crate::log::{
    Audience, Body, BootId, ClientKey, ClockOffset, CommandRecord, EndReason, FailureCertainty,
    HandlerReply, HandlerState, IdempotencyKey, IssueTime, LogEpoch, MessageRecord,
    NotificationKey, Offset, PageId, Permission, ProducerEpoch, PurgeTarget, Purged, Record,
    Rewind, Selection, Sent, SessionIdentity, SessionRecord, SessionToken, Settlement,
    SubscriptionChange, SubscriptionRecord, SubscriptionSettings, SubscriptionStart, Transaction,
    TransactionItem,
};
use crate::session::{AttachId, Ping, RateLimits, Request};
use crate::wire::{
    Close, ConnectionId, GroupName, ReconnectionToken, SequenceId, StreamId, Subprotocol,
    SubscriptionName, UserId, WorkerName,
};

/// The maximum number of memberships (sessions times groups) that one request may add. Applying this many
/// takes about a second, during which the hub's other records wait.
pub const MEMBERSHIPS_PER_REQUEST_MAX: usize = 1_000_000;

/// An event for a hub to handle.
#[derive(Debug)]
pub enum Input {
    /// A socket opens a new session; answered by [`Output::Opened`](super::Output::Opened).
    Open(Box<OpenRequest>),
    /// A socket resumes a session; answered by [`Output::Opened`](super::Output::Opened).
    Resume(ResumeRequest),
    /// The requests from one read of a socket, in order.
    Requests {
        /// The session and socket that sent the requests.
        session: SessionHandle,
        /// The messages that [`Attachment::receive`](super::Attachment::receive) returned.
        requests: Vec<Request>,
    },
    /// A client has answered a ping, which proves that earlier acks and ends of streams have reached it. Pass
    /// this input after the requests that preceded the pong.
    Pong(SessionHandle, Ping),
    /// A socket's client is one of Azure's SDKs that retry under a new ack id. Pass this input before its first publish.
    SdkRecognised(SessionHandle, Box<SdkClient>),
    /// `Outbox::is_silent` may have changed for this session.
    SilenceChanged(SessionKey),
    /// A socket ended.
    SocketClosed {
        /// The session and socket concerned.
        session: SessionHandle,
        /// The way in which the socket ended.
        end: SocketEnd,
    },
    /// The client's close frame has a reason. If that frame ends the session, the application is told the reason.
    /// This input is ignored after the socket's `SocketClosed`.
    CloseReason {
        /// The session and socket concerned.
        session: SessionHandle,
        /// The text in the close frame.
        reason: Box<str>,
    },
    /// A command from the application; answered by [`Output::CommandDone`](super::Output::CommandDone).
    Command(Box<Command>),
    /// The application asks for a subscription's next messages; answered by
    /// [`Output::Pulled`](super::Output::Pulled).
    Pull(Box<PullRequest>),
    /// Ends a pull's wait early. The pull is still answered, and may still get messages.
    CancelPull(CommandId),
    /// Hands back the read from an [`Output::Read`](super::Output::Read), whether it is complete or not.
    Read(Box<BacklogRead>),
    /// The write of an [`Output::WritePages`](super::Output::WritePages) has ended. The value is true if all
    /// pages are stored.
    PagesWritten(bool),
    /// An [`Output::Sweep`](super::Output::Sweep) has ended. The value has the pages that are in use and
    /// certainly missing, or is `None` if the sweep has failed.
    Swept(Option<Vec<PageId>>),
    /// A checkpoint allows the log to be trimmed before this offset. The subscriptions then copy what they
    /// need of that part into pages, so that the log start can rise. Not for a log in memory.
    SetTrimmable(Offset),
    /// An erasure begins: see [`Checkpointer::erase`](super::Checkpointer::erase). The hub appends an empty report, and
    /// has the pages of its history stored again without their pruned messages.
    Erase,
    /// An event handler call has completed or failed.
    CallDone {
        /// The id from [`Output::Call`](super::Output::Call).
        call: CallId,
        /// The call's result.
        response: Result<HandlerResponse, EventError>,
    },
    /// End a session without a socket, so that its user can open a new one. Ignored if the session has
    /// resumed meanwhile.
    Evict(ConnectionId),
    /// The `disconnected` notifications for these sessions need no further attempt.
    Notified(Vec<ConnectionId>),
    /// These events from [`Output::PresenceEvent`](super::Output::PresenceEvent) need no further attempt.
    PresenceEventsDone(Vec<NotificationKey>),
    /// Sets whether the application has a handler for `disconnected` events.
    SetNotifyDisconnected(bool),
    /// Sets the clients' rate limits.
    SetRateLimits(Box<RateLimits>),
    /// Sets `HubConfig::is_rule_change_waiting`.
    SetRuleChangeWaiting(bool),
    /// Sets the epoch of the hub's log, which is part of every position. Pass this input before any socket or
    /// command. Subscriptions deliver nothing until then.
    SetEpoch(LogEpoch),
    /// Sets how the wall clock relates to the hub's time. Pass it before a socket, and now and then, because the wall
    /// clock may jump.
    SetClockOffset(ClockOffset),
    /// [`Hub::poll_wakeup`](super::Hub::poll_wakeup) has returned `Ready`: clients have acknowledged
    /// messages, or the hub has work to do for an eviction.
    Wakeup,
    /// The process is shutting down and the log does not persist, so every session ends.
    EndAllSessions,
    /// The process is shutting down and the log persists, so pending ack floors and `Report` records must be
    /// appended.
    FlushAckFloors,
    /// The next records from the log, in order and without gaps. They are queued behind any earlier records
    /// that the hub has not applied yet. To keep that queue short, a driver sends none while
    /// [`Hub::has_pending_records`](super::Hub::has_pending_records) is true.
    Records(Vec<(Offset, Arc<Record>)>),
    /// Continue applying the queued records. A hub interrupts that work after each batch, so that the
    /// driver can serve other work (R15).
    Continue,
    /// An append failed. Success is not reported, because the records are read back from the log.
    AppendFailed {
        /// The failed append.
        append: AppendId,
        /// Says whether the records may have reached the log anyway.
        certainty: FailureCertainty,
    },
    /// Append a record that declares a boot gone: the boot of another gateway that seems to have failed, or
    /// this boot when it stops. Ignored if the boot is already gone or such a record is in flight.
    DeclareGone(BootId),
    /// Append a record that makes this other boot the leader. Ignored if this boot does not lead, the other is
    /// not live, or such a record is in flight.
    Resign(BootId),
    /// Sets whether the gateway is isolated from its cluster. No session expires during isolation, because
    /// clients may be unable to resume. Afterwards every session's retention period restarts.
    SetIsolated(bool),
    /// Sets the highest record version that all gateways of the cluster can read, whether or not they have joined this
    /// hub. Until then, a shared log gets only records of the first version.
    SetClusterRecordVersion(u8),
    /// True while large messages keep the sockets' writers behind. Principals in debt then begin no batch.
    SetWritersBehind(bool),
    /// The deadline from [`Hub::poll_timeout`](super::Hub::poll_timeout) has passed.
    Timeout,
}

impl From<OpenRequest> for Input {
    fn from(request: OpenRequest) -> Self {
        Self::Open(Box::new(request))
    }
}

/// A socket's handle to its session. The handle becomes stale once another socket is attached (R6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionHandle {
    /// The session.
    pub key: SessionKey,
    /// Distinguishes this socket from the session's earlier and later ones.
    pub attach_id: AttachId,
}

/// A client that is to get receipts.
#[derive(Debug)]
pub struct SdkClient {
    /// Its session's token, as issued.
    pub token: ReconnectionToken,
    /// True if it has named itself. Otherwise it only writes its frames like an SDK.
    pub is_named: bool,
}

/// A request to open a session for a new socket.
#[derive(Debug)]
pub struct OpenRequest {
    /// The id that the driver assigned to the socket.
    pub open_id: OpenId,
    /// The session to create.
    pub session: NewSession,
    /// The earlier messages to deliver from the session's initial groups. If `None`, the history rules of
    /// those groups decide.
    pub rewind: Option<Rewind>,
    /// True if an earlier attempt got `OpenError::Delayed`, and the socket has since waited for its delay. This
    /// attempt is then not delayed.
    pub has_waited: bool,
}

/// The initial state of a new session.
#[derive(Debug, Clone)]
pub struct NewSession {
    /// The session's identity, including its connection id, user and subprotocol.
    pub identity: SessionIdentity,
    /// The roles, as written in the access token. They determine the session's permissions.
    pub roles: Vec<String>,
    /// The groups to join initially.
    pub groups: Vec<GroupName>,
    /// The token for resuming the session. Set on reliable subprotocols only.
    pub reconnection_token: Option<ReconnectionToken>,
    /// The connection state returned by the application's `connect` handler.
    pub state: Option<HandlerState>,
    /// The producer epoch under which the session publishes, if one of its roles names one. See
    /// [`ProducerEpoch::from_roles`].
    pub producer: Option<ProducerEpoch>,
    /// The access token.
    pub token: SessionToken,
    /// The client, if it names itself. That makes the session extended, and needs a reliable subprotocol.
    pub client: Option<ClientKey>,
}

/// The token with which a resume renews its session. It has been verified, and is for the session's user. The fields are
/// as in [`NewSession`].
#[derive(Debug, Clone, Default)]
pub struct NewToken {
    /// The access token.
    pub token: SessionToken,
    /// The roles that replace the session's.
    pub roles: Vec<String>,
    /// The groups that the token names.
    pub groups: Vec<GroupName>,
    /// The new connection state. `None` leaves it as it is, or clears it if a revocation has suspended the session.
    pub state: Option<HandlerState>,
    /// Set if the `connect` event had a connection state: the count that [`Hub::connection_state`](super::Hub::connection_state)
    /// returned with it. If that state has been revoked or replaced since, the resume gets
    /// [`OpenError::Unavailable`](super::OpenError::Unavailable).
    pub state_renewals: Option<u32>,
    /// The producer epoch under which the session publishes from now on.
    pub producer: Option<ProducerEpoch>,
}

/// A request to resume a session on a new socket. The reconnection token has already been verified.
#[derive(Debug)]
pub struct ResumeRequest {
    /// The id that the driver assigned to the socket.
    pub open_id: OpenId,
    /// The session.
    pub connection_id: ConnectionId,
    /// The socket's subprotocol. It must match the session's.
    pub subprotocol: Subprotocol,
    /// The token that the client presented. If the session has streams from an earlier socket, the client is
    /// sent a `Connected` message again, which must contain this token.
    pub token: ReconnectionToken,
    /// True if an earlier attempt got `OpenError::TooEarly`, and the socket has since waited for the delay
    /// that the error asked for.
    pub has_waited: bool,
    /// The options from the client's HTTP request.
    pub options: ResumeOptions,
    /// Needed if `options.token_id` is not that of the session's token, and ignored otherwise.
    pub new_token: Option<Box<NewToken>>,
}

/// The options in the HTTP request of a resume. `acknowledges_slowly` and `retries_late` are derived from the
/// `User-Agent` header. The other fields come from optional URL parameters, which are Oncewire extensions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResumeOptions {
    /// A sequence ack, which takes effect before any message is sent again.
    pub acknowledged: Option<SequenceId>,
    /// The highest sequence id that the client has received. The client names it if it is above
    /// `acknowledged`. It acknowledges nothing, and only serves to detect a rollback (R12), after which the
    /// client would drop new messages up to this id as duplicates.
    pub received: Option<SequenceId>,
    /// True if the client is known to take several seconds to send a sequence ack.
    pub acknowledges_slowly: bool,
    /// True if the client is known to retry a request only after half a minute, at times.
    pub retries_late: bool,
    /// The `SessionToken::id` of the access token that the client names, if it names one.
    pub token_id: Option<u64>,
    /// The count of [`Removals`](crate::log::Removals) that the client last got. The answer to its token then says
    /// which groups the session may have been out of since.
    pub seen_removals: Option<u32>,
}

impl ResumeOptions {
    /// Returns the highest sequence id that the client claims to have received, if it names any.
    pub fn last_seen(self) -> Option<SequenceId> {
        self.acknowledged.max(self.received)
    }
}

/// The way in which a socket ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketEnd {
    /// The network connection dropped or timed out. The client may resume.
    Lost,
    /// The client closed with a code other than 1000. It may resume.
    Closed,
    /// The client sent a close frame without a code. It may resume, but has probably stopped, so its
    /// session's retention is shortened. The driver may report such a socket twice: as `Closed` when the
    /// frame arrives, and as `ClosedWithoutCode` once the client has completed the close handshake.
    ClosedWithoutCode,
    /// The client closed with code 1000, which ends the session.
    ClosedNormally,
    /// The client violated the protocol. The socket must be closed with this code and reason.
    Violation(Close),
}

/// A request from the application.
#[derive(Debug)]
pub struct Command {
    /// The id that the driver assigned to the command.
    pub id: CommandId,
    /// The key for detecting duplicates. Without one, the command is always treated as new.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The producer epoch under which the request publishes. The request fails unless that epoch is current.
    /// The epoch applies to sends and transactions only.
    pub producer: Option<ProducerEpoch>,
    /// The operation to perform.
    pub action: Action,
}

/// The application's request for a subscription's next messages.
#[derive(Debug)]
pub struct PullRequest {
    /// The id that the driver assigned to the pull.
    pub id: CommandId,
    /// The subscription.
    pub subscription: SubscriptionName,
    /// The maximum number of messages, from 1 to [`PULL_MESSAGES_MAX`](super::PULL_MESSAGES_MAX).
    pub messages_max: u32,
    /// The time to wait for a message, in milliseconds.
    pub wait_ms: u64,
    /// The name by which operators know the worker.
    pub worker: Option<WorkerName>,
    /// The producer epoch under which the worker settles. The pull fails unless that epoch is current.
    pub producer: Option<ProducerEpoch>,
}

/// The operation that a command performs.
#[derive(Debug, Clone)]
pub enum Action {
    /// Append this record. It must be of a kind that the application may ask for, and so not one that a
    /// gateway writes for itself or for a client.
    Append(Body),
    /// Add sessions to groups. The hub plans the rewind, and then makes the record. If `selection` names a
    /// connection or a user, there must be such a session.
    Add {
        /// The sessions.
        selection: Selection,
        /// The groups to join. Not empty.
        groups: Vec<GroupName>,
        /// The earlier messages to deliver. If `None`, the history rules of the groups decide.
        rewind: Option<Rewind>,
    },
    /// Close sessions. The hub decides whether the application is notified, and then makes the record.
    Close {
        /// The sessions.
        selection: Selection,
        /// The reason sent to the clients.
        reason: String,
    },
    /// Revoke a user's tokens. The hub decides whether the application is notified of the sessions that end, and then
    /// makes the record.
    RevokeTokens {
        /// The user.
        user_id: UserId,
        /// The tokens that were issued before this time are revoked.
        issued_before: IssueTime,
    },
    /// Empty the hub (R17). The hub decides whether the application is notified of the sessions that end, and then makes
    /// the record. Execute [`Action::close_before_emptying`] first.
    Empty,
}

impl From<Transaction> for Action {
    fn from(transaction: Transaction) -> Self {
        Self::Append(Body::Message(MessageRecord::Transaction(transaction)))
    }
}

impl Action {
    /// Returns the action that closes all sessions ahead of [`Action::Empty`].
    ///
    /// A session's record that follows the `Emptied` record is ignored (R17), but log retention would keep its bytes in the
    /// store. Closing first lets it reach the log earlier, and be erased at once, unless its gateway lags.
    pub fn close_before_emptying() -> Self {
        Self::Close {
            selection: Selection::unfiltered(Audience::All),
            reason: CommandRecord::EMPTIED_REASON.to_owned(),
        }
    }

    /// Sends a message.
    pub fn send(sent: Sent) -> Self {
        Self::Append(Body::Message(MessageRecord::Sent(sent)))
    }

    /// Sends several messages and settles deliveries, all or nothing. The settlements must have passed
    /// [`Settlement::validate_all`].
    pub fn transact(items: Vec<TransactionItem>, settlements: Vec<Settlement>) -> Self {
        Self::from(Transaction {
            items,
            settlements,
            ..Transaction::default()
        })
    }

    /// Ends a group's open streams that have this id, and completes the jobs that they answer. If there is none, the
    /// cancel waits `pending_seconds` for the next one, and the outcome is `CommandOutcome::Pending`. Fails with
    /// `CommandError::Outdated` instead if that time is 0, or the stream is known to be complete or cancelled.
    pub fn cancel_streams(group: GroupName, id: StreamId, pending_seconds: u32) -> Self {
        Self::Append(Body::Command(CommandRecord::StreamsCancelled {
            group,
            id,
            pending_seconds,
        }))
    }

    /// Drops the tombstone of a session, which must have ended.
    pub fn forget_tombstone(connection_id: ConnectionId) -> Self {
        Self::Append(Body::Session(SessionRecord::Ended {
            connection_id,
            reason: EndReason::ClientClosed,
            disconnected_number: None,
            attach_offset: None,
            close_reason: None,
            may_show_rollback: false,
        }))
    }

    /// Removes sessions from `groups`, or from all their groups if that list is empty.
    pub fn remove(selection: Selection, groups: Vec<GroupName>) -> Self {
        Self::Append(Body::Command(CommandRecord::Removed { selection, groups }))
    }

    /// Grants a permission for a group, or revokes it if `allow` is false.
    pub fn change_permission(
        connection_id: ConnectionId,
        permission: Permission,
        group: GroupName,
        allow: bool,
    ) -> Self {
        let record = if allow {
            SessionRecord::Granted {
                connection_id,
                permission,
                group,
            }
        } else {
            SessionRecord::Revoked {
                connection_id,
                permission,
                group,
            }
        };
        Self::Append(Body::Session(record))
    }

    /// Creates a subscription at `start`, or replaces the settings of an existing one. They must have
    /// passed [`SubscriptionSettings::validate`].
    pub fn put_subscription(
        name: SubscriptionName,
        settings: SubscriptionSettings,
        start: SubscriptionStart,
    ) -> Self {
        Self::change_subscription(SubscriptionChange {
            name,
            settings: Some(settings),
            start,
            replaces: None,
            keeps_paused: false,
        })
    }

    /// Like [`Action::put_subscription`], but a subscription that exists stays paused or not, as it is when the
    /// record takes effect.
    pub fn put_subscription_keeping_pause(
        name: SubscriptionName,
        settings: SubscriptionSettings,
        start: SubscriptionStart,
    ) -> Self {
        Self::change_subscription(SubscriptionChange {
            name,
            settings: Some(settings),
            start,
            replaces: None,
            keeps_paused: true,
        })
    }

    /// Replaces a subscription's settings, if they are still `old`. Fails with `CommandError::Outdated` if
    /// not. The `new` ones must have passed [`SubscriptionSettings::validate`].
    pub fn update_subscription(
        name: SubscriptionName,
        old: SubscriptionSettings,
        new: SubscriptionSettings,
    ) -> Self {
        Self::change_subscription(SubscriptionChange {
            name,
            settings: Some(new),
            start: SubscriptionStart::New,
            replaces: Some(old),
            keeps_paused: false,
        })
    }

    /// Deletes a subscription, if it exists, with all its messages.
    pub fn delete_subscription(name: SubscriptionName) -> Self {
        Self::change_subscription(SubscriptionChange {
            name,
            settings: None,
            start: SubscriptionStart::New,
            replaces: None,
            keeps_paused: false,
        })
    }

    fn change_subscription(change: SubscriptionChange) -> Self {
        let record = SubscriptionRecord::Changed(Box::new(change));
        Self::Append(Body::Subscription(record))
    }

    /// Drops messages of a subscription. The outcome is `CommandOutcome::Counted`.
    pub fn purge(subscription: SubscriptionName, target: PurgeTarget) -> Self {
        let record = SubscriptionRecord::Purged(Box::new(Purged {
            subscription,
            target,
        }));
        Self::Append(Body::Subscription(record))
    }
}

/// Identifies an event handler call in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId {
    /// The session that sent the event.
    pub session: SessionKey,
    /// The kind of request that caused the call.
    pub kind: CallKind,
    /// For an event, the number of the session's batch that contains it. For an invocation, the call's number
    /// among the session's calls for invocations.
    pub number: u64,
    /// The number of renewals that had replaced the session's connection state when the call began.
    pub state_renewals: u32,
}

/// The kind of request that an event handler is called for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CallKind {
    /// An `event`. The handler's reply becomes a message.
    Event,
    /// An `invoke`. The handler's reply becomes its response.
    Invocation,
}

/// A handler's successful response to a client's event or invocation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HandlerResponse {
    /// The message to deliver to the session, if any.
    pub reply: Option<HandlerReply>,
    /// The session's new connection state. `None` leaves it unchanged.
    pub state: Option<HandlerState>,
}

/// The reason why an event or invocation has no usable response from its handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// None of the hub's handlers accepts the event.
    #[error("no event handler is configured for this event")]
    NoHandler,
    /// The event's metadata can't be sent as HTTP headers, so no handler was called.
    #[error("the event's metadata can't be sent as headers")]
    InvalidMetadata,
    /// The handler has reached its limit of calls in flight.
    #[error("the event handler is busy")]
    Busy,
    /// The handler refused the event or timed out, or its response to an `event` was invalid.
    #[error("the event handler failed")]
    Failed,
    /// The handler executed an invocation, but its response is invalid, exceeds the size limit for responses,
    /// or does not fit in the free memory.
    #[error("the event handler's response can't be used")]
    UnusableResponse,
}
