//! The table of REST operations, and request routing.
//!
//! The raw path is first split at slashes, and then each segment is percent-decoded once. So a name can
//! contain an encoded slash.

use std::borrow::Cow;

use axum::http::{Method, StatusCode};
use oncewire_core::log::{Audience, Permission, ProducerName};
use oncewire_protocol::wire::limits::STREAM_ID_BYTES_MAX;
use oncewire_protocol::wire::{
    ConnectionId, GroupName, HubName, StreamId, SubscriptionName, UserId,
};
use percent_encoding::percent_decode_str;

use super::error::RestError;
use super::query::Query;
use crate::identity::Right;

/// The action of an operation. The names in the path select its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OperationKind {
    Send,
    /// Closes connections.
    Close,
    /// Checks whether a connection exists, or whether a user or group has any connection.
    Exists,
    AddToGroup,
    RemoveFromGroup,
    RemoveFromAllGroups,
    /// Adds the connections that match a filter to a list of groups.
    BulkAddToGroups,
    /// Removes the connections that match a filter from a list of groups.
    BulkRemoveFromGroups,
    GrantPermission,
    RevokePermission,
    CheckPermission,
    ListConnections,
    /// Lists a group's members with their metadata, and says who is away.
    ListPresence,
    ReadHistory,
    DeleteHistory,
    GenerateToken,
    /// Revokes a user's access tokens.
    RevokeTokens,
    Transaction,
    /// Opens, continues or ends a stream.
    AppendToStream,
    CancelStream,
    /// Starts a new producer epoch, which stops the producer's older instances from publishing.
    FenceProducer,
    RemoveProducer,
    /// Returns the hub's delivery audit.
    Audit,
    /// Ends the hub's sessions and streams, and deletes its subscriptions and messages.
    EmptyHub,
    /// Creates a subscription, or replaces its settings.
    PutSubscription,
    /// Changes some of a subscription's settings.
    PatchSubscription,
    GetSubscription,
    ListSubscriptions,
    DeleteSubscription,
    /// Waits for messages of a subscription, and leases them to the caller.
    Pull,
    /// Ends or renews one lease.
    Settle,
    /// Lists a subscription's messages without leasing them.
    ListMessages,
    /// Puts dead letters at the end of their subscription.
    Replay,
    /// Drops messages of a subscription.
    Purge,
}

impl OperationKind {
    /// Returns true if the operation publishes or settles messages.
    pub(super) fn sends_or_settles(self) -> bool {
        matches!(
            self,
            Self::Send | Self::Transaction | Self::AppendToStream | Self::Settle
        )
    }
}

/// One REST operation: a row of `OPERATIONS`.
#[derive(Debug)]
pub(super) struct Operation {
    method: Method,
    /// The path after `/api/hubs/{hub}/`. A placeholder in braces matches any non-empty segment.
    pattern: &'static str,
    pub(super) kind: OperationKind,
    /// The right (a permission of REST callers) that the caller's token must grant.
    pub(super) right: Right,
    /// The response status on success.
    pub(super) success_status: StatusCode,
    /// The query parameters that the operation reads, besides `api-version`.
    pub(super) parameters: &'static [&'static str],
}

impl Operation {
    /// Fails with 400 if `query` has a parameter that the operation refuses, or if it adds brackets to the name
    /// of a known parameter. PHP writes a list as `excluded[0]=ID`, and axios as `excluded[]=ID`. If the gateway
    /// ignored such a parameter, the excluded connection would get the message.
    pub(super) fn check_parameters(&self, query: &Query) -> Result<(), RestError> {
        for name in query.names() {
            if let Some((stem, _)) = name.split_once('[')
                && let Some(parameter) = self.parameter(stem)
            {
                return Err(RestError::bracketed_parameter(name, parameter));
            }
            if self.refuses(name) {
                return Err(RestError::unknown_parameter(name));
            }
        }
        Ok(())
    }

