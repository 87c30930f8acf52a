//! What an event handler sees of the gateway and its clients, and which users it may name.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::support::*;

/// HTTP would change each of these in a header or a path.
const INVALID_USERS: [&str; 7] = ["admin ", " admin", "admin\t", "admin\u{a0}", " ", ".", ".."];
const VALID_USERS: [&str; 4] = ["Ann Lee", "...", ".a", "Zoë"];

/// A gateway whose hub admits anonymous clients, and its `connect` handler.
struct Application {
    site: Site,
    _handler: AbortOnDropHandle<std::io::Result<()>>,
}

impl Application {
    async fn start(settings: &str, handler: Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address: SocketAddr = listener.local_addr().unwrap();
        let handler = tokio::spawn(axum::serve(listener, handler).into_future());
        let settings = format!(
            "{settings}\n[hubs.{HUB}]\nanonymous = true\n[[hubs.{HUB}.event_handlers]]\n\
             url_template = 'http://{address}/'\nsystem_events = ['connect']\n"
        );
        Self {
            site: Site::start(Store::Memory, &settings).await,
            _handler: AbortOnDropHandle::new(handler),
        }
    }

    /// Starts with a handler that names the user who is in the client's query.
    async fn naming_users() -> Self {
        let connect = async |body: String| {
            let event: Value = serde_json::from_str(&body).unwrap();
            json!({"userId": event["query"]["name"][0]}).to_string()
        };
        let validate = async || [("webhook-allowed-origin", "*")];
        let handler = Router::new().route("/", post(connect).options(validate));
        Self::start("", handler).await
    }

    fn connector(&self) -> Connector {
        Connector::new(self.site.address()).offer(RELIABLE)
    }
}

#[tokio::test]
async fn a_user_that_http_would_change_is_refused_in_a_token_and_from_a_handler() {
    let application = Application::naming_users().await;
    let statuses = async |user: &str| {
        let with_token = application.connector().token(&Token::user(user));
        let from_handler = application.connector().query("name", user);
        (with_token.status().await, from_handler.status().await)
    };
    for user in INVALID_USERS {
        assert_eq!(statuses(user).await, (401, 500), "{user:?}");
    }
    for user in VALID_USERS {
        assert_eq!(statuses(user).await, (101, 101), "{user:?}");
    }
}

#[tokio::test]
async fn a_handler_finds_the_origin_of_each_event_in_its_own_list() {
    let urls = "public_urls = ['https://example.com:8443', 'http://gateway.default.svc:8080']";
    for (allowed, expected) in [
        ("example.com:8443", "example.com:8443"),
        ("other.net, Gateway.default.svc", "Gateway.default.svc"),
        ("*, example.com", "example.com"),
        ("*", "example.com,gateway.default.svc"),
    ] {
        let connect = async move |headers: HeaderMap| {
            if headers["webhook-request-origin"] == expected {
                StatusCode::NO_CONTENT
            } else {
                StatusCode::FORBIDDEN
            }
        };
        let validate = async move || [("webhook-allowed-origin", allowed)];
        let handler = Router::new().route("/", post(connect).options(validate));
        let application = Application::start(urls, handler).await;
        assert_eq!(application.connector().status().await, 101, "{allowed}");
    }
}

#[tokio::test]
async fn connection_ids_do_not_show_who_shares_an_address() {
    let application = Application::naming_users().await;
    let mut ids = Vec::new();
    for name in ["ada", "bob", "eve", "", "", ""] {
        let connector = application.connector().query("name", name);
        let mut socket = connector.open().await.unwrap();
        socket.read_connected().await;
        ids.push(socket.identity().connection_id);
    }
    for start in [0, 8, 16, 24] {
        let parts: BTreeSet<_> = ids.iter().map(|id| &id[start..start + 8]).collect();
        assert_eq!(parts.len(), ids.len(), "{ids:?}");
    }
}
