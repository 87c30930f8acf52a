use axum::http::Request;
use futures_util::FutureExt;
use oncewire_core::log::IssueTime;

use super::*;
use crate::auth::{AccessKeys, ClientGrant, TokenError};
use crate::config::{HubOverrides, Secret};
use crate::engine::ConnectError;

const KEY: &str = "0123456789abcdef0123456789abcdef";
const NOW: u64 = 1_900_000_000;
const RELIABLE: &str = "json.reliable.webpubsub.azure.v1";

/// A modifiable request, modelled on that of the official JavaScript client.
struct TestRequest {
    target: String,
    path_hub: Option<&'static str>,
    headers: Vec<(&'static str, String)>,
    method: Method,
    version: Version,
    config: Config,
}

fn request_for(path_hub: Option<&'static str>, query: &str) -> TestRequest {
    let headers = [
        ("host", "gw.example"),
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        (
            "sec-websocket-extensions",
            "permessage-deflate; client_max_window_bits",
        ),
        ("sec-websocket-protocol", RELIABLE),
    ];
    TestRequest {
        target: format!("/client/?{query}"),
        path_hub,
        headers: headers.map(|(name, value)| (name, value.to_owned())).into(),
        method: Method::GET,
        version: Version::HTTP_11,
        config: Config {
            access_key: Some(Secret::new(KEY)),
            ..Config::default()
        },
    }
}

impl TestRequest {
    fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.retain(|(existing, _)| *existing != name);
        self.append_header(name, value)
    }

    fn append_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    fn without(mut self, name: &str) -> Self {
        self.headers.retain(|(existing, _)| *existing != name);
        self
    }

    fn parts(&self) -> request::Parts {
        let mut request = Request::builder()
            .method(&self.method)
            .version(self.version)
            .uri(self.target.as_str());
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        request.body(()).unwrap().into_parts().0
    }

    fn validate(&self) -> Result<UpgradeRequest, UpgradeError> {
        let parts = self.parts();
        websocket_key(&parts).ok_or(UpgradeError::NotAnUpgrade)?;
        let identity = AccessKeys::new(KEY, None).unwrap().into();
        validate(&parts, self.path_hub, &identity, &self.config, NOW)
            .now_or_never()
            .unwrap()
    }

    fn refusal(&self) -> Option<UpgradeError> {
        self.validate().err()
    }

    fn new_session_params(&self) -> NewSessionParams {
        match self.validate().map(|handshake| handshake.kind) {
            Ok(UpgradeKind::NewSession(params)) => params,
            Ok(_) => panic!("a recovery"),
            Err(refusal) => panic!("{refusal:?}"),
        }
    }

    fn selection(&self) -> (Subprotocol, Option<String>) {
        let selection = self.validate().unwrap().selection;
        (selection.subprotocol, selection.offered_name)
    }

    fn is_malformed_resume(&self) -> bool {
        matches!(
            self.validate().map(|handshake| handshake.kind),
            Ok(UpgradeKind::MalformedResume)
        )
    }
}

fn token_with(groups: &[&str], validity_seconds: u64, issued_at: u64) -> String {
    let groups: Vec<_> = groups.iter().map(|group| (*group).to_owned()).collect();
    let grant = ClientGrant {
        endpoint: &"http://gw.example".parse().unwrap(),
        hub: "chat",
        user_id: Some("ada"),
        roles: &["webpubsub.sendToGroup".to_owned()],
        groups: &groups,
        validity_seconds,
    };
    AccessKeys::new(KEY, None)
        .unwrap()
        .sign_client_token(&grant, IssueTime::from_unix_seconds(issued_at))
        .unwrap()
}

fn token() -> String {
    token_with(&["g1", "g2"], 60, NOW)
}

fn request_with_token(path_hub: Option<&'static str>, extra_query: &str) -> TestRequest {
    request_for(path_hub, &format!("access_token={}{extra_query}", token()))
}