    /// Returns the operation's parameter that is called `name`, in any letter case.
    fn parameter(&self, name: &str) -> Option<&'static str> {
        let mut parameters = self.parameters.iter().copied();
        parameters.find(|parameter| parameter.eq_ignore_ascii_case(name))
    }

    /// Returns true if the query parameter `name` makes a request fail with 400. Oncewire's own operations
    /// refuse every parameter that they do not read. Azure's ignore them, as Azure does, except for `rewind`
    /// and `latest` where a caller may expect them to work.
    fn refuses(&self, name: &str) -> bool {
        let is_name = |candidate: &str| candidate.eq_ignore_ascii_case(name);
        if is_name("api-version") || self.parameter(name).is_some() {
            return false;
        }
        match self.kind {
            OperationKind::AddToGroup | OperationKind::BulkAddToGroups => is_name("rewind"),
            OperationKind::Send => is_name("latest"),
            OperationKind::Close
            | OperationKind::Exists
            | OperationKind::RemoveFromGroup
            | OperationKind::RemoveFromAllGroups
            | OperationKind::BulkRemoveFromGroups
            | OperationKind::GrantPermission
            | OperationKind::RevokePermission
            | OperationKind::CheckPermission
            | OperationKind::ListConnections
            | OperationKind::GenerateToken => false,
            _ => true,
        }
    }
}

/// Builds an array of `Operation` from one compact row each.
macro_rules! operations {
    ($($method:ident $pattern:literal $kind:ident $right:ident $success_status:ident $parameters:expr;)*) => {
        [$(Operation {
            method: Method::$method,
            pattern: $pattern,
            kind: OperationKind::$kind,
            right: Right::$right,
            success_status: StatusCode::$success_status,
            parameters: &$parameters,
        }),*]
    };
}

