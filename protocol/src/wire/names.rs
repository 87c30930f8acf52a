//! Types for names and ids. Names are validated once, on construction. Ids are not validated.

use std::fmt;
use std::sync::Arc;

use super::limits::{
    EVENT_NAME_CHARS_MAX, GROUP_NAME_UTF16_MAX, HUB_NAME_CHARS_MAX, WORKER_NAME_BYTES_MAX,
};
use crate::cbor::stored_as_text;

/// The id that a client gives a request to get an ack. Any `u64`, including 0. The client should reuse an id
/// within a session only to retry a request.
pub type AckId = u64;

/// The metadata key whose value is a message's id in every hub that checks ids. No application that was written
/// for Azure Web PubSub sends it.
pub const MESSAGE_ID_KEY: &str = "oncewire-message-id";
/// The suffix of a companion group. Names that end in it are reserved for presence in every hub.
pub const PRESENCE_SUFFIX: &str = "!presence";

/// The reason why a name is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty or only white space.
    #[error("the name is blank")]
    Blank,
    /// The name exceeds the length limit for its kind.
    #[error("the name is too long")]
    TooLong,
    /// The name contains a character that is not allowed at that position.
    #[error("{character:?} is not allowed at this position: the name must be {allowed}")]
    BadCharacter {
        /// The first invalid character.
        character: char,
        /// A human-readable description of valid names.
        allowed: &'static str,
    },
}

