//! Builds the `connect` event from an upgrade request, and validates the subprotocol that the application's
//! event handler chooses.

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderName, request};
use oncewire_core::log::{ProducerEpoch, SessionIdentity};
use oncewire_core::session::Account;
use oncewire_protocol::wire::{ConnectionId, Subprotocol};

use super::request::{NewSessionParams, SubprotocolSelection, access_token, offered_subprotocols};
use crate::auth::all_claims;
use crate::edge::query::Query;
use crate::edge::tls::ClientCertificate;
use crate::engine::ConnectRequest;
use crate::query;

/// The prefix of Azure Web PubSub's internal headers. They are left out of the event, so that a client can't
/// forge them.
const INTERNAL_HEADER_PREFIX: &str = "x-asrs-internal-";

/// The headers whose names keep their usual spelling. Handlers that were written for Azure look them up in exactly this
/// case, and all others in lower case.
const WELL_KNOWN_HEADERS: [&str; 20] = [
    "Accept",
    "Accept-Encoding",
    "Accept-Language",
    "Cache-Control",
    "Connection",
    "Content-Length",
    "Content-Type",
    "Cookie",
    "Host",
    "Keep-Alive",
    "Origin",
    "Pragma",
    "Referer",
    "Sec-WebSocket-Extensions",
    "Sec-WebSocket-Key",
    "Sec-WebSocket-Protocol",
    "Sec-WebSocket-Version",
    "Upgrade",
    "User-Agent",
    "Via",
];

/// The claims that .NET's `ClaimTypes` knows by a long name, under which handlers for Azure read them.
const LONG_CLAIM_NAMES: [(&str, &str); 2] = [
    (
        "sub",
        "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/nameidentifier",
    ),
    (
        "role",
        "http://schemas.microsoft.com/ws/2008/06/identity/claims/role",
    ),
];

/// The query parameter that names the session in a resume. It tells the handler that an event is for a renewal.
const RESUME_PARAMETER: &str = "awps_connection_id";
/// The query parameters that are left out of the event: the secrets, and one that a new session must not forge.
const HIDDEN_PARAMETERS: [&str; 4] = [
    "access_token",
    "oncewire_token",
    "awps_reconnection_token",
    RESUME_PARAMETER,
];

/// Builds the `connect` event of a renewal with the access token `token`.
pub(super) fn build_renewal_event(
    request: &request::Parts,
    params: &NewSessionParams,
    connection_id: ConnectionId,
    account: Account,
    token: &str,
) -> ConnectRequest {
    let marker = (RESUME_PARAMETER.to_owned(), vec![connection_id.to_string()]);
    let mut event = build_connect_event(request, params, connection_id, account);
    event.claims = claims(token);
    event.query.push(marker);
    event
}

/// Builds the `connect` event. It includes all claims of the access token, but the token itself is removed
/// from both the query and the headers.
pub(super) fn build_connect_event(
    request: &request::Parts,
    params: &NewSessionParams,
    connection_id: ConnectionId,
    account: Account,
) -> ConnectRequest {
    let query = request.uri.query().unwrap_or_default();
    let parsed_query = Query::parse(query).unwrap_or_default();
    let claims = access_token(request, &parsed_query)
        .map(claims)
        .unwrap_or_default();
    ConnectRequest {
        hub: params.hub.clone(),
        connection_id,
        account,
        user_id: params.user_id.clone(),
        roles: params.roles.clone(),
        groups: params.groups.clone(),
        claims,
        certificate: request
            .extensions
            .get()
            .map(|ClientCertificate(der)| der.to_vec()),
        state: None,
        client_left: Default::default(),
        query: parameters(query),
        headers: headers(request),
        subprotocols: offered_names(&offered_subprotocols(&request.headers))
            .map(str::to_owned)
            .collect(),
    }
}

/// Returns the roles of a session whose `connect` handler has answered with `roles`.
///
/// A producer role names the producer and the producer epoch that the session publishes as. The one among `token_roles`
/// is kept unless the handler names another. Without that role, the session could still publish after a newer instance of
/// the producer has started.
///
/// Only the token decides whether the session is hidden from presence.
pub(super) fn accepted_roles(mut roles: Vec<String>, token_roles: &[String]) -> Vec<String> {
    let is_producer_role = |role: &String| role.starts_with(ProducerEpoch::ROLE_PREFIX);
    if !roles.iter().any(is_producer_role) {
        roles.extend(
            token_roles
                .iter()
                .filter(|role| is_producer_role(role))
                .cloned(),
        );
    }
    let is_hidden_role = |role: &String| role == SessionIdentity::HIDDEN_ROLE;
    roles.retain(|role| !is_hidden_role(role));
    roles.extend(
        token_roles
            .iter()
            .find(|role| is_hidden_role(role))
            .cloned(),
    );
    roles
}

