//! Validates a client's requests before they are appended, and builds their records or refusals (R4).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::workers::WorkerValidator;
use super::{AckIdStatus, AckWindow, Request, Slot, reused_ack_id_error};
use crate::log::{
    AckKey, Audience, Body, MessageRecord, OpenStreamsById, Permission, Position, Published,
    Rewind, RewindError, RewindPlan, Selection, Sent, SessionIdentity, SessionRecord,
    SubscriptionError, SubscriptionRecord, Transaction, TransactionItem, WorkerChange,
};
use crate::session::{
    Charge, Memberships, MemoryBudget, Permissions, Principal, SharedOutbox, member_metadata_bytes,
    membership_bytes,
};
use crate::wire::limits::{
    GROUP_NAMES_BYTES_MAX, MEMBER_METADATA_BYTES_MAX, TRANSACTION_MESSAGES_MAX,
};
use crate::wire::{
    AckError, AckId, Close, Downstream, ErrorName, GroupName, Metadata, PositionFields, SequenceId,
    TransactionMessage, Upstream,
};

/// The reason why a request is not executed, found by checking it against the hub's message ids, producers,
/// streams and rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The same message was already published under its id.
    DuplicateMessage,
    /// A different message was already published under this id.
    MessageIdConflict,
    /// The session's producer epoch is not the current one.
    Fenced,
    /// The record's stream has ended, or expects another part number than the one in the record.
    StreamOutOfStep,
    /// There is no memory for the hub-wide state that the record adds, such as a message id or a stream. This
    /// is checked only before the append.
    NoMemory,
    /// A client publishes to a companion group. The client's message could pass for one of those. This is
    /// checked only before the append.
    CompanionGroup,
    /// The request concerns a subscription, and fails for this reason. For example, the subscription does not
    /// exist, or the lease to settle is no longer current.
    Subscription(SubscriptionError),
}

impl Rejection {
    /// Returns the ack of the request whose record has this `body`. `original` is the position of the earlier
    /// message that the request repeats, if any.
    pub(in crate::session) fn to_ack(
        self,
        ack_id: AckId,
        body: &Body,
        original: Option<Position>,
    ) -> Downstream {
        let mut error = self.to_ack_error();
        if self == Self::Subscription(SubscriptionError::NotFound)
            && let Body::Subscription(SubscriptionRecord::Worker(change)) = body
            && let WorkerChange::Join { subscription, .. } = change
        {
            error.message = format!(
                "Subscription `{subscription}` is not found. Create it with PUT /api/hubs/HUB/subscriptions/{subscription}."
            );
        }
        let position = original.map(|at| {
            Box::new(PositionFields {
                position: at.to_text(),
                rewind: None,
                history_groups: Vec::new(),
            })
        });
        Downstream::Ack {
            ack_id,
            error: Some(error),
            position,
        }
    }

    /// Returns the error for the request's ack.
    pub fn to_ack_error(self) -> AckError {
        let (name, message) = match self {
            Self::DuplicateMessage => (
                ErrorName::Duplicate,
                "The message with this id was already published.",
            ),
            Self::MessageIdConflict => (
                ErrorName::PayloadMismatch,
                "Another message was already published with this id; this one was not.",
            ),
            Self::Fenced => (
                ErrorName::Stale,
                "This producer has been replaced or removed. Nothing was changed or published.",
            ),
            Self::StreamOutOfStep => (ErrorName::StreamNotFound, "The stream has ended."),
            Self::NoMemory => (
                ErrorName::InternalServerError,
                "The gateway has no memory for this request now. It may be sent again.",
            ),
            Self::Subscription(error) => {
                let name = match error {
                    SubscriptionError::Stale => ErrorName::Stale,
                    SubscriptionError::NotFound => ErrorName::NotFound,
                    SubscriptionError::TooManyWorkers => ErrorName::TooManyRequests,
                    _ => ErrorName::BadRequest,
                };
                return AckError::new(name, error.to_string());
            }
            Self::CompanionGroup => (
                ErrorName::Forbidden,
                "Clients can't publish to a presence group.",
            ),
        };
        AckError::new(name, message)
    }
}

