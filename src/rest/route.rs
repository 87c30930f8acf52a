//! The table of REST operations, and request routing.
//!
//! The raw path is split at slashes before each segment is decoded once, so a name can contain an encoded
//! slash.

use std::borrow::Cow;

use axum::http::{Method, StatusCode};
use oncewire_protocol::log::{Audience, Permission};
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName, UserId};
use percent_encoding::percent_decode_str;

use super::error::RestError;
use crate::identity::Right;

/// The action of an operation. The names in the path select its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Send,
    Close,
    Exists,
    Add,
    Remove,
    RemoveFromAll,
    AddSelected,
    RemoveSelected,
    Grant,
    Revoke,
    Check,
    List,
    GenerateToken,
}

/// One REST operation: a row of `OPERATIONS`.
#[derive(Debug)]
pub(super) struct Operation {
    method: Method,
    /// The path after `/api/hubs/{hub}/`. A placeholder in braces matches any non-empty segment.
    pattern: &'static str,
    pub(super) kind: Kind,
    /// The right that the caller needs.
    pub(super) right: Right,
    /// The response status on success.
    pub(super) done: StatusCode,
    /// The query parameters that the operation reads, besides `api-version`.
    pub(super) parameters: &'static [&'static str],
}

/// Builds an array of `Operation` from one compact row each.
macro_rules! operations {
    ($($method:ident $pattern:literal $kind:ident $right:ident $done:ident $parameters:expr;)*) => {
        [$(Operation {
            method: Method::$method,
            pattern: $pattern,
            kind: Kind::$kind,
            right: Right::$right,
            done: StatusCode::$done,
            parameters: &$parameters,
        }),*]
    };
}

/// All operations under `/api/hubs/{hub}/`.
const OPERATIONS: &[Operation] = &operations! {
    POST   ":send"                                             Send           HubSend         ACCEPTED   ["excluded", "filter", "messageTtlSeconds"];
    POST   "groups/{group}/:send"                              Send           GroupSend       ACCEPTED   ["excluded", "filter", "messageTtlSeconds"];
    POST   "users/{user}/:send"                                Send           UserSend        ACCEPTED   ["filter", "messageTtlSeconds"];
    POST   "connections/{connection}/:send"                    Send           ConnectionSend  ACCEPTED   ["messageTtlSeconds"];
    POST   ":closeConnections"                                 Close          ConnectionWrite NO_CONTENT ["excluded", "reason"];
    POST   "groups/{group}/:closeConnections"                  Close          ConnectionWrite NO_CONTENT ["excluded", "reason"];
    POST   "users/{user}/:closeConnections"                    Close          ConnectionWrite NO_CONTENT ["excluded", "reason"];
    DELETE "connections/{connection}"                          Close          ConnectionWrite NO_CONTENT ["reason"];
    HEAD   "connections/{connection}"                          Exists         ConnectionRead  OK         [];
    HEAD   "users/{user}"                                      Exists         UserRead        OK         [];
    HEAD   "groups/{group}"                                    Exists         GroupRead       OK         [];
    PUT    "groups/{group}/connections/{connection}"           Add            GroupWrite      OK         [];
    DELETE "groups/{group}/connections/{connection}"           Remove         GroupWrite      NO_CONTENT [];
    PUT    "users/{user}/groups/{group}"                       Add            GroupWrite      OK         [];
    DELETE "users/{user}/groups/{group}"                       Remove         GroupWrite      NO_CONTENT [];
    DELETE "users/{user}/groups"                               RemoveFromAll  GroupWrite      NO_CONTENT [];
    DELETE "connections/{connection}/groups"                   RemoveFromAll  GroupWrite      NO_CONTENT [];
    POST   ":addToGroups"                                      AddSelected    GroupWrite      OK         [];
    POST   ":removeFromGroups"                                 RemoveSelected GroupWrite      OK         [];
    PUT    "permissions/{permission}/connections/{connection}" Grant          ConnectionWrite OK         ["targetName"];
    DELETE "permissions/{permission}/connections/{connection}" Revoke         ConnectionWrite NO_CONTENT ["targetName"];
    HEAD   "permissions/{permission}/connections/{connection}" Check          ConnectionRead  OK         ["targetName"];
    GET    "groups/{group}/connections"                        List           GroupRead       OK         ["maxpagesize", "top", "continuationToken"];
    POST   ":generateToken"                                    GenerateToken  GenerateToken   OK         ["userId", "role", "group", "minutesToExpire", "clientType"];
};