/// Selects the subprotocol `name`, which the `connect` handler has chosen. The result spells the name as the
/// client did. If the gateway does not implement that subprotocol, the client is served as a raw client.
///
/// Returns `None` if `name` is not in the client's comma-separated `offer`, ignoring ASCII case, because a
/// client that gets a subprotocol it did not offer must fail the connection (RFC 6455, section 4.1).
pub(super) fn select_subprotocol(name: &str, offer: &str) -> Option<SubprotocolSelection> {
    let exact = offered_names(offer).find(|offered| *offered == name);
    let spelling =
        exact.or_else(|| offered_names(offer).find(|offered| offered.eq_ignore_ascii_case(name)));
    let spelling = spelling?.to_owned();
    let subprotocol = Subprotocol::from_name(&spelling).unwrap_or(Subprotocol::Raw);
    Some(SubprotocolSelection {
        subprotocol,
        offered_name: Some(spelling),
    })
}

fn offered_names(offer: &str) -> impl Iterator<Item = &str> {
    offer
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
}

/// Returns the decoded query parameters in order, without `HIDDEN_PARAMETERS`. Invalid UTF-8 is converted
/// lossily.
fn parameters(query: &str) -> Vec<(String, Vec<String>)> {
    let is_hidden = |name: &str| {
        HIDDEN_PARAMETERS
            .iter()
            .any(|hidden| name.eq_ignore_ascii_case(hidden))
    };
    let forwarded = query::parameters(query).filter(|parameter| !is_hidden(&parameter.name));
    group_by_name(
        forwarded.map(|parameter| (parameter.name.into_owned(), parameter.value.into_owned())),
    )
}

/// Returns the token's claims, and copies of those in `LONG_CLAIM_NAMES` under each long name that the token lacks.
fn claims(token: &str) -> Vec<(String, Vec<String>)> {
    let mut claims = all_claims(token);
    for (short_name, long_name) in LONG_CLAIM_NAMES {
        if claims.iter().any(|(name, _)| name == long_name) {
            continue;
        }
        if let Some((_, values)) = claims.iter().find(|(name, _)| name == short_name) {
            claims.push((long_name.to_owned(), values.clone()));
        }
    }
    claims
}

/// Returns the headers, without `Authorization` and internal headers. Invalid UTF-8 is converted lossily.
fn headers(request: &request::Parts) -> Vec<(String, Vec<String>)> {
    let forwarded = request.headers.iter().filter(|(name, _)| {
        **name != AUTHORIZATION && !name.as_str().starts_with(INTERNAL_HEADER_PREFIX)
    });
    group_by_name(forwarded.map(|(name, value)| {
        (
            spelling(name).to_owned(),
            String::from_utf8_lossy(value.as_bytes()).into_owned(),
        )
    }))
}

/// Returns a header's name as `WELL_KNOWN_HEADERS` spells it, or else in lower case.
fn spelling(name: &HeaderName) -> &str {
    let name = name.as_str();
    WELL_KNOWN_HEADERS
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(name))
        .unwrap_or(name)
}