/// The result of checking a join's rewind. The rewind plan is stored in the join's record, and says where
/// the rewind starts and how much it may deliver. It is `None` if the join asks for no rewind and its group
/// keeps no history.
type CheckedRewind = Result<Option<Box<RewindPlan>>, RewindError>;

/// A function that checks a record against the backlog limits of subscriptions, and returns an error if the
/// request must be refused. Its second argument is true if the request has an ack id. A request without one
/// is exempt from the limit on the number of messages, because its client would not learn of the refusal.
pub type BacklogCheck<'a> = dyn FnMut(&Body, bool) -> Result<(), AckError> + 'a;

/// The hub-wide inputs to the validation of a session's requests.
pub struct HubChecks<'a> {
    /// Checks a record against the hub-wide state before it is appended.
    pub check: &'a mut dyn FnMut(&Body) -> Result<(), Rejection>,
    /// Checks a record against the backlog limits of subscriptions. Call it last, because it counts the
    /// messages of a record that passes towards those limits. `None` if the hub has no subscriptions.
    pub check_backlog: Option<&'a mut BacklogCheck<'a>>,
    /// Returns the weight of a record, without its bytes.
    pub weigh: &'a dyn Fn(&Body) -> usize,
    /// Charges a request to its principal. Returns true if the session must pause before it.
    pub must_wait: &'a mut dyn FnMut(&Request) -> bool,
    /// The time after a resume in which the retry guard recognises retries, in milliseconds.
    pub guard_period_ms: u64,
    /// The session's open streams.
    pub open_streams: &'a OpenStreamsById,
    /// Fails if a join asks for the presence messages of a group that has none.
    pub check_presence_suffix: &'a dyn Fn(&GroupName) -> Result<(), AckError>,
    /// Builds the rewind plan for a join's record (see `CheckedRewind`). Fails if the join must be refused
    /// because of its rewind.
    pub plan_rewind: &'a dyn Fn(Join<'_>) -> CheckedRewind,
    /// For a record that was rejected as `DuplicateMessage`, returns the position of the earlier message with
    /// the same id, to be sent in the ack. Returns `None` for other rejections, if the group keeps no
    /// history, or if the hub no longer remembers the id.
    pub original_position: &'a dyn Fn(&Body, Rejection) -> Option<Position>,
}

/// A client's request to join a group.
#[derive(Debug, Clone, Copy)]
pub struct Join<'a> {
    /// The group.
    pub group: &'a GroupName,
    /// The rewind that the client asks for, if any.
    pub rewind: Option<Rewind>,
    /// True unless the session is in the group already.
    pub is_new: bool,
    /// The session's outbox. Its free space limits the size of the rewind.
    pub outbox: &'a SharedOutbox,
}

/// The limits that a session's joins are checked against.
#[derive(Debug, Clone, Copy)]
pub struct JoinLimits<'a> {
    /// The maximum number of groups, including those that the application added the session to.
    pub groups_max: usize,
    /// The budget from which memory for each new membership is reserved.
    pub budget: &'a Arc<MemoryBudget>,
    /// The principal that pays for that memory.
    pub principal: Principal,
}

/// The groups that a session will be in once the requests validated so far for its next batch (R7) are
/// applied.
pub struct PendingGroups<'a> {
    /// The session's groups before the batch.
    applied: &'a Memberships,
    /// The groups that the batch joins (`true`) or leaves (`false`).
    changes: BTreeMap<GroupName, bool>,
    /// The number of groups, with the changes.
    len: usize,
    /// The total length of the group names, with the changes, in bytes.
    name_bytes: usize,
    /// Memory reserved for the joins so far.
    pub reservation: Option<Charge>,
}