/// Number of path segments before an operation's pattern: `api`, `hubs` and the hub name.
const SEGMENTS_BEFORE: usize = 3;

/// A matched operation whose path parameters are not yet decoded or validated.
#[derive(Debug)]
pub(super) struct Found<'a> {
    pub(super) operation: &'static Operation,
    hub: &'a str,
    names: Vec<Name<'a>>,
}

/// A path parameter: a segment that matched a placeholder.
#[derive(Debug)]
struct Name<'a> {
    /// The placeholder's name, such as `group`.
    of: &'static str,
    /// The segment's index, counted from 0 after the hub name.
    at: usize,
    segment: &'a str,
}

/// An operation with its validated path parameters.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) operation: &'static Operation,
    pub(super) kind: Kind,
    pub(super) hub: HubName,
    /// The hub name in the request's original letter case.
    pub(super) spelled_hub: String,
    pub(super) group: Option<GroupName>,
    user_id: Option<UserId>,
    connection_id: Option<ConnectionId>,
    permission: Option<Permission>,
    /// The zero-based indices of the path segments that name a group, a user or a connection.
    pub(super) names_at: Vec<usize>,
}

/// Finds the operation for a method and a raw path. Fails with 404 or 405.
pub(super) fn find<'a>(method: &Method, path: &'a str) -> Result<Found<'a>, RestError> {
    let mut segments: Vec<&str> = path.split('/').skip(1).collect();
    if segments.last() == Some(&"") {
        segments.pop();
    }
    let ([api, hubs, hub, rest @ ..], false) = (&*segments, segments.contains(&"")) else {
        return Err(RestError::no_such_operation());
    };
    if !is_word(api, "api") || !is_word(hubs, "hubs") {
        return Err(RestError::no_such_operation());
    }
    let mut allowed = Vec::new();
    for operation in OPERATIONS {
        let Some(names) = names(operation.pattern, rest) else { continue };
        if operation.method == *method {
            return Ok(Found { operation, hub, names });
        }
        allowed.push(operation.method.as_str());
    }
    if allowed.is_empty() {
        return Err(RestError::no_such_operation());
    }
    Err(RestError::method_not_allowed(&allowed.join(", ")))
}

/// Matches `path` against `pattern` and returns the path parameters, or `None` if it does not match.
fn names<'a>(pattern: &'static str, path: &[&'a str]) -> Option<Vec<Name<'a>>> {
    let mut names = Vec::new();
    let mut path = path.iter();
    for (at, expected) in pattern.split('/').enumerate() {
        let segment = path.next()?;
        match expected.strip_prefix('{') {
            Some(name) => names.push(Name { of: name.trim_end_matches('}'), at, segment }),
            None if is_word(segment, expected) => {}
            None => return None,
        }
    }
    path.next().is_none().then_some(names)
}

/// Returns true if `segment` equals the literal `word`, ignoring case and percent-encoding.
fn is_word(segment: &str, word: &str) -> bool {
    decoded(segment).is_ok_and(|segment| segment.eq_ignore_ascii_case(word))
}

fn decoded(segment: &str) -> Result<Cow<'_, str>, RestError> {
    let refused = |what| RestError::bad_request("Request", format!("A part of the path is not {what}."));
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit));
    if !segment.split('%').skip(1).all(is_escape) {
        return Err(refused("percent-encoded"));
    }
    percent_decode_str(segment).decode_utf8().map_err(|_| refused("UTF-8"))
}

impl Found<'_> {
    /// Decodes and validates the hub name and the path parameters.
    pub(super) fn read(self) -> Result<Call, RestError> {
        let Self { operation, hub, names } = self;
        let spelled_hub = decoded(hub)?.into_owned();
        let hub = HubName::new(&spelled_hub);
        let mut call = Call {
            operation,
            kind: operation.kind,
            hub: hub.map_err(|_| RestError::bad_request("Request", "Invalid hub name."))?,
            spelled_hub,
            group: None,
            user_id: None,
            connection_id: None,
            permission: None,
            names_at: Vec::new(),
        };
        for Name { of, at, segment } in names {
            let text = decoded(segment)?;
            let is_blank = text.trim().is_empty();
            if of != "permission" {
                call.names_at.push(SEGMENTS_BEFORE + at);
            }
            match of {
                "group" => call.group = Some(group_name("Request", &text)?),
                "user" if !is_blank => call.user_id = Some(UserId::new(&text)),
                "connection" if !is_blank => call.connection_id = Some(ConnectionId::new(&text)),
                "permission" => call.permission = Some(permission(&text)?),
                _ => return Err(RestError::bad_request("Request", format!("Invalid {of} id."))),
            }
        }
        Ok(call)
    }
}

