//! Converts clients' requests and observations into events of the checker's histories.
//!
//! The checker and the protocol crate must not depend on each other. This stateless module connects them, for
//! both the simulation and the soak test.

use oncewire_checker::{
    Acked, Closed, ClosedBy, Event, Membership, Message, Opened, Publish, Quiesced, SequenceAck,
    Socket, UserEvent,
};
use oncewire_protocol::wire::{
    AckError, AckId, GroupName, Message as WireMessage, Payload, Sender, SequenceId, Upstream,
};

/// Returns the event for a request that is about to be sent, or `None` if the checker does not model it.
/// `at_ms` is the time on a monotonic clock, if there is one.
pub fn request(connection: &str, message: &Upstream, at_ms: Option<u64>) -> Option<Event> {
    let connection = connection.to_owned();
    Some(match message {
        Upstream::JoinGroup { group, ack_id, .. } => Event::Join(Membership {
            connection,
            group: group.to_string(),
            ack_id: *ack_id,
        }),
        Upstream::LeaveGroup { group, ack_id } => Event::Leave(Membership {
            connection,
            group: group.to_string(),
            ack_id: *ack_id,
        }),
        Upstream::SendToGroup {
            group,
            payload,
            ack_id,
            no_echo,
            ttl_seconds,
            is_latest,
            ..
        } => Event::Publish(Publish {
            latest: is_latest.then(|| connection.clone()),
            connection,
            group: group.to_string(),
            message: marker_in(payload)?,
            ack_id: *ack_id,
            no_echo: *no_echo,
            ttl_seconds: (*ttl_seconds > 0).then_some(u32::from(*ttl_seconds)),
            lane: None,
            at_ms,
        }),
        Upstream::Event {
            payload, ack_id, ..
        } => Event::UserEvent(UserEvent {
            connection,
            message: marker_in(payload)?,
            ack_id: *ack_id,
        }),
        Upstream::SequenceAck { sequence_id } => Event::SequenceAck(SequenceAck {
            connection,
            sequence_id: *sequence_id,
        }),
        _ => return None,
    })
}

/// Returns the event for a new session, with the groups of its access token.
pub fn opened(
    connection: &str,
    hub: &str,
    reliable: bool,
    groups: &[GroupName],
    observes_sockets: bool,
) -> Event {
    Event::Opened(Opened {
        connection: connection.to_owned(),
        hub: hub.to_owned(),
        reliable,
        groups: groups.iter().map(ToString::to_string).collect(),
        observes_sockets,
        unordered_callbacks: false,
    })
}

/// Returns the event for a session that lost its socket.
pub fn dropped(connection: &str) -> Event {
    Event::Dropped(Socket {
        connection: connection.to_owned(),
    })
}

/// Returns the event for a session that resumed on a new socket.
pub fn resumed(connection: &str) -> Event {
    Event::Resumed(Socket {
        connection: connection.to_owned(),
    })
}

/// Returns the event for a session that ended.
pub fn closed(connection: &str, code: Option<u16>, by: ClosedBy) -> Event {
    Event::Closed(Closed {
        connection: connection.to_owned(),
        code,
        reason: None,
        by: Some(by),
    })
}

/// Returns the event for a received ack.
pub fn acked(connection: &str, ack_id: AckId, error: Option<&AckError>) -> Event {
    Event::Acked(Acked {
        connection: connection.to_owned(),
        ack_id,
        success: error.is_none(),
        error: error.map(|error| error.name.as_str().to_owned()),
        definite: None,
    })
}

/// Returns the event which states that all expected messages should have arrived.
pub fn quiesced(at_ms: Option<u64>) -> Event {
    Event::Quiesced(Quiesced {
        connections: None,
        at_ms,
    })
}

/// Converts a received message. A payload without a marker gets one that nobody published.
pub fn message(
    connection: &str,
    message: &WireMessage,
    sequence_id: Option<SequenceId>,
) -> Message {
    let group = match &message.sender {
        Sender::Group { group, .. } => group.to_string(),
        Sender::Server => "(server)".to_owned(),
    };
    let marker = marker_in(&message.payload).unwrap_or_else(|| "(unknown)".to_owned());
    Message {
        connection: connection.to_owned(),
        group,
        message: marker,
        sequence_id,
    }
}

/// Returns the marker that identifies a payload: the text between its first two `#` characters.
pub fn marker_in(payload: &Payload) -> Option<String> {
    let mut parts = payload.bytes.split(|byte| *byte == b'#');
    parts.next()?;
    String::from_utf8(parts.next()?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::wire::PayloadKind;

    use super::*;

    #[test]
    fn a_marker_is_found_in_every_kind_of_payload() {
        for text in ["#p1-7#xxx", "{\"n\":\"#p1-7#\"}", "\0#p1-7#"] {
            let payload = Payload {
                kind: PayloadKind::Binary,
                bytes: text.to_owned().into(),
            };
            assert_eq!(marker_in(&payload).as_deref(), Some("p1-7"));
        }
        let none = Payload {
            kind: PayloadKind::Text,
            bytes: "no marker".to_owned().into(),
        };
        assert_eq!(marker_in(&none), None);
    }
}