impl<'a> PendingGroups<'a> {
    pub fn new(applied: &'a Memberships) -> Self {
        let len = applied.len();
        let name_bytes = applied.name_bytes();
        Self {
            applied,
            changes: BTreeMap::new(),
            len,
            name_bytes,
            reservation: None,
        }
    }

    /// Adds a group and reserves its memory. Fails if the groups would be too many, their names too long in
    /// total, or if memory is short. Joining a group again needs only the memory for `metadata`.
    pub fn join(
        &mut self,
        group: &GroupName,
        metadata: &Metadata,
        join_limits: JoinLimits<'_>,
    ) -> Result<(), AckError> {
        let groups_max = join_limits.groups_max;
        let metadata_bytes = member_metadata_bytes(group, metadata);
        if self.contains(group) {
            return self.reserve(metadata_bytes, join_limits);
        }
        if self.len >= groups_max {
            return Err(too_many_groups_error(groups_max));
        }
        let bytes = self.name_bytes + group.as_str().len();
        if bytes > GROUP_NAMES_BYTES_MAX {
            return Err(group_names_too_long_error());
        }
        self.reserve(membership_bytes(group) + metadata_bytes, join_limits)?;
        self.changes.insert(group.clone(), true);
        self.len += 1;
        self.name_bytes = bytes;
        Ok(())
    }

    fn reserve(&mut self, bytes: usize, join_limits: JoinLimits<'_>) -> Result<(), AckError> {
        if bytes == 0 {
            return Ok(());
        }
        let budget = join_limits.budget;
        let added = budget
            .reserve(budget.account(join_limits.principal), bytes)
            .ok_or_else(low_memory_error)?;
        match &mut self.reservation {
            Some(reservation) => reservation.set(reservation.amount() + added.amount()),
            None => self.reservation = Some(added),
        }
        Ok(())
    }

    pub fn leave(&mut self, group: &GroupName) {
        if self.contains(group) {
            self.changes.insert(group.clone(), false);
            self.len -= 1;
            self.name_bytes -= group.as_str().len();
        }
    }

    pub fn contains(&self, group: &GroupName) -> bool {
        self.changes
            .get(group)
            .copied()
            .unwrap_or_else(|| self.applied.contains(group))
    }
}

/// Validates requests against a session's applied state.
pub struct RequestValidator<'a> {
    pub identity: &'a SessionIdentity,
    pub permissions: &'a Permissions,
    /// The ack ids that the session has recently executed.
    pub ack_window: &'a AckWindow,
    pub outbox: &'a SharedOutbox,
}