/// All operations under `/api/hubs/{hub}/`. The columns are the fields of [`Operation`], in order.
///
/// An HTTP library or a proxy may resolve an id of `.` or `..`, and so shorten a path. The result must not be another
/// operation that deletes data. So give such an operation a verb of its own, like `:empty`, and never end a `POST` with a
/// placeholder.
const OPERATIONS: &[Operation] = &operations! {
    POST   ":send"                                             Send                 HubSend             ACCEPTED   ["excluded", "filter", "messageTtlSeconds"];
    POST   "groups/{group}/:send"                              Send                 GroupSend           ACCEPTED   ["excluded", "filter", "messageTtlSeconds", "latest"];
    POST   "users/{user}/:send"                                Send                 UserSend            ACCEPTED   ["filter", "messageTtlSeconds"];
    POST   "connections/{connection}/:send"                    Send                 ConnectionSend      ACCEPTED   ["messageTtlSeconds"];
    POST   ":closeConnections"                                 Close                ConnectionWrite     NO_CONTENT ["excluded", "reason"];
    POST   "groups/{group}/:closeConnections"                  Close                ConnectionWrite     NO_CONTENT ["excluded", "reason"];
    POST   "users/{user}/:closeConnections"                    Close                ConnectionWrite     NO_CONTENT ["excluded", "reason"];
    DELETE "connections/{connection}"                          Close                ConnectionWrite     NO_CONTENT ["reason"];
    HEAD   "connections/{connection}"                          Exists               ConnectionRead      OK         [];
    HEAD   "users/{user}"                                      Exists               UserRead            OK         [];
    HEAD   "groups/{group}"                                    Exists               GroupRead           OK         [];
    PUT    "groups/{group}/connections/{connection}"           AddToGroup           GroupWrite          OK         ["rewind"];
    DELETE "groups/{group}/connections/{connection}"           RemoveFromGroup      GroupWrite          NO_CONTENT [];
    PUT    "users/{user}/groups/{group}"                       AddToGroup           GroupWrite          OK         [];
    DELETE "users/{user}/groups/{group}"                       RemoveFromGroup      GroupWrite          NO_CONTENT [];
    DELETE "users/{user}/groups"                               RemoveFromAllGroups  GroupWrite          NO_CONTENT [];
    DELETE "connections/{connection}/groups"                   RemoveFromAllGroups  GroupWrite          NO_CONTENT [];
    POST   ":addToGroups"                                      BulkAddToGroups      GroupWrite          OK         [];
    POST   ":removeFromGroups"                                 BulkRemoveFromGroups GroupWrite          OK         [];
    PUT    "permissions/{permission}/connections/{connection}" GrantPermission      ConnectionWrite     OK         ["targetName"];
    DELETE "permissions/{permission}/connections/{connection}" RevokePermission     ConnectionWrite     NO_CONTENT ["targetName"];
    HEAD   "permissions/{permission}/connections/{connection}" CheckPermission      ConnectionRead      OK         ["targetName"];
    GET    "groups/{group}/connections"                        ListConnections      GroupRead           OK         ["maxpagesize", "top", "continuationToken"];
    GET    "groups/{group}/presence"                           ListPresence         GroupRead           OK         ["maxpagesize", "top", "continuationToken"];
    GET    "groups/{group}/messages"                           ReadHistory          GroupHistory        OK         ["from", "since", "last", "before", "maxpagesize", "top", "continuationToken"];
    POST   "groups/{group}/:deleteHistory"                     DeleteHistory        GroupWrite          NO_CONTENT [];
    POST   ":generateToken"                                    GenerateToken        GenerateToken       OK         ["userId", "role", "group", "minutesToExpire", "clientType"];
    POST   "users/{user}/:revokeTokens"                        RevokeTokens         UserRevokeTokens    NO_CONTENT ["issuedBefore"];
    POST   ":transaction"                                      Transaction          SendOrSettle        ACCEPTED   [];
    POST   "groups/{group}/streams/{streamId}/:append"         AppendToStream       GroupSend           OK         [];
    POST   "groups/{group}/streams/{streamId}/:cancel"         CancelStream         GroupSend           NO_CONTENT ["pendingSeconds"];
    POST   "producers/{name}/:fence"                           FenceProducer        ProducerWrite       OK         [];
    POST   "producers/{name}/:removeProducer"                  RemoveProducer       ProducerWrite       NO_CONTENT [];
    GET    "audit"                                             Audit                HubRead             OK         ["connectionId"];
    POST   ":empty"                                            EmptyHub             HubDelete           NO_CONTENT [];
    PUT    "subscriptions/{subscription}"                      PutSubscription      SubscriptionWrite   OK         [];
    PATCH  "subscriptions/{subscription}"                      PatchSubscription    SubscriptionWrite   OK         [];
    GET    "subscriptions/{subscription}"                      GetSubscription      SubscriptionRead    OK         [];
    GET    "subscriptions"                                     ListSubscriptions    SubscriptionRead    OK         [];
    POST   "subscriptions/{subscription}/:deleteSubscription"  DeleteSubscription   SubscriptionWrite   NO_CONTENT [];
    POST   "subscriptions/{subscription}/:pull"                Pull                 SubscriptionConsume OK         ["max", "waitSeconds", "worker"];
    POST   "subscriptions/{subscription}/:settle"              Settle               SubscriptionConsume NO_CONTENT [];
    GET    "subscriptions/{subscription}/messages"             ListMessages         SubscriptionPeek    OK         ["state", "maxpagesize", "continuationToken"];
    POST   "subscriptions/{subscription}/:replay"              Replay               SubscriptionWrite   OK         [];
    POST   "subscriptions/{subscription}/:purge"               Purge                SubscriptionWrite   OK         ["state", "group"];
};

/// Number of path segments before an operation's pattern: `api`, `hubs` and the hub name.
const PREFIX_SEGMENTS: usize = 3;

/// A matched operation whose path parameters are not yet decoded or validated.
#[derive(Debug)]
pub(super) struct RouteMatch<'a> {
    pub(super) operation: &'static Operation,
    hub: &'a str,
    /// The path's segments after the hub, still percent-encoded.
    segments: Vec<&'a str>,
}

