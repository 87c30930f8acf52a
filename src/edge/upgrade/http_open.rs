//! Opens a socket over HTTP. It passes the same steps as a WebSocket's upgrade, but gets a key instead of the 101.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{COOKIE, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use oncewire_core::session::{Account, Transport};
use oncewire_protocol::wire::Subprotocol;

use super::{Handshake, Outcome, describe};
use crate::edge::admission::SlotKind;
use crate::edge::http_socket::{allow_origin, success};
use crate::edge::origin::may_use_cookies;
use crate::edge::query::Query;
use crate::edge::refusal::UpgradeError;
use crate::edge::shared::Shared;

/// Responds to a request with `oncewire_http=open`.
pub(super) async fn respond(
    shared: Arc<Shared>,
    path_hub: Option<&str>,
    request: Request,
) -> Response {
    let request_info = describe(&request, path_hub);
    let (mut head, _) = request.into_parts();
    let mut handshake = Handshake::new(&shared, &mut head, request_info);
    handshake.slot_kind = SlotKind::Http;
    let origin = head.headers.get(ORIGIN).cloned();
    let result = Box::pin(accept(&mut handshake, head, path_hub)).await;
    let is_foreign = result == Err(UpgradeError::ForeignOrigin);
    let mut response = result.map(success).unwrap_or_else(|refusal| {
        shared.refusals.report(&refusal, &handshake.request_info);
        refusal.into_response()
    });
    if !is_foreign {
        allow_origin(&mut response, origin);
    }
    response
}

/// Opens or resumes the session, and starts its socket. Returns the body of the response.
async fn accept(
    handshake: &mut Handshake,
    mut head: Parts,
    path_hub: Option<&str>,
) -> Result<Bytes, UpgradeError> {
    let shared = Arc::clone(&handshake.shared);
    offer_subprotocol(&mut head)?;
    if !may_use_cookies(&head.headers, &handshake.config) {
        head.headers.remove(COOKIE);
    }
    // The socket outlives this connection, and one connection can open many. So each needs a permit of its own.
    if let Some(peer) = handshake.request_info.peer {
        let permit = shared.admission.acquire(peer.ip(), true);
        handshake.permit = Some(permit.ok_or(UpgradeError::AddressLimit)?);
    }
    let client = match handshake.attach(&head, path_hub).await? {
        (Outcome::Attached(client), _) => *client,
        (Outcome::ResumeRefused(frames), _) => return Ok([b"\n", &frames[..]].concat().into()),
    };
    client.socket.attachment().set_transport(Transport::Http);
    let account = Account::new(&client.hub, client.socket.principal());
    let (key, connection) = shared.http_sockets.open(account);
    handshake.socket_setup(client, &[]).start_on(connection);
    Ok((key + "\n").into())
}

/// Puts the subprotocol of the query into the header that a WebSocket has for it. A page can't set that header.
fn offer_subprotocol(head: &mut Parts) -> Result<(), UpgradeError> {
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    head.headers.remove(SEC_WEBSOCKET_PROTOCOL);
    let Some(name) = query.subprotocol else {
        return Ok(());
    };
    // The response does not name the choice, so there must be none.
    let known = Subprotocol::from_name(&name).and_then(|_| HeaderValue::from_str(&name).ok());
    let offer = known.ok_or(UpgradeError::BadParameter("oncewire_subprotocol"))?;
    head.headers.insert(SEC_WEBSOCKET_PROTOCOL, offer);
    Ok(())
}