impl RequestValidator<'_> {
    /// Checks whether a request's ack id was used before. `ack` holds that id and the request's fingerprint
    /// (a hash of its content). Returns `None` if the id is new. Otherwise the request must not be executed,
    /// and the returned slot answers it:
    ///
    /// * If the id was already executed, the slot holds an error ack: `Duplicate` if the fingerprints are
    ///   equal, and `PayloadMismatch` if not.
    /// * If an earlier record of this batch has the id, the slot is `Slot::Duplicate`, which waits for the
    ///   outcome of that record.
    pub fn check_reused_ack_id(
        &self,
        ack: AckKey,
        ack_ids_in_batch: &BTreeSet<AckId>,
    ) -> Option<Slot> {
        let AckKey {
            ack_id,
            fingerprint,
        } = ack;
        match self.ack_window.lookup(ack_id, fingerprint) {
            AckIdStatus::New if ack_ids_in_batch.contains(&ack_id) => Some(Slot::Duplicate(ack)),
            AckIdStatus::New => None,
            status => {
                let error = reused_ack_id_error(ack_id, status);
                Some(Slot::Response(Some(Downstream::error_ack(ack_id, error))))
            }
        }
    }

    /// Checks a request's permissions and arguments, and returns the body of its record. For a join, the
    /// caller must still add the rewind plan to the body.
    ///
    /// If the request is refused, returns `Err` with its error ack, or `Err(None)` if it has no ack id. Also
    /// returns `Err(None)` for the kinds of request that are handled elsewhere, such as events and streams.
    pub fn build_body(&self, message: &Upstream) -> Result<Body, Option<Downstream>> {
        let connection_id = || self.identity.connection_id.clone();
        let worker = WorkerValidator {
            identity: self.identity,
            permissions: self.permissions,
        };
        let refuse = |error| refusal(message, error);
        match message {
            Upstream::JoinGroup {
                group, metadata, ..
            } => {
                self.require_permission(message, Permission::JoinLeaveGroup, group, "join group")?;
                if metadata.is_invalid() || metadata.bytes() > MEMBER_METADATA_BYTES_MAX {
                    return Err(refuse(member_metadata_error()));
                }
                Ok(Body::Session(SessionRecord::Joined {
                    connection_id: connection_id(),
                    groups: vec![group.clone()],
                    rewind: None,
                    metadata: (!metadata.is_empty()).then(|| metadata.clone()),
                }))
            }
            Upstream::LeaveGroup { group, .. } => {
                self.require_permission(message, Permission::JoinLeaveGroup, group, "leave group")?;
                Ok(Body::Session(SessionRecord::Left {
                    connection_id: connection_id(),
                    groups: vec![group.clone()],
                }))
            }
            Upstream::SendToGroup {
                group,
                payload,
                metadata,
                no_echo,
                ttl_seconds,
                ..
            } => {
                self.require_permission(message, Permission::SendToGroup, group, "send to group")?;
                Ok(Body::Message(MessageRecord::Published(Published {
                    publisher: Some(connection_id()),
                    user_id: self.identity.user_id.clone(),
                    groups: vec![group.clone()],
                    no_echo: *no_echo,
                    ttl_seconds: *ttl_seconds,
                    payload: payload.clone(),
                    metadata: metadata.clone(),
                })))
            }
            Upstream::GroupState { .. } => Err(refusal(message, unsupported_error("Group state"))),
            Upstream::Subscribe {
                subscription,
                credit,
                worker: name,
                ..
            } => {
                let limits = self.outbox.lock().limits();
                worker
                    .subscribe(subscription, *credit, name.as_deref(), limits)
                    .map_err(refuse)
            }
            Upstream::Unsubscribe { subscription, .. } => {
                worker.unsubscribe(subscription).map_err(refuse)
            }
            Upstream::Settle { settle, .. } => {
                Ok(Body::Message(MessageRecord::Transaction(Transaction {
                    publisher: Some(connection_id()),
                    settlements: worker
                        .settlements(std::slice::from_ref(settle))
                        .map_err(refuse)?,
                    ..Transaction::default()
                })))
            }
            Upstream::Transaction {
                messages,
                sequence_id,
                settlements,
                ..
            } => {
                self.check_transaction(messages.len(), *sequence_id, settlements.len())
                    .map_err(|message| refuse(AckError::new(ErrorName::BadRequest, message)))?;
                let settlements = worker.settlements(settlements).map_err(refuse)?;
                for TransactionMessage { group, .. } in messages {
                    self.require_permission(
                        message,
                        Permission::SendToGroup,
                        group,
                        "send to group",
                    )?;
                }
                Ok(Body::Message(MessageRecord::Transaction(Transaction {
                    publisher: Some(connection_id()),
                    user_id: self.identity.user_id.clone(),
                    items: messages.iter().cloned().map(into_item).collect(),
                    sequence_id: *sequence_id,
                    settlements,
                })))
            }
            // Events and invocations do not get here: they are passed to their handler. Stream requests have
            // a validator of their own.
            Upstream::Event { .. }
            | Upstream::Invoke { .. }
            | Upstream::Stream { .. }
            | Upstream::CancelInvocation { .. }
            | Upstream::SequenceAck { .. }
            | Upstream::Ping => Err(None),
        }
    }

    /// Checks that a transaction is not empty, does not have too many messages, and acknowledges only a
    /// sequence id that the session has assigned. `messages` and `settlements` are the numbers of each in the
    /// transaction, and `sequence_id` is the id that it acknowledges, if any. The error is the text for a
    /// `BadRequest` ack.
    fn check_transaction(
        &self,
        messages: usize,
        sequence_id: Option<SequenceId>,
        settlements: usize,
    ) -> Result<(), String> {
        let last_id = || self.outbox.lock().sequence_ids().last;
        match sequence_id {
            _ if messages > TRANSACTION_MESSAGES_MAX => Err(format!(
                "A transaction may have at most {TRANSACTION_MESSAGES_MAX} messages."
            )),
            None if messages + settlements == 0 => {
                Err("A transaction needs a message, a settlement or a sequence id.".to_owned())
            }
            Some(_) if !self.identity.subprotocol.is_reliable() => {
                Err("This subprotocol has no sequence ids to acknowledge.".to_owned())
            }
            Some(id) if id > last_id() => Err(format!(
                "No message with sequence id {id} has been delivered."
            )),
            _ => Ok(()),
        }
    }

    /// Fails with a `Forbidden` refusal unless the session has `permission` for `group`. `verb` names the
    /// action in the error message.
    fn require_permission(
        &self,
        message: &Upstream,
        permission: Permission,
        group: &GroupName,
        verb: &str,
    ) -> Result<(), Option<Downstream>> {
        if self.permissions.allows(permission, group) {
            return Ok(());
        }
        let text = Permissions::describe_refusal(permission, verb, group);
        Err(refusal(message, AckError::new(ErrorName::Forbidden, text)))
    }
}