/// An operation with its validated path parameters. A parameter is `None` if the operation's pattern has no
/// placeholder for it.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) operation: &'static Operation,
    pub(super) kind: OperationKind,
    pub(super) hub: HubName,
    /// The hub name in the request's original letter case.
    pub(super) hub_as_given: String,
    group: Option<GroupName>,
    user_id: Option<UserId>,
    connection_id: Option<ConnectionId>,
    permission: Option<Permission>,
    producer: Option<ProducerName>,
    subscription: Option<SubscriptionName>,
    stream_id: Option<StreamId>,
    /// The zero-based indices of the path segments that name something in the hub, such as a group. They
    /// count from the start of the path, where `api` is 0. These segments are case-sensitive when the path is
    /// compared with the URL in a token's `aud` claim.
    pub(super) name_segments: Vec<usize>,
}

/// Finds the operation for a method and a raw path. Fails with 404 if no operation has this path, and with
/// 405 if only operations with other methods do.
pub(super) fn find<'a>(method: &Method, path: &'a str) -> Result<RouteMatch<'a>, RestError> {
    let mut segments: Vec<&str> = path.split('/').skip(1).collect();
    // A trailing slash is ignored.
    if segments.last() == Some(&"") {
        segments.pop();
    }
    let [api, hubs, hub, operation_path @ ..] = &*segments else {
        return Err(RestError::no_such_operation());
    };
    if segments.contains(&"") || !matches_literal(api, "api") || !matches_literal(hubs, "hubs") {
        return Err(RestError::no_such_operation());
    }
    let mut allowed = Vec::new();
    for operation in OPERATIONS {
        if !matches_pattern(operation.pattern, operation_path) {
            continue;
        }
        if operation.method == *method {
            return Ok(RouteMatch {
                operation,
                hub,
                segments: operation_path.to_vec(),
            });
        }
        allowed.push(operation.method.as_str());
    }
    if operation_path
        .first()
        .is_some_and(|segment| matches_literal(segment, "chat"))
    {
        return Err(RestError::no_chat_service());
    }
    if allowed.is_empty() {
        return Err(RestError::no_such_operation());
    }
    Err(RestError::method_not_allowed(&allowed.join(", ")))
}

/// Returns true if the segments in `path` match `pattern`, in which a placeholder matches any segment.
fn matches_pattern(pattern: &str, path: &[&str]) -> bool {
    let mut path = path.iter();
    for expected in pattern.split('/') {
        let Some(segment) = path.next() else {
            return false;
        };
        if !expected.starts_with('{') && !matches_literal(segment, expected) {
            return false;
        }
    }
    path.next().is_none()
}

/// Returns true if `segment` equals `literal`, ignoring case and percent-encoding.
fn matches_literal(segment: &str, literal: &str) -> bool {
    decode_segment(segment).is_ok_and(|segment| segment.eq_ignore_ascii_case(literal))
}

fn decode_segment(segment: &str) -> Result<Cow<'_, str>, RestError> {
    let invalid = |expected| {
        RestError::bad_request("Request", format!("A part of the path is not {expected}."))
    };
    let is_escape = |after_percent: &str| {
        after_percent
            .as_bytes()
            .get(..2)
            .is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
    };
    if !segment.split('%').skip(1).all(is_escape) {
        return Err(invalid("percent-encoded"));
    }
    percent_decode_str(segment)
        .decode_utf8()
        .map_err(|_| invalid("UTF-8"))
}

impl RouteMatch<'_> {
    /// Decodes and validates the hub name and the path parameters.
    pub(super) fn into_call(self) -> Result<Call, RestError> {
        let operation = self.operation;
        let hub_as_given = decode_segment(self.hub)?.into_owned();
        let hub = HubName::new(&hub_as_given);
        let mut call = Call {
            operation,
            kind: operation.kind,
            hub: hub.map_err(|_| RestError::bad_request("Request", "Invalid hub name."))?,
            hub_as_given,
            group: None,
            user_id: None,
            connection_id: None,
            permission: None,
            producer: None,
            subscription: None,
            stream_id: None,
            name_segments: Vec::new(),
        };
        for (index, expected) in operation.pattern.split('/').enumerate() {
            if !expected.starts_with('{') {
                continue;
            }
            let placeholder = expected.trim_matches(['{', '}']);
            let text = decode_segment(self.segments[index])?;
            let is_blank = text.trim().is_empty();
            if placeholder != "permission" {
                call.name_segments.push(PREFIX_SEGMENTS + index);
            }
            match placeholder {
                "group" => call.group = Some(parse_group_name("Request", &text)?),
                "user" if !is_blank => call.user_id = Some(UserId::new(&text)),
                "connection" if !is_blank => call.connection_id = Some(ConnectionId::new(&text)),
                "permission" => call.permission = Some(parse_permission(&text)?),
                "name" => call.producer = Some(parse_producer_name(&text)?),
                "subscription" => call.subscription = Some(parse_subscription_name(&text)?),
                "streamId" => call.stream_id = Some(parse_stream_id(&text)?),
                _ => {
                    return Err(RestError::bad_request(
                        "Request",
                        format!("Invalid {placeholder} id."),
                    ));
                }
            }
        }
        Ok(call)
    }
}