#[test]
fn a_valid_token_yields_the_new_sessions_parameters() {
    let request = request_with_token(Some("Chat"), "");
    let params = request.new_session_params();
    assert_eq!(params.hub.as_str(), "chat");
    assert_eq!(params.user_id, Some(UserId::new("ada")));
    assert_eq!(params.roles, ["webpubsub.sendToGroup"]);
    assert_eq!(
        params.groups,
        [GroupName::new("g1").unwrap(), GroupName::new("g2").unwrap()]
    );
    assert_eq!(
        request.selection(),
        (Subprotocol::JsonReliable, Some(RELIABLE.to_owned()))
    );
    assert_eq!(
        websocket_key(&request.parts()).unwrap(),
        "dGhlIHNhbXBsZSBub25jZQ=="
    );
}

#[test]
fn a_request_that_is_not_an_upgrade_is_refused_first() {
    let no_upgrade = [
        request_for(None, "").without("upgrade"),
        request_for(None, "").header("upgrade", "h2c"),
        request_for(None, "").header("connection", "keep-alive"),
        request_for(None, "").without("sec-websocket-key"),
        request_for(None, "").header("sec-websocket-key", "abc"),
        request_for(None, "").header("sec-websocket-key", "c2hvcnQ="),
        request_for(None, "").append_header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        request_for(None, "").header("content-length", "21"),
        request_for(None, "").header("transfer-encoding", "chunked"),
        request_for(None, "").header("sec-websocket-version", "8"),
        TestRequest {
            method: Method::POST,
            ..request_for(None, "")
        },
        TestRequest {
            version: Version::HTTP_10,
            ..request_for(None, "")
        },
    ];
    for (number, request) in no_upgrade.iter().enumerate() {
        assert_eq!(
            request.refusal(),
            Some(UpgradeError::NotAnUpgrade),
            "{number}"
        );
    }
    let lists = request_with_token(Some("chat"), "")
        .header("connection", "keep-alive")
        .append_header("connection", "x, UPGRADE")
        .header("upgrade", "h2c, WebSocket");
    assert_eq!(lists.refusal(), None);
}

#[test]
fn the_hub_comes_from_the_path_or_the_query_and_the_path_wins() {
    assert_eq!(
        request_with_token(None, "&hub=chat")
            .new_session_params()
            .hub
            .as_str(),
        "chat"
    );
    assert_eq!(
        request_with_token(Some("chat"), "&hub=other")
            .new_session_params()
            .hub
            .as_str(),
        "chat"
    );
    for missing in [
        request_for(None, ""),
        request_for(None, "hub=+"),
        request_for(Some(" "), "hub=chat"),
    ] {
        assert_eq!(missing.refusal(), Some(UpgradeError::NoHub));
    }
    assert_eq!(
        request_for(Some("a-b"), "").refusal(),
        Some(UpgradeError::BadHub)
    );
    assert_eq!(
        request_for(None, "hub=%FF").refusal(),
        Some(UpgradeError::BadQuery)
    );
    assert_eq!(
        request_with_token(Some("chat"), "&utm=%FF")
            .new_session_params()
            .hub
            .as_str(),
        "chat"
    );
}

#[test]
fn a_valid_token_is_required() {
    assert_eq!(
        request_for(Some("chat"), "").refusal(),
        Some(UpgradeError::NoToken)
    );
    assert_eq!(
        request_for(Some("chat"), "access_token=").refusal(),
        Some(UpgradeError::NoToken)
    );
    assert_eq!(
        request_for(Some("chat"), "access_token=x").refusal(),
        Some(UpgradeError::BadToken(TokenError::Malformed))
    );
    let expired = token_with(&[], 60, NOW - 3600);
    assert_eq!(
        request_for(Some("chat"), &format!("access_token={expired}")).refusal(),
        Some(UpgradeError::BadToken(TokenError::Expired))
    );
    for wrong_audience in [
        request_with_token(Some("other"), ""),
        request_with_token(Some("chat"), "").header("host", "else.example"),
    ] {
        let refusal = wrong_audience.refusal();
        assert!(
            matches!(
                refusal,
                Some(UpgradeError::BadToken(TokenError::WrongAudience(_)))
            ),
            "{refusal:?}"
        );
    }
}