/// Converts a message of a transaction request into its form in the log record.
fn into_item(message: TransactionMessage) -> TransactionItem {
    let TransactionMessage {
        group,
        payload,
        metadata,
        no_echo,
        ttl_seconds,
    } = message;
    let selection = Selection::unfiltered(Audience::Group(group));
    TransactionItem {
        message: Sent {
            selection,
            ttl_seconds,
            payload,
            metadata,
        },
        no_echo,
    }
}

/// Returns an ack with this error, or `None` if the request has no ack id.
pub fn refusal(message: &Upstream, error: AckError) -> Option<Downstream> {
    Some(Downstream::error_ack(message.ack_id()?, error))
}

/// Returns the close frame that reports a refused request to a raw client, which receives no acks.
pub fn raw_refusal_close(message: &Upstream) -> Close {
    match message {
        Upstream::SendToGroup { .. } => Close::RAW_SEND_FORBIDDEN,
        _ => Close::INTERNAL_ERROR,
    }
}

fn unsupported_error(feature: &str) -> AckError {
    AckError {
        name: ErrorName::BadRequest,
        message: format!("{feature}: not offered by this gateway."),
    }
}

/// Returns the error for a join that the memory budget refuses. The client may retry with the same ack id.
fn low_memory_error() -> AckError {
    let message = "The gateway is short of memory: no group can be joined now.";
    AckError::new(ErrorName::InternalServerError, message)
}

fn member_metadata_error() -> AckError {
    let message = format!(
        "A join's metadata must be an object of strings, with keys like HTTP header names, and may take \
         {MEMBER_METADATA_BYTES_MAX} bytes at most."
    );
    AckError::new(ErrorName::BadRequest, message)
}

fn too_many_groups_error(groups_max: usize) -> AckError {
    AckError {
        name: ErrorName::BadRequest,
        message: format!(
            "The connection is already in {groups_max} groups, the most that the gateway allows."
        ),
    }
}

fn group_names_too_long_error() -> AckError {
    let message = format!(
        "The names of the connection's groups would take more than {GROUP_NAMES_BYTES_MAX} bytes, the most that the \
         gateway allows."
    );
    AckError::new(ErrorName::BadRequest, message)
}