/// Groups values by name, in order of first occurrence. A linear search is enough, because a request has
/// at most a few hundred parameters and headers.
fn group_by_name(pairs: impl Iterator<Item = (String, String)>) -> Vec<(String, Vec<String>)> {
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for (name, value) in pairs {
        match groups.iter_mut().find(|(existing, _)| *existing == name) {
            Some((_, values)) => values.push(value),
            None => groups.push((name, vec![value])),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderValue, Request};
    use oncewire_protocol::wire::{GroupName, HubName, UserId};

    use super::*;

    const JSON: &str = "json.webpubsub.azure.v1";
    const RELIABLE: &str = "json.reliable.webpubsub.azure.v1";

    /// `{"sub":"ann","role":["r"],"exp":7}`
    const TOKEN: &str = "e30.eyJzdWIiOiJhbm4iLCJyb2xlIjpbInIiXSwiZXhwIjo3fQ.c2lnbmF0dXJl";

    fn connect_event(target: &str, headers: &[(&str, &[u8])]) -> ConnectRequest {
        let mut request = Request::builder().uri(target);
        for (name, value) in headers {
            request = request.header(*name, HeaderValue::from_bytes(value).unwrap());
        }
        let params = NewSessionParams {
            hub: HubName::new("chat").unwrap(),
            user_id: Some(UserId::new("ann")),
            roles: vec!["r".to_owned()],
            groups: vec![GroupName::new("g").unwrap()],
            rewind: None,
            raw_target: None,
            token: Default::default(),
            client_id: None,
        };
        build_connect_event(
            &request.body(()).unwrap().into_parts().0,
            &params,
            ConnectionId::new("c"),
            Account::application(Default::default()),
        )
    }

    fn pairs(list: &[(&str, &[&str])]) -> Vec<(String, Vec<String>)> {
        let owned = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
        list.iter()
            .map(|(name, values)| ((*name).to_owned(), owned(values)))
            .collect()
    }

    #[test]
    fn the_event_has_the_tokens_user_roles_groups_and_claims() {
        let event = connect_event(&format!("/client/hubs/chat?access_token={TOKEN}"), &[]);
        assert_eq!(
            (event.hub.as_str(), event.connection_id.as_str()),
            ("chat", "c")
        );
        assert_eq!(event.user_id, Some(UserId::new("ann")));
        assert_eq!((event.roles, event.groups.len()), (vec!["r".to_owned()], 1));
        assert_eq!(
            event.claims,
            pairs(&[
                ("exp", &["7"]),
                ("role", &["r"]),
                ("sub", &["ann"]),
                (LONG_CLAIM_NAMES[0].1, &["ann"]),
                (LONG_CLAIM_NAMES[1].1, &["r"])
            ])
        );
        assert_eq!((event.query, event.headers), (Vec::new(), Vec::new()));
    }

    #[test]
    fn the_token_is_removed_from_the_query_and_the_headers() {
        let query =
            format!("/client/?a=1&ACCESS_Token={TOKEN}&b=%C3%A9+x&a=2&A=3&c&access_token=x&d=%FF");
        let in_query = connect_event(&query, &[]);
        assert_eq!(
            in_query.query,
            pairs(&[
                ("a", &["1", "2"]),
                ("b", &["é x"]),
                ("A", &["3"]),
                ("c", &[""]),
                ("d", &["\u{FFFD}"])
            ])
        );
        let bearer = format!("Bearer {TOKEN}");
        let in_header = connect_event(
            "/client/?hub=chat",
            &[("Authorization", bearer.as_bytes()), ("Host", b"h")],
        );
        assert_eq!(in_header.claims.len(), 5);
        assert_eq!(in_header.headers, pairs(&[("Host", &["h"])]));
        for event in [in_query, in_header] {
            assert!(!format!("{event:?}").contains("eyJzdWIi"));
        }
    }

    #[test]
    fn a_client_without_a_token_has_no_claims() {
        assert_eq!(connect_event("/client/?hub=chat", &[]).claims, []);
    }

    #[test]
    fn the_event_has_all_header_values_except_internal_headers() {
        let event = connect_event(
            "/client/?hub=chat",
            &[
                ("X-ASRS-Internal-User", b"root"),
                ("Cookie", b"a=1"),
                ("X-Twice", b"1"),
                ("cookie", b"b=2"),
                ("x-twice", b"2, 3"),
                ("x-utf8", "é".as_bytes()),
                ("x-latin1", b"a\xE9"),
            ],
        );
        let expected: &[(&str, &[&str])] = &[
            ("Cookie", &["a=1", "b=2"]),
            ("x-twice", &["1", "2, 3"]),
            ("x-utf8", &["é"]),
            ("x-latin1", &["a\u{FFFD}"]),
        ];
        assert_eq!(event.headers, pairs(expected));
    }

    #[test]
    fn subprotocols_are_listed_in_the_clients_order() {
        let lines: &[(&str, &[u8])] = &[
            ("Sec-WebSocket-Protocol", b"b , a,,"),
            ("Sec-WebSocket-Protocol", JSON.as_bytes()),
        ];
        assert_eq!(
            connect_event("/client/?hub=chat", lines).subprotocols,
            ["b", "a", JSON]
        );
        assert!(
            connect_event("/client/?hub=chat", &[])
                .subprotocols
                .is_empty()
        );
    }

    #[test]
    fn a_handler_can_choose_only_an_offered_subprotocol() {
        let offer = format!("graphql-ws, Custom, custom, JSON.webpubsub.azure.v1,{RELIABLE}");
        let chosen = |name| {
            select_subprotocol(name, &offer)
                .map(|selected| (selected.subprotocol, selected.offered_name))
        };
        for (name, subprotocol, spelling) in [
            (RELIABLE, Subprotocol::JsonReliable, RELIABLE),
            (JSON, Subprotocol::Json, "JSON.webpubsub.azure.v1"),
            ("graphql-ws", Subprotocol::Raw, "graphql-ws"),
            ("GraphQL-WS", Subprotocol::Raw, "graphql-ws"),
            ("custom", Subprotocol::Raw, "custom"),
            ("CUSTOM", Subprotocol::Raw, "Custom"),
        ] {
            assert_eq!(
                chosen(name),
                Some((subprotocol, Some(spelling.to_owned()))),
                "{name}"
            );
        }
        for name in [
            "protobuf.webpubsub.azure.v1",
            "other",
            "",
            "graphql-ws, Custom",
        ] {
            assert_eq!(chosen(name), None, "{name}");
        }
        assert_eq!(select_subprotocol("other", ""), None);
    }

    #[test]
    fn a_handler_neither_grants_nor_drops_the_hidden_role() {
        let roles = |role: &str| vec![role.to_owned()];
        let hidden = SessionIdentity::HIDDEN_ROLE;
        assert_eq!(accepted_roles(roles("a"), &roles(hidden)), ["a", hidden]);
        assert_eq!(accepted_roles(roles(hidden), &roles("a")), [""; 0]);
    }
}