#[test]
fn the_query_wins_over_the_authorization_header() {
    let in_header =
        request_for(Some("chat"), "").header("authorization", &format!("bEARER {}", token()));
    assert_eq!(in_header.refusal(), None);
    let both = request_with_token(Some("chat"), "").header("authorization", "Bearer x");
    assert_eq!(both.refusal(), None);
    let worse = request_for(Some("chat"), "access_token=x")
        .header("authorization", &format!("Bearer {}", token()));
    assert_eq!(
        worse.refusal(),
        Some(UpgradeError::BadToken(TokenError::Malformed))
    );
    for no_bearer in ["Basic x", "Bearer", "Bearer "] {
        let request = request_for(Some("chat"), "").header("authorization", no_bearer);
        assert_eq!(
            request.refusal(),
            Some(UpgradeError::NoToken),
            "{no_bearer}"
        );
    }
}

#[test]
fn an_anonymous_hub_accepts_a_missing_token_but_not_an_invalid_one() {
    let mut config = Config::default();
    config.hubs.insert(
        "open".to_owned(),
        HubOverrides {
            anonymous: true,
            ..HubOverrides::default()
        },
    );
    let request_for = |hub, query| TestRequest {
        config: config.clone(),
        ..request_for(Some(hub), query)
    };
    let params = request_for("OPEN", "").new_session_params();
    assert_eq!(
        (params.user_id, params.roles.len(), params.groups.len()),
        (None, 0, 0)
    );
    assert_eq!(
        request_for("chat", "").refusal(),
        Some(UpgradeError::NoToken)
    );
    let bad = request_for("open", "access_token=x").refusal();
    assert_eq!(bad, Some(UpgradeError::BadToken(TokenError::Malformed)));
}

#[test]
fn a_tokens_groups_are_checked_before_the_raw_parameters() {
    let bad_group = token_with(&["good", " "], 60, NOW);
    let request = request_for(
        Some("chat"),
        &format!("access_token={bad_group}&webpubsub_mode=nonsense"),
    );
    assert_eq!(request.refusal(), Some(UpgradeError::BadGroup));
    assert_eq!(
        request_with_token(Some("chat"), "&webpubsub_mode=nonsense").refusal(),
        Some(UpgradeError::BadMode)
    );
}

#[test]
fn the_first_known_subprotocol_is_selected_in_the_clients_spelling() {
    let offering = |offer: &str| {
        request_with_token(Some("chat"), "")
            .header("sec-websocket-protocol", offer)
            .selection()
    };
    assert_eq!(
        offering("graphql-ws, JSON.WebPubSub.azure.v1, json.reliable.webpubsub.azure.v1"),
        (
            Subprotocol::Json,
            Some("JSON.WebPubSub.azure.v1".to_owned())
        )
    );
    assert_eq!(offering("graphql-ws"), (Subprotocol::Raw, None));
    let none = request_with_token(Some("chat"), "").without("sec-websocket-protocol");
    assert_eq!(none.selection(), (Subprotocol::Raw, None));
    let two_lines = none
        .append_header("sec-websocket-protocol", "a")
        .append_header("sec-websocket-protocol", RELIABLE);
    assert_eq!(
        two_lines.selection(),
        (Subprotocol::JsonReliable, Some(RELIABLE.to_owned()))
    );
}

#[test]
fn a_resume_ignores_the_access_token() {
    let query = "awps_connection_id=c%201&awps_reconnection_token=secret";
    for extra_query in ["", "&access_token=x", "&webpubsub_mode=nonsense"] {
        let handshake = request_for(Some("Chat"), &format!("{query}{extra_query}"))
            .validate()
            .unwrap();
        let UpgradeKind::Resume(params) = handshake.kind else {
            panic!("no recovery")
        };
        assert_eq!(params.hub.as_str(), "chat");
        assert_eq!(params.connection_id.as_str(), "c 1");
        assert_eq!(params.reconnection_token, "secret");
        assert_eq!(handshake.selection.subprotocol, Subprotocol::JsonReliable);
    }
}

#[test]
fn a_reconnection_token_alone_is_not_a_resume() {
    for query in [
        "awps_reconnection_token=t",
        "awps_connection_id=&awps_reconnection_token=t",
    ] {
        assert_eq!(
            request_for(Some("chat"), query).refusal(),
            Some(UpgradeError::NoToken)
        );
        assert_eq!(
            request_with_token(Some("chat"), &format!("&{query}")).refusal(),
            None
        );
    }
}

