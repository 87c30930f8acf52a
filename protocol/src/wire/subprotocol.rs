//! The WebSocket subprotocols and their negotiation.

use minicbor::{Decode, Encode};

/// The format of the messages on a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// JSON in text frames.
    Json,
    /// Protobuf in binary frames.
    Protobuf,
    /// Each frame is just a payload, without a message type or other fields.
    Raw,
}

/// The subprotocol negotiated when a session is opened. It never changes afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum Subprotocol {
    /// `json.webpubsub.azure.v1`
    #[n(0)]
    Json,
    /// `json.reliable.webpubsub.azure.v1`
    #[n(1)]
    JsonReliable,
    /// `protobuf.webpubsub.azure.v1`
    #[n(2)]
    Protobuf,
    /// `protobuf.reliable.webpubsub.azure.v1`
    #[n(3)]
    ProtobufReliable,
    /// No subprotocol, or none that the gateway knows.
    #[n(4)]
    Raw,
}

impl Subprotocol {
    /// Returns true if sessions outlive sockets, messages have sequence ids, and unacknowledged messages are
    /// redelivered.
    pub const fn is_reliable(self) -> bool {
        matches!(self, Self::JsonReliable | Self::ProtobufReliable)
    }

    /// Returns the subprotocol's message format.
    pub const fn encoding(self) -> Encoding {
        match self {
            Self::Json | Self::JsonReliable => Encoding::Json,
            Self::Protobuf | Self::ProtobufReliable => Encoding::Protobuf,
            Self::Raw => Encoding::Raw,
        }
    }

    /// Returns the name on the wire, or `None` for `Raw`.
    pub const fn name(self) -> Option<&'static str> {
        match self {
            Self::Json => Some("json.webpubsub.azure.v1"),
            Self::JsonReliable => Some("json.reliable.webpubsub.azure.v1"),
            Self::Protobuf => Some("protobuf.webpubsub.azure.v1"),
            Self::ProtobufReliable => Some("protobuf.reliable.webpubsub.azure.v1"),
            Self::Raw => None,
        }
    }

    /// Finds a subprotocol by name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        [
            Self::Json,
            Self::JsonReliable,
            Self::Protobuf,
            Self::ProtobufReliable,
        ]
        .into_iter()
        .find(|candidate| {
            candidate
                .name()
                .is_some_and(|spelling| spelling.eq_ignore_ascii_case(name))
        })
    }
}

/// Selects a subprotocol from `offer`, the value of a client's `Sec-WebSocket-Protocol` header. The choice is
/// the first known subprotocol. If `is_resume` is set and a reliable one is offered, the choice is the first
/// reliable one, because only those can resume a session.
///
/// Also returns the client's spelling of the name, which the response must echo because browsers compare it
/// case-sensitively. Returns `None` if no name is known; the client is then raw.
pub fn negotiate(offer: &str, is_resume: bool) -> Option<(Subprotocol, &str)> {
    let supported_offers = || {
        offer
            .split(',')
            .map(str::trim)
            .filter_map(|name| Some((Subprotocol::from_name(name)?, name)))
    };
    if is_resume
        && let Some(reliable) =
            supported_offers().find(|(subprotocol, _)| subprotocol.is_reliable())
    {
        return Some(reliable);
    }
    supported_offers().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_known_name_wins_in_the_clients_own_spelling() {
        assert_eq!(
            negotiate("json.webpubsub.azure.v1", false),
            Some((Subprotocol::Json, "json.webpubsub.azure.v1"))
        );
        assert_eq!(
            negotiate(
                " graphql-ws ,\tJSON.Reliable.webpubsub.azure.v1 , json.webpubsub.azure.v1",
                false
            ),
            Some((
                Subprotocol::JsonReliable,
                "JSON.Reliable.webpubsub.azure.v1"
            ))
        );
    }

    #[test]
    fn unknown_names_alone_leave_the_client_raw() {
        for offer in [
            "",
            ",",
            "graphql-ws",
            "json.webpubsub.azure.v2",
            "json.webpubsub.azure.v1x",
            "null",
        ] {
            assert_eq!(negotiate(offer, false), None, "{offer}");
            assert_eq!(negotiate(offer, true), None, "{offer}");
        }
    }

    #[test]
    fn a_recovery_prefers_the_first_reliable_subprotocol() {
        let offer = "json.webpubsub.azure.v1, protobuf.reliable.webpubsub.azure.v1, json.reliable.webpubsub.azure.v1";
        assert_eq!(
            negotiate(offer, false).map(|(chosen, _)| chosen),
            Some(Subprotocol::Json)
        );
        assert_eq!(
            negotiate(offer, true).map(|(chosen, _)| chosen),
            Some(Subprotocol::ProtobufReliable)
        );
        let unreliable_offer = "x, json.webpubsub.azure.v1";
        assert_eq!(
            negotiate(unreliable_offer, true),
            Some((Subprotocol::Json, "json.webpubsub.azure.v1"))
        );
    }

    #[test]
    fn names_encodings_and_reliability_are_consistent() {
        for (subprotocol, encoding, is_reliable) in [
            (Subprotocol::Json, Encoding::Json, false),
            (Subprotocol::JsonReliable, Encoding::Json, true),
            (Subprotocol::Protobuf, Encoding::Protobuf, false),
            (Subprotocol::ProtobufReliable, Encoding::Protobuf, true),
        ] {
            let name = subprotocol.name().unwrap();
            assert_eq!(Subprotocol::from_name(name), Some(subprotocol));
            assert_eq!(name.contains("reliable"), is_reliable);
            assert_eq!(
                (subprotocol.encoding(), subprotocol.is_reliable()),
                (encoding, is_reliable)
            );
        }
        assert_eq!(Subprotocol::Raw.name(), None);
        assert!(!Subprotocol::Raw.is_reliable());
    }
}
