//! The flood of renewals, whose crowds share their sessions.

use std::sync::Arc;
use std::time::Duration;

use memchr::memmem;
use parking_lot::Mutex;

use super::crowd::{Crowd, Evidence};
use super::requests::{self, ATTACKER, GROUP, attacker, member, upgrade};
use crate::endpoint::Endpoint;
use crate::message::HUB;

const SESSIONS: usize = 100;
/// Just below the default limit of an outbox.
const WAITING_MESSAGES: u64 = 29_000;
const CONNECTED: &str = r#""event":"connected""#;
const RENEWED: &str = r#""event":"renewed""#;

struct Session {
    /// The query parameters that resume it.
    query: String,
    resumes: usize,
}

/// Returns crowds that open sessions, fill their outboxes, and keep resuming them with two tokens in turn. Each token has
/// one of `roles`, and both name the group that the messages are from.
pub fn crowds(endpoint: &Endpoint, roles: [&str; 2]) -> Vec<Crowd> {
    let sessions = Arc::<Mutex<Vec<Session>>>::default();

    let mut openers = Crowd::clients(SESSIONS, member(endpoint, Some(ATTACKER)));
    openers.last_text = Some(CONNECTED);
    openers.returns = false;
    let opened = Arc::clone(&sessions);
    openers.on_read = Box::new(move |_, bytes| opened.lock().extend(parse_connected(bytes)));
    let openers = openers.until(SESSIONS as u64, "sessions", Evidence::Text(CONNECTED));

    let publisher = Crowd::clients(1, attacker(endpoint))
        .requesting(WAITING_MESSAGES, 100, |id| requests::publish(GROUP, 16, id))
        .until_acks(WAITING_MESSAGES);

    let path = format!("/client/hubs/{HUB}");
    let tokens = roles.map(|role| {
        let groups = vec![GROUP.to_owned()];
        endpoint.token(&path, Some(ATTACKER), vec![role.to_owned()], groups)
    });
    let endpoint = endpoint.clone();
    let mut resumers = Crowd::silent(SESSIONS).until(300, "renewals", Evidence::Text(RENEWED));
    resumers.ack_interval = Duration::MAX;
    resumers.last_text = Some(RENEWED);
    resumers.upgrade = Box::new(move |index| {
        let mut sessions = sessions.lock();
        let session = sessions.get_mut(index)?;
        session.resumes += 1;
        let token = &tokens[session.resumes % 2];
        let target = format!("{path}?{}&oncewire_token={token}", session.query);
        Some(upgrade(&endpoint, &target))
    });
    vec![openers, publisher, resumers]
}

/// Returns the session that a `connected` message among `bytes` announces, if there is one.
fn parse_connected(bytes: &[u8]) -> Option<Session> {
    let id = string_after(bytes, r#""connectionId":""#)?;
    let token = string_after(bytes, r#""reconnectionToken":""#)?;
    Some(Session {
        query: format!("awps_connection_id={id}&awps_reconnection_token={token}"),
        resumes: 0,
    })
}

/// Returns the text from after `start` to the next quote.
fn string_after<'a>(bytes: &'a [u8], start: &str) -> Option<&'a str> {
    let index = memmem::find(bytes, start.as_bytes())?;
    let rest = &bytes[index + start.len()..];
    str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()
}