/// The client would treat an HTTP error as temporary and keep retrying.
#[test]
fn a_malformed_resume_is_still_upgraded() {
    let with_token = "awps_connection_id=c&awps_reconnection_token=t";
    assert!(request_for(Some("chat"), "awps_connection_id=c").is_malformed_resume());
    assert!(
        request_for(
            Some("chat"),
            "awps_connection_id=c&awps_reconnection_token="
        )
        .is_malformed_resume()
    );
    assert!(request_for(Some("no-hub"), with_token).is_malformed_resume());
    for offer in ["json.webpubsub.azure.v1", "graphql-ws"] {
        let request = request_for(Some("chat"), with_token).header("sec-websocket-protocol", offer);
        assert!(request.is_malformed_resume(), "{offer}");
    }
    let strict = request_for(Some("chat"), with_token)
        .header("sec-websocket-protocol", "Json.webpubsub.azure.v1");
    assert_eq!(
        strict.selection().1.as_deref(),
        Some("Json.webpubsub.azure.v1"),
        "else strict clients fail"
    );
}

#[test]
fn raw_frames_are_events_unless_the_query_names_a_group() {
    let publishing = || {
        request_with_token(
            Some("chat"),
            "&webpubsub_mode=sendToGroup&group=g&noEcho=true",
        )
    };
    let target = Some(RawTarget {
        group: GroupName::new("g").unwrap(),
        no_echo: true,
    });
    assert_eq!(
        publishing()
            .without("sec-websocket-protocol")
            .new_session_params()
            .raw_target,
        target
    );
    assert_eq!(
        publishing()
            .header("sec-websocket-protocol", "graphql-ws")
            .new_session_params()
            .raw_target,
        target
    );
    // The client may still turn out to be raw, because the handler can choose the subprotocol.
    assert_eq!(publishing().new_session_params().raw_target, target);
    let events = request_with_token(Some("chat"), "&group=g").without("sec-websocket-protocol");
    assert_eq!(events.new_session_params().raw_target, None);
}

#[test]
fn a_resume_selects_the_reliable_subprotocol_at_any_position() {
    let request = request_for(
        Some("chat"),
        "awps_connection_id=c&awps_reconnection_token=t",
    )
    .header(
        "sec-websocket-protocol",
        "json.webpubsub.azure.v1, json.reliable.webpubsub.azure.v1",
    );
    assert_eq!(request.selection().0, Subprotocol::JsonReliable);
    assert!(!request.is_malformed_resume());
}

#[test]
fn a_refusals_text_does_not_echo_the_token() {
    let request = request_for(Some("chat"), "access_token=my-secret-token");
    let refusal = request.refusal().unwrap();
    assert!(!format!("{refusal} {refusal:?}").contains("my-secret"));
}

#[test]
fn client_errors_and_temporary_failures_have_different_statuses() {
    let statuses = [
        (UpgradeError::NotAnUpgrade, 400),
        (UpgradeError::BadQuery, 400),
        (UpgradeError::TooManyParameters(256), 400),
        (UpgradeError::NoHub, 400),
        (UpgradeError::BadHub, 400),
        (UpgradeError::NoToken, 401),
        (UpgradeError::BadToken(TokenError::Expired), 401),
        (UpgradeError::BadGroup, 400),
        (UpgradeError::TooManyGroups, 400),
        (UpgradeError::BadMode, 400),
        (UpgradeError::Handler(ConnectError::Refused(401)), 401),
        (UpgradeError::Handler(ConnectError::Refused(403)), 403),
        (UpgradeError::Handler(ConnectError::Refused(429)), 429),
        (UpgradeError::Handler(ConnectError::Refused(503)), 503),
        (UpgradeError::Handler(ConnectError::Refused(101)), 500),
        (UpgradeError::Handler(ConnectError::Refused(204)), 500),
        (UpgradeError::Handler(ConnectError::Refused(1000)), 500),
        (UpgradeError::Handler(ConnectError::Failed), 500),
        (
            UpgradeError::Handler(ConnectError::FailedWithStatus(502)),
            502,
        ),
        (UpgradeError::Handler(ConnectError::Busy), 503),
        (UpgradeError::SocketLimit, 503),
        (UpgradeError::Unavailable, 503),
    ];
    for (refusal, status) in statuses {
        assert_eq!(refusal.status(), status, "{refusal:?}");
    }
}