/// Validates a group name. `target` is reported as the location of the error.
pub(super) fn group_name(target: &'static str, name: &str) -> Result<GroupName, RestError> {
    GroupName::new(name).map_err(|_| RestError::bad_request(target, "Invalid group name."))
}

fn permission(name: &str) -> Result<Permission, RestError> {
    match () {
        () if name.eq_ignore_ascii_case("sendToGroup") => Ok(Permission::SendToGroup),
        () if name.eq_ignore_ascii_case("joinLeaveGroup") => Ok(Permission::JoinLeaveGroup),
        () => Err(RestError::bad_request("Request", "Invalid permission.")),
    }
}

impl Call {
    /// Returns the sessions that the path addresses. A connection or a user takes precedence over a group.
    pub(super) fn audience(&self) -> Audience {
        match (&self.connection_id, &self.user_id, &self.group) {
            (Some(id), _, _) => Audience::Connection(id.clone()),
            (None, Some(user_id), _) => Audience::User(user_id.clone()),
            (None, None, Some(group)) => Audience::Group(group.clone()),
            (None, None, None) => Audience::All,
        }
    }

    /// Returns the group in the path. Only for operations whose pattern has `{group}`.
    pub(super) fn group(&self) -> Result<GroupName, RestError> {
        self.group.clone().ok_or_else(RestError::no_such_operation)
    }

    /// Returns the connection id in the path. Only for operations whose pattern has `{connection}`.
    pub(super) fn connection_id(&self) -> Result<ConnectionId, RestError> {
        self.connection_id.clone().ok_or_else(RestError::no_such_operation)
    }

    /// Returns the permission in the path. Only for operations whose pattern has `{permission}`.
    pub(super) fn permission(&self) -> Result<Permission, RestError> {
        self.permission.ok_or_else(RestError::no_such_operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(method: Method, path: &str) -> Result<Call, StatusCode> {
        find(&method, path).and_then(Found::read).map_err(|error| error.status)
    }

    #[test]
    fn names_are_divided_before_they_are_decoded() {
        let call = read(Method::POST, "/api/hubs/Chat/users/a%2Fb%252F+%C3%A9!*'()/:send").unwrap();
        assert_eq!(call.audience(), Audience::User(UserId::new("a/b%2F+é!*'()")));
        assert_eq!((call.hub.as_str(), &*call.spelled_hub), ("chat", "Chat"));
        let call = read(Method::DELETE, "/API/Hubs/chat/Connections/%2E%2E/").unwrap();
        assert_eq!(
            (call.kind, call.audience()),
            (Kind::Close, Audience::Connection(ConnectionId::new("..")))
        );
    }

    #[test]
    fn every_operation_is_found_with_its_method_alone() {
        for Operation { method, pattern, kind, .. } in OPERATIONS {
            let path = pattern.replace("{permission}", "sendToGroup").replace(['{', '}'], "");
            let path = format!("/api/hubs/chat/{path}");
            assert_eq!(read(method.clone(), &path).unwrap().kind, *kind, "{path}");
            assert_eq!(read(Method::PATCH, &path).unwrap_err(), StatusCode::METHOD_NOT_ALLOWED, "{path}");
            let longer = format!("{path}/more/and/more");
            assert_eq!(read(method.clone(), &longer).unwrap_err(), StatusCode::NOT_FOUND, "{longer}");
        }
    }

    #[test]
    fn what_is_wrong_in_a_path_has_its_status() {
        let long = format!("/api/hubs/chat/groups/{}/:send", "g".repeat(1025));
        for (path, status) in [
            ("/api/hubs/chat/connections//:send", 404),
            ("/api/hubs//:send", 404),
            ("/api/hubs/chat", 404),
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
            assert_eq!(read(Method::POST, path).unwrap_err().as_u16(), status, "{path}");
        }
        let path = "/api/hubs/chat/permissions/SENDtogroup/connections/c";
        assert_eq!(read(Method::PUT, path).unwrap().permission().unwrap(), Permission::SendToGroup);
        let path = "/api/hubs/chat/permissions/1/connections/c";
        assert_eq!(read(Method::PUT, path).unwrap_err(), StatusCode::BAD_REQUEST);
    }
}
