//! The requests of clients that were refused, for developers and operators. They have no payloads.

use super::messages::MessageSource;
use crate::log::{Body, MessageRecord, SessionRecord, SubscriptionRecord, Time, WorkerChange};
use crate::wire::{
    AckError, Close, CloseCode, ConnectionId, Downstream, ErrorName, GroupName, StreamAction,
    Upstream, UserId,
};

/// The maximum number of entries in a [`Refusals`].
pub const REFUSALS_MAX: usize = 100;
/// The maximum number of those that have the same type of request and the same error.
const REFUSALS_PER_KIND_MAX: usize = 25;
/// The maximum number of those that also have the same user.
const REFUSALS_PER_USER_MAX: usize = 10;
/// Names and messages, which clients can make long, are cut after this many bytes.
const TEXT_BYTES_MAX: usize = 256;

/// What a request has asked for. Its names are cut to `TEXT_BYTES_MAX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestSummary {
    /// The request's type, such as `sendToGroup`. All valid requests for a stream have the type `stream`. An invalid
    /// frame that has ended its session has the type `frame`.
    pub name: &'static str,
    /// The group. The groups of a transaction are separated by commas.
    pub group: Option<String>,
    /// The subscription. For a transaction, that of its first settlement.
    pub subscription: Option<String>,
    /// The property that has made the request invalid.
    pub property: Option<&'static str>,
}

impl RequestSummary {
    /// Describes a request with the type `name` for these groups.
    pub(in crate::hub) fn new<'a>(
        name: &'static str,
        groups: impl IntoIterator<Item = &'a GroupName>,
    ) -> Self {
        let mut names = Vec::new();
        let mut bytes = 0;
        for group in groups {
            if bytes <= TEXT_BYTES_MAX && !names.contains(&group.as_str()) {
                names.push(group.as_str());
                bytes += group.as_str().len();
            }
        }
        Self {
            name,
            group: (!names.is_empty()).then(|| shorten(&names.join(", "))),
            subscription: None,
            property: None,
        }
    }

    fn with_subscription(mut self, subscription: Option<&str>) -> Self {
        self.subscription = subscription.map(shorten);
        self
    }

    fn with_property(mut self, property: Option<&'static str>) -> Self {
        self.property = property;
        self
    }

    /// Describes a request that has no record.
    pub(in crate::hub) fn of_request(request: &Upstream) -> Self {
        match request {
            Upstream::JoinGroup { group, .. } => Self::new("joinGroup", [group]),
            Upstream::LeaveGroup { group, .. } => Self::new("leaveGroup", [group]),
            Upstream::SendToGroup { group, .. } => Self::new("sendToGroup", [group]),
            Upstream::GroupState { group, action, .. } => Self::new(action.name(), [group]),
            Upstream::Transaction {
                messages,
                settlements,
                ..
            } => {
                let groups = messages.iter().map(|message| &message.group);
                let subscription = settlements.first().map(|first| first.subscription.as_str());
                Self::new("transaction", groups).with_subscription(subscription)
            }
            Upstream::Subscribe { subscription, .. } => {
                Self::new("subscribe", []).with_subscription(Some(subscription))
            }
            Upstream::Unsubscribe { subscription, .. } => {
                Self::new("unsubscribe", []).with_subscription(Some(subscription))
            }
            Upstream::Settle { settle, .. } => {
                Self::new("settle", []).with_subscription(Some(&settle.subscription))
            }
            Upstream::Stream {
                action: StreamAction::Start(options),
                ..
            } => Self::new("stream", [&options.group]),
            Upstream::Stream { .. } => Self::new("stream", []),
            Upstream::Event { .. } => Self::new("event", []),
            Upstream::Invoke { .. } => Self::new("invoke", []),
            Upstream::CancelInvocation { .. } => Self::new("cancelInvocation", []),
            Upstream::SequenceAck { .. } => Self::new("sequenceAck", []),
            Upstream::Ping => Self::new("ping", []),
            Upstream::Invalid { kind, error, .. } => {
                Self::new(kind.name(), []).with_property(error.property())
            }
        }
    }

    /// Describes the request that a record was made from. Returns `None` if the request was executed before, or by an
    /// event handler.
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "most records don't come from a client"
    )]
    pub(in crate::hub) fn of_record(body: &Body) -> Option<Self> {
        let summary = match body {
            Body::Session(SessionRecord::Joined { groups, .. }) => Self::new("joinGroup", groups),
            Body::Session(SessionRecord::Left { groups, .. }) => Self::new("leaveGroup", groups),
            Body::Message(MessageRecord::Published(published)) => {
                Self::new("sendToGroup", &published.groups)
            }
            Body::Message(MessageRecord::Streamed(streamed)) => {
                Self::new("stream", [&streamed.stream.options.group])
            }
            Body::Message(MessageRecord::Transaction(transaction)) => {
                let parts = MessageSource::Transaction(transaction).group_parts();
                let first = transaction.settlements.first();
                let is_settle = transaction.items.is_empty() && first.is_some();
                let name = if is_settle { "settle" } else { "transaction" };
                Self::new(name, parts.map(|(_, group)| group))
                    .with_subscription(first.map(|first| first.subscription.as_str()))
            }
            Body::Subscription(SubscriptionRecord::Worker(change)) => {
                let is_join = matches!(change, WorkerChange::Join { .. });
                let name = if is_join { "subscribe" } else { "unsubscribe" };
                Self::new(name, []).with_subscription(Some(change.subscription().as_str()))
            }
            _ => return None,
        };
        Some(summary)
    }
}