#[cfg(debug_assertions)]
thread_local! {
    static READ_COUNT: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the number of `as_str` calls on this thread. Tests use this count, instead of a clock, to check
/// that the work for a request does not grow with the number of names (R15). Only debug builds count.
#[cfg(debug_assertions)]
pub fn name_read_count() -> usize {
    READ_COUNT.with(std::cell::Cell::get)
}

/// Defines a string type whose clones share one allocation.
macro_rules! shared_name {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                #[cfg(debug_assertions)]
                READ_COUNT.with(|count| count.set(count.get() + 1));
                &self.0
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

shared_name! {
    /// A group name: case-sensitive, not blank, and at most [`GROUP_NAME_UTF16_MAX`] UTF-16 code units long.
    ///
    /// Azure applies these rules to WebSocket clients. Its REST API is stricter: the pattern `^(?!\s+$).+$`
    /// also excludes line feeds. Oncewire accepts line feeds in both, so that the application can address
    /// every group that a client can join.
    GroupName
}
shared_name! {
    /// The name of an event that a client sends to the event handler: a letter, then letters, digits, `_`,
    /// `.` or `-`.
    EventName
}
shared_name! {
    /// The name of a durable subscription. It is case-sensitive, and has the same form as an [`EventName`].
    SubscriptionName
}
shared_name! {
    /// The name by which operators recognize a worker: 1 to [`WORKER_NAME_BYTES_MAX`] bytes, without control
    /// characters. The worker chooses it, and it need not be unique.
    WorkerName
}
shared_name! {
    /// A hub name, converted to lower case because hub names are case-insensitive.
    HubName
}
shared_name! {
    /// A session's id on the wire: opaque to clients, and unique within its hub.
    ConnectionId
}
shared_name! {
    /// The id of a session's user. It is case-sensitive, and the protocol documents no length limit.
    UserId
}
shared_name! {
    /// A publisher's id for one of its streams. It is unique among the open streams of one session.
    StreamId
}

stored_as_text!(GroupName, GroupName::new, "group");
stored_as_text!(SubscriptionName, SubscriptionName::new, "subscription");
stored_as_text!(WorkerName, WorkerName::new, "worker");
stored_as_text!(ConnectionId, ConnectionId::new);
stored_as_text!(UserId, UserId::new);
stored_as_text!(StreamId, StreamId::new);

impl GroupName {
    /// Validates a group name.
    ///
    /// # Errors
    ///
    /// Fails if the name is blank or too long.
    pub fn new(name: &str) -> Result<Self, NameError> {
        // A string never has more UTF-16 code units than UTF-8 bytes, so most names need no counting.
        if name.len() > GROUP_NAME_UTF16_MAX && name.encode_utf16().count() > GROUP_NAME_UTF16_MAX {
            return Err(NameError::TooLong);
        }
        if name.trim().is_empty() {
            return Err(NameError::Blank);
        }
        Ok(Self(name.into()))
    }

    /// Returns true if the name has a wildcard of another service, as in `room.*`, `room/#` (MQTT) or `room.>`
    /// (NATS). Here, such a name is that of one ordinary group.
    pub fn looks_like_pattern(&self) -> bool {
        let name = self.as_str();
        name.contains('*') || name.ends_with("/#") || name.ends_with(".>")
    }
}

impl EventName {
    /// Validates an event name.
    ///
    /// # Errors
    ///
    /// Fails if the name is blank, is too long, or has an invalid character.
    pub fn new(name: &str) -> Result<Self, NameError> {
        let allowed = "a letter (A to Z, a to z), then letters, digits, and _ . -";
        validate_name(name, EVENT_NAME_CHARS_MAX, "_.-", allowed)?;
        Ok(Self(name.into()))
    }

    /// Returns `message`, the event name for a raw client's frames.
    pub fn raw() -> Self {
        Self("message".into())
    }
}

impl SubscriptionName {
    /// Validates a subscription name.
    ///
    /// # Errors
    ///
    /// Fails if the name is blank, is too long, or has an invalid character.
    pub fn new(name: &str) -> Result<Self, NameError> {
        EventName::new(name).map(|EventName(name)| Self(name))
    }
}

impl WorkerName {
    /// Validates a worker's name.
    ///
    /// # Errors
    ///
    /// Fails if the name is empty, is too long, or has a control character.
    pub fn new(name: &str) -> Result<Self, NameError> {
        if name.is_empty() {
            return Err(NameError::Blank);
        }
        if name.len() > WORKER_NAME_BYTES_MAX {
            return Err(NameError::TooLong);
        }
        if let Some(character) = name.chars().find(|character| character.is_control()) {
            let allowed = "free of control characters";
            return Err(NameError::BadCharacter { character, allowed });
        }
        Ok(Self(name.into()))
    }
}

impl HubName {
    /// Validates a hub name and converts it to lower case.
    ///
    /// # Errors
    ///
    /// Fails if the name is blank, is too long, or has an invalid character.
    pub fn new(name: &str) -> Result<Self, NameError> {
        let allowed = "a letter (A to Z, a to z), then letters, digits, and _ ` , . [ ]";
        validate_name(name, HUB_NAME_CHARS_MAX, "_`,.[]", allowed)?;
        Ok(Self(name.to_ascii_lowercase().into()))
    }
}

impl ConnectionId {
    /// Wraps an id without validation. The gateway generates connection ids, and clients only send them back.
    pub fn new(id: &str) -> Self {
        Self(id.into())
    }
}

impl UserId {
    /// Wraps an id without validation. User ids come from access tokens and event handlers.
    pub fn new(id: &str) -> Self {
        Self(id.into())
    }
}

impl StreamId {
    /// Wraps an id without validation. Its length is checked when the stream starts.
    pub fn new(id: &str) -> Self {
        Self(id.into())
    }
}

/// Checks that `name` is an ASCII letter followed by letters, digits or characters from `extra_chars`.
/// `allowed` describes this rule for the error message.
fn validate_name(
    name: &str,
    chars_max: usize,
    extra_chars: &str,
    allowed: &'static str,
) -> Result<(), NameError> {
    if name.trim().is_empty() {
        return Err(NameError::Blank);
    }
    if name.len() > chars_max {
        return Err(NameError::TooLong);
    }
    for (index, character) in name.char_indices() {
        let is_allowed = match index {
            0 => character.is_ascii_alphabetic(),
            _ => character.is_ascii_alphanumeric() || extra_chars.contains(character),
        };
        if !is_allowed {
            return Err(NameError::BadCharacter { character, allowed });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_length_counts_utf16_units() {
        let two_units_each = "\u{1F600}".repeat(GROUP_NAME_UTF16_MAX / 2);
        assert!(GroupName::new(&two_units_each).is_ok());
        assert_eq!(
            GroupName::new(&format!("{two_units_each}x")),
            Err(NameError::TooLong)
        );
        let one_unit_two_bytes = "é".repeat(GROUP_NAME_UTF16_MAX);
        assert!(GroupName::new(&one_unit_two_bytes).is_ok());
        assert_eq!(
            GroupName::new(&format!("{one_unit_two_bytes}é")),
            Err(NameError::TooLong)
        );
    }

    #[test]
    fn blank_groups_are_refused() {
        assert_eq!(GroupName::new(""), Err(NameError::Blank));
        assert_eq!(GroupName::new(" \t\u{3000}"), Err(NameError::Blank));
        assert!(GroupName::new(" a ").is_ok());
    }

    #[test]
    fn a_worker_name_has_1_to_128_bytes_and_no_control_character() {
        let longest = "é".repeat(64);
        assert_eq!(WorkerName::new(&longest).unwrap().as_str(), longest);
        assert!(WorkerName::new("7 @ host/a").is_ok());
        assert_eq!(
            WorkerName::new(&format!("{longest}x")),
            Err(NameError::TooLong)
        );
        assert_eq!(WorkerName::new(""), Err(NameError::Blank));
        for name in ["a\n", "\u{1b}[2J", "a\u{9b}"] {
            let result = WorkerName::new(name);
            assert!(matches!(result, Err(NameError::BadCharacter { .. })));
        }
    }

    #[test]
    fn event_and_hub_names_are_checked_for_characters_and_length() {
        assert!(EventName::new("Order.placed-2_x").is_ok());
        let bad_character = |error| match error {
            NameError::BadCharacter { character, .. } => character,
            error => panic!("{error}"),
        };
        for (bad, character) in [
            ("1st", '1'),
            ("_a", '_'),
            ("a b", ' '),
            ("a/b-", '/'),
            ("é", 'é'),
        ] {
            assert_eq!(
                EventName::new(bad).map_err(bad_character),
                Err(character),
                "{bad}"
            );
        }
        for (bad, character) in [("a-b", '-'), ("a\nb", '\n'), ("[a]", '[')] {
            assert_eq!(
                HubName::new(bad).map_err(bad_character),
                Err(character),
                "{bad}"
            );
        }
        assert!(
            HubName::new("a\nb")
                .unwrap_err()
                .to_string()
                .starts_with("'\\n' is not allowed")
        );
        assert!(EventName::new(&"a".repeat(EVENT_NAME_CHARS_MAX)).is_ok());
        assert_eq!(
            EventName::new(&"a".repeat(EVENT_NAME_CHARS_MAX + 1)),
            Err(NameError::TooLong)
        );
        assert_eq!(
            HubName::new("Chat[1],`x`.y").map(|hub| hub.to_string()),
            Ok("chat[1],`x`.y".to_owned())
        );
        assert_eq!(HubName::new(""), Err(NameError::Blank));
    }
}