/// Validates a group name. `target` names the part of the request that an error refers to.
pub(super) fn parse_group_name(target: &'static str, name: &str) -> Result<GroupName, RestError> {
    GroupName::new(name).map_err(|_| RestError::bad_request(target, "Invalid group name."))
}

fn parse_subscription_name(name: &str) -> Result<SubscriptionName, RestError> {
    SubscriptionName::new(name).map_err(|error| {
        RestError::bad_request("Request", format!("Invalid subscription name: {error}."))
    })
}

fn parse_stream_id(id: &str) -> Result<StreamId, RestError> {
    if id.len() > STREAM_ID_BYTES_MAX {
        let message = format!("A stream id may have at most {STREAM_ID_BYTES_MAX} bytes.");
        return Err(RestError::bad_request("Request", message));
    }
    Ok(StreamId::new(id))
}

fn parse_producer_name(name: &str) -> Result<ProducerName, RestError> {
    ProducerName::new(name).map_err(|error| {
        RestError::bad_request("Request", format!("Invalid producer name: {error}."))
    })
}

fn parse_permission(name: &str) -> Result<Permission, RestError> {
    if name.eq_ignore_ascii_case("sendToGroup") {
        Ok(Permission::SendToGroup)
    } else if name.eq_ignore_ascii_case("joinLeaveGroup") {
        Ok(Permission::JoinLeaveGroup)
    } else {
        Err(RestError::bad_request("Request", "Invalid permission."))
    }
}

impl Call {
    /// Returns the connection id or user id in the path, if it has one.
    pub(super) fn addressee(&self) -> Option<&str> {
        self.connection_id
            .as_ref()
            .map(ConnectionId::as_str)
            .or(self.user_id.as_ref().map(UserId::as_str))
    }

    /// Returns the sessions that the path addresses. A connection or a user takes precedence over a group.
    pub(super) fn audience(&self) -> Audience {
        match (&self.connection_id, &self.user_id, &self.group) {
            (Some(id), _, _) => Audience::Connection(id.clone()),
            (None, Some(user_id), _) => Audience::User(user_id.clone()),
            (None, None, Some(group)) => Audience::Group(group.clone()),
            (None, None, None) => Audience::All,
        }
    }

    /// Returns the group in the path. Fails if the operation's pattern has no `{group}`.
    pub(super) fn group(&self) -> Result<GroupName, RestError> {
        self.group.clone().ok_or_else(RestError::no_such_operation)
    }

    /// Returns the connection id in the path. Fails if the operation's pattern has no `{connection}`.
    pub(super) fn connection_id(&self) -> Result<ConnectionId, RestError> {
        self.connection_id
            .clone()
            .ok_or_else(RestError::no_such_operation)
    }

    /// Returns the user id in the path. Fails if the operation's pattern has no `{user}`.
    pub(super) fn user_id(&self) -> Result<UserId, RestError> {
        self.user_id
            .clone()
            .ok_or_else(RestError::no_such_operation)
    }

    /// Returns the producer in the path. Fails if the operation's pattern has no `{name}`.
    pub(super) fn producer(&self) -> Result<&ProducerName, RestError> {
        self.producer
            .as_ref()
            .ok_or_else(RestError::no_such_operation)
    }