/// A request that was refused once, or several times in the same way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRequest {
    /// The time of the latest refusal.
    pub time: Time,
    /// The number of refusals.
    pub count: u64,
    /// The session of the latest refusal.
    pub connection_id: ConnectionId,
    /// The session's user, cut to `TEXT_BYTES_MAX`.
    pub user: Option<String>,
    /// The request.
    pub request: RequestSummary,
    /// The latest error, as a request with an ack id gets it. Its message is cut to `TEXT_BYTES_MAX`.
    pub error: AckError,
}

impl RefusedRequest {
    /// Describes a refused connection. `request` is `connect` or `resume`, and `id` is empty unless it names a session.
    pub fn of_connection(
        time: Time,
        (id, user): (&str, Option<&str>),
        request: &'static str,
        error: &AckError,
    ) -> Self {
        Self {
            time,
            count: 1,
            connection_id: ConnectionId::new(&shorten(id)),
            user: user.map(shorten),
            request: RequestSummary::new(request, []),
            error: AckError::new(error.name, shorten(&error.message)),
        }
    }

    fn has_kind_of(&self, other: &Self) -> bool {
        self.error.name == other.error.name && self.request.name == other.request.name
    }

    fn has_kind_and_user_of(&self, other: &Self) -> bool {
        self.has_kind_of(other) && self.user == other.user
    }

    fn repeats(&self, other: &Self) -> bool {
        // Only the message says why a connection was refused.
        let is_connection = matches!(self.request.name, "connect" | "resume");
        self.has_kind_and_user_of(other)
            && self.request == other.request
            && (!is_connection || self.error.message == other.error.message)
    }
}

/// The latest refusals, oldest first. Repeats share an entry. A flood from one user, or of one kind, pushes out only
/// its own entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refusals(Vec<RefusedRequest>);

impl Refusals {
    /// Adds a refusal as the latest. Returns true if the list has grown: the refusal is neither a repeat nor above a limit.
    pub fn add(&mut self, mut refused: RefusedRequest) -> bool {
        let repeated = self.0.iter().position(|old| old.repeats(&refused));
        if let Some(index) = repeated {
            refused.count += self.0[index].count;
        }
        let replaced = repeated
            .or_else(|| {
                self.oldest_at_limit(REFUSALS_PER_USER_MAX, |old| {
                    old.has_kind_and_user_of(&refused)
                })
            })
            .or_else(|| {
                self.oldest_at_limit(REFUSALS_PER_KIND_MAX, |old| old.has_kind_of(&refused))
            })
            .or_else(|| self.oldest_at_limit(REFUSALS_MAX, |_| true));
        if let Some(index) = replaced {
            self.0.remove(index);
        }
        self.0.push(refused);
        replaced.is_none()
    }

    /// Returns the entries, oldest first.
    pub fn entries(&self) -> &[RefusedRequest] {
        &self.0
    }

    /// Adds a session's request that has failed with `error`, unless that error is no refusal.
    #[cold]
    pub(in crate::hub) fn record(
        &mut self,
        time: Time,
        (connection_id, user_id): (&ConnectionId, Option<&UserId>),
        request: RequestSummary,
        error: &AckError,
    ) {
        // These say that the request was executed before, or repeat what the client itself has asked for.
        if matches!(
            error.name,
            ErrorName::Duplicate | ErrorName::NotKept | ErrorName::Cancelled | ErrorName::UserError
        ) {
            return;
        }
        self.add(RefusedRequest {
            time,
            count: 1,
            connection_id: connection_id.clone(),
            user: user_id.map(|user| shorten(user.as_str())),
            request,
            error: AckError::new(error.name, shorten(&error.message)),
        });
    }

    /// Adds the frame that has ended a session with `close`, if that reports an invalid message.
    #[cold]
    pub(in crate::hub) fn record_violation(
        &mut self,
        time: Time,
        session: (&ConnectionId, Option<&UserId>),
        close: Close,
    ) {
        if close.code != CloseCode::InvalidMessage {
            return;
        }
        let request = RequestSummary::new("frame", []).with_property(close.property);
        let message = format!("The session ends with close code 1007. {}", close.text());
        let error = AckError::new(ErrorName::BadRequest, message);
        self.record(time, session, request, &error);
    }

    /// Returns the index of the oldest entry that matches, if `max` entries do.
    fn oldest_at_limit(
        &self,
        max: usize,
        matches: impl Fn(&RefusedRequest) -> bool,
    ) -> Option<usize> {
        if self.0.iter().filter(|old| matches(old)).count() < max {
            return None;
        }
        self.0.iter().position(matches)
    }
}

/// Returns the error that a response reports, if any.
#[allow(
    clippy::wildcard_enum_match_arm,
    reason = "the other messages answer no request with an error"
)]
pub fn error_of(response: &Downstream) -> Option<&AckError> {
    match response {
        Downstream::Ack { error, .. } | Downstream::StreamClosed { error, .. } => error.as_ref(),
        Downstream::InvokeFailed { error, .. } | Downstream::StreamNack { error, .. } => {
            Some(error)
        }
        _ => None,
    }
}

fn shorten(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}