    /// Returns the subscription in the path. Fails if the operation's pattern has no `{subscription}`.
    pub(super) fn subscription(&self) -> Result<&SubscriptionName, RestError> {
        self.subscription
            .as_ref()
            .ok_or_else(RestError::no_such_operation)
    }

    /// Returns the stream id in the path. Fails if the operation's pattern has no `{streamId}`.
    pub(super) fn stream_id(&self) -> Result<StreamId, RestError> {
        self.stream_id
            .clone()
            .ok_or_else(RestError::no_such_operation)
    }

    /// Returns the permission in the path. Fails if the operation's pattern has no `{permission}`.
    pub(super) fn permission(&self) -> Result<Permission, RestError> {
        self.permission.ok_or_else(RestError::no_such_operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(method: Method, path: &str) -> Result<Call, StatusCode> {
        find(&method, path)
            .and_then(RouteMatch::into_call)
            .map_err(|error| error.status)
    }

    #[test]
    fn the_path_is_split_before_it_is_decoded() {
        let call = parse(
            Method::POST,
            "/api/hubs/Chat/users/a%2Fb%252F+%C3%A9!*'()/:send",
        )
        .unwrap();
        assert_eq!(
            call.audience(),
            Audience::User(UserId::new("a/b%2F+é!*'()"))
        );
        assert_eq!((call.hub.as_str(), &*call.hub_as_given), ("chat", "Chat"));
        let call = parse(Method::DELETE, "/API/Hubs/chat/Connections/%2E%2E/").unwrap();
        assert_eq!(
            (call.kind, call.audience()),
            (
                OperationKind::Close,
                Audience::Connection(ConnectionId::new(".."))
            )
        );
    }

    #[test]
    fn every_operation_matches_only_its_method_and_path() {
        for Operation {
            method,
            pattern,
            kind,
            ..
        } in OPERATIONS
        {
            let path = pattern
                .replace("{permission}", "sendToGroup")
                .replace(['{', '}'], "");
            let path = format!("/api/hubs/chat/{path}");
            assert_eq!(parse(method.clone(), &path).unwrap().kind, *kind, "{path}");
            assert_eq!(
                parse(Method::TRACE, &path).unwrap_err(),
                StatusCode::METHOD_NOT_ALLOWED,
                "{path}"
            );
            let longer = format!("{path}/more/and/more");
            assert_eq!(
                parse(method.clone(), &longer).unwrap_err(),
                StatusCode::NOT_FOUND,
                "{longer}"
            );
        }
    }

    #[test]
    fn invalid_paths_get_400_or_404() {
        let long = format!("/api/hubs/chat/groups/{}/:send", "g".repeat(1025));
        for (path, status) in [
            ("/api/hubs/chat/connections//:send", 404),
            ("/api/hubs//:send", 404),
            ("/api/hubs/chat", 404),
            ("/api/hubs/chat/", 404),
            ("/api/other", 404),
            ("/api/hubs/9chat/:send", 400),
            ("/api/hubs/a-b/:send", 400),
            ("/api/hubs/chat/groups/%20/:send", 400),
            (&long, 400),
            ("/api/hubs/chat/users/%20/:send", 400),
            ("/api/hubs/chat/connections/%09/:send", 400),
            ("/api/hubs/chat/users/%FF/:send", 400),
            ("/api/hubs/chat/users/%zz/:send", 400),
            ("/api/hubs/chat/groups/a%2/:send", 400),
            ("/api/hubs/chat/connections/%/:send", 400),
            ("/api/hubs/ch%4/:send", 400),
            ("/api/hubs/chat/%zz", 404),
        ] {
            assert_eq!(
                parse(Method::POST, path).unwrap_err().as_u16(),
                status,
                "{path}"
            );
        }
        let path = "/api/hubs/chat/permissions/SENDtogroup/connections/c";
        assert_eq!(
            parse(Method::PUT, path).unwrap().permission().unwrap(),
            Permission::SendToGroup
        );
        let path = "/api/hubs/chat/permissions/1/connections/c";
        assert_eq!(
            parse(Method::PUT, path).unwrap_err(),
            StatusCode::BAD_REQUEST
        );
    }
}
