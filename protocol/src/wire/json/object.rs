//! Scans a JSON message once, keeping the raw text of each known property for later parsing.
//!
//! These rules apply to all messages: properties may come in any order, names are case-sensitive, the last of
//! two properties with the same name wins (except inside `metadata`, where that is an error), and unknown
//! properties are ignored but must be valid JSON.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};

use super::document::exceeds_depth;
use super::scanner::Scanner;
use crate::wire::limits::JSON_DEPTH_MAX;
use crate::wire::{DecodeError, Metadata, MetadataBuilder, MetadataError};

/// Defines the `Property` enum and its conversions to and from JSON names.
macro_rules! properties {
    ($($property:ident = $name:literal,)*) => {
        /// A property of any client or gateway message.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Property {
            $($property,)*
        }

        impl Property {
            const COUNT: usize = [$(Self::$property),*].len();

            pub(super) const fn name(self) -> &'static str {
                match self {
                    $(Self::$property => $name,)*
                }
            }

            fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$property),)*
                    _ => None,
                }
            }
        }
    };
}

properties! {
    AckId = "ackId",
    AgeSeconds = "ageSeconds",
    Attempt = "attempt",
    Complete = "complete",
    ConnectionId = "connectionId",
    Credit = "credit",
    Data = "data",
    DataType = "dataType",
    DelaySeconds = "delaySeconds",
    Delivery = "delivery",
    Duplicate = "duplicate",
    EndOfStream = "endOfStream",
    Error = "error",
    Event = "event",
    Executed = "executed",
    ExpectedSequenceId = "expectedSequenceId",
    From = "from",
    FromUserId = "fromUserId",
    Group = "group",
    Groups = "groups",
    Id = "id",
    IdleTimeoutMs = "idleTimeoutMs",
    Interrupted = "interrupted",
    InvocationId = "invocationId",
    KnownFrom = "knownFrom",
    Latest = "latest",
    Lease = "lease",
    Message = "message",
    MessageBytesMax = "messageBytesMax",
    Messages = "messages",
    Metadata = "metadata",
    State = "state",
    Name = "name",
    Named = "named",
    NoEcho = "noEcho",
    Outcome = "outcome",
    Part = "part",
    Parts = "parts",
    Position = "position",
    Reason = "reason",
    ReconnectionToken = "reconnectionToken",
    Removals = "removals",
    Revision = "revision",
    Rewind = "rewind",
    Rewound = "rewound",
    RewoundAfter = "rewoundAfter",
    SequenceId = "sequenceId",
    Settle = "settle",
    Stream = "stream",
    StreamId = "streamId",
    StreamSequenceId = "streamSequenceId",
    Subscription = "subscription",
    Success = "success",
    Target = "target",
    TtlSeconds = "ttlSeconds",
    Type = "type",
    UserErrorCode = "userErrorCode",
    UserId = "userId",
    WaitSeconds = "waitSeconds",
    Worker = "worker",
}

impl Property {
    /// Returns the error that reports this property as missing or invalid.
    pub(super) fn invalid(self) -> DecodeError {
        DecodeError::Property(self.name())
    }
}

/// The raw JSON text of each known property of one object.
pub(super) struct Object<'a>([Option<&'a str>; Property::COUNT]);

impl Default for Object<'_> {
    fn default() -> Self {
        Self([None; Property::COUNT])
    }
}

impl<'a> Object<'a> {
    /// Parses a whole message into `self`, which must be empty. It works in place because an `Object` is too
    /// large to be returned cheaply.
    ///
    /// # Errors
    /// Fails if the message is not a single JSON object, or is nested too deeply.
    pub(super) fn parse(&mut self, message: &'a [u8]) -> Result<(), DecodeError> {
        self.scan(message)?;
        if exceeds_depth(message, JSON_DEPTH_MAX) {
            return Err(DecodeError::TooDeep);
        }
        Ok(())
    }

    /// Like `parse`, but a transaction may exceed the depth limit by two levels: the `messages` array and the
    /// element of that array that holds a payload. Receivers get each message without those two levels, so what
    /// they get is within the limit.
    pub(super) fn parse_request(&mut self, message: &'a [u8]) -> Result<(), DecodeError> {
        self.scan(message)?;
        if exceeds_depth(message, JSON_DEPTH_MAX)
            && (!self.is_transaction() || exceeds_depth(message, JSON_DEPTH_MAX + 2))
        {
            return Err(DecodeError::TooDeep);
        }
        Ok(())
    }

    /// Like `parse`, but without a limit on the depth.
    #[inline]
    pub(super) fn scan(&mut self, message: &'a [u8]) -> Result<(), DecodeError> {
        let text = std::str::from_utf8(message).map_err(|_| DecodeError::Malformed)?;
        Scanner::whole(text, |scanner| self.read(scanner)).ok_or(DecodeError::Malformed)
    }

    /// Stores the known properties of the scanner's next value. Returns `None` if that is not a valid object.
    fn read(&mut self, scanner: &mut Scanner<'a>) -> Option<()> {
        scanner.object(|key, value| {
            if let Some(property) = Property::from_name(&unescape(key)?) {
                self.0[property as usize] = Some(value);
            }
            Some(())
        })
    }

    fn is_transaction(&self) -> bool {
        matches!(self.string(Property::Type), Ok(Some(kind)) if kind.eq_ignore_ascii_case("transaction"))
    }

    /// Returns the raw JSON text of a property, even if it is `null`.
    pub(super) fn text(&self, property: Property) -> Option<&'a str> {
        self.0[property as usize]
    }

    /// Returns the raw JSON text of a property, treating `null` as absent.
    pub(super) fn non_null_text(&self, property: Property) -> Option<&'a str> {
        self.text(property).filter(|text| *text != "null")
    }

    pub(super) fn string(&self, property: Property) -> Result<Option<Cow<'a, str>>, DecodeError> {
        let Some(text) = self.non_null_text(property) else {
            return Ok(None);
        };
        unescape(text).map(Some).ok_or(property.invalid())
    }

    pub(super) fn required_string(&self, property: Property) -> Result<Cow<'a, str>, DecodeError> {
        self.string(property)?.ok_or(property.invalid())
    }

    /// Reads an unsigned 64-bit integer. Only digits are accepted: no sign, fraction or exponent.
    pub(super) fn integer(&self, property: Property) -> Result<Option<u64>, DecodeError> {
        let Some(text) = self.non_null_text(property) else {
            return Ok(None);
        };
        text.parse().map(Some).map_err(|_| property.invalid())
    }

    pub(super) fn required_integer(&self, property: Property) -> Result<u64, DecodeError> {
        self.integer(property)?.ok_or(property.invalid())
    }

    /// Reads an integer as `integer` does, but a number above `u32::MAX` becomes `u32::MAX`.
    pub(super) fn saturating_u32(&self, property: Property) -> Result<Option<u32>, DecodeError> {
        Ok(self
            .integer(property)?
            .map(|number| u32::try_from(number).unwrap_or(u32::MAX)))
    }

    pub(super) fn boolean(&self, property: Property) -> Result<Option<bool>, DecodeError> {
        let Some(text) = self.non_null_text(property) else {
            return Ok(None);
        };
        text.parse().map(Some).map_err(|_| property.invalid())
    }

    pub(super) fn object(&self, property: Property) -> Result<Option<Object<'a>>, DecodeError> {
        let Some(text) = self.non_null_text(property) else {
            return Ok(None);
        };
        let mut object = Object::default();
        Scanner::whole(text, |scanner| object.read(scanner)).ok_or(property.invalid())?;
        Ok(Some(object))
    }

    /// Calls `visit` for each element of an array of objects, one at a time, so that a long array needs no
    /// more memory than a short one. A missing or `null` property counts as an empty array.
    pub(super) fn for_each_object(
        &self,
        property: Property,
        mut visit: impl FnMut(&Object<'a>) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        let Some(text) = self.non_null_text(property) else {
            return Ok(());
        };
        let mut result = Ok(());
        let read_element = |scanner: &mut Scanner<'a>| {
            let mut object = Object::default();
            object.read(scanner)?;
            if result.is_ok() {
                result = visit(&object);
            }
            Some(())
        };
        Scanner::whole(text, |scanner| scanner.array(read_element)).ok_or(property.invalid())?;
        result
    }

    pub(super) fn metadata(&self, property: Property) -> Result<Option<Metadata>, DecodeError> {
        self.metadata_with(property, MetadataBuilder::default())
    }

    /// Like `metadata`, with the rules of `builder`.
    pub(super) fn metadata_with(
        &self,
        property: Property,
        builder: MetadataBuilder,
    ) -> Result<Option<Metadata>, DecodeError> {
        let Some(text) = self.non_null_text(property) else {
            return Ok(None);
        };
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let metadata = deserializer
            .deserialize_map(MetadataVisitor(builder))
            .map_err(|_| property.invalid())?;
        Ok(Some(metadata?))
    }
}

/// Returns the content of a JSON string. `text` must be valid JSON. Returns `None` if it is not a string, or
/// contains an unpaired surrogate: a `\u` escape for only one half of a UTF-16 pair.
pub(super) fn unescape(text: &str) -> Option<Cow<'_, str>> {
    let content = text.strip_prefix('"')?.strip_suffix('"')?;
    if memchr::memchr(b'\\', content.as_bytes()).is_some() {
        serde_json::from_str(text).ok().map(Cow::Owned)
    } else {
        Some(Cow::Borrowed(content))
    }
}

/// Like `unescape`, but replaces each unpaired surrogate with U+FFFD. JavaScript's `slice` can split a
/// surrogate pair, and that should not close the publisher's connection.
pub(super) fn unescape_lossy(text: &str) -> Option<Cow<'_, str>> {
    unescape(text).or_else(|| {
        let LossyString(text) = serde_json::from_str(text).ok()?;
        Some(Cow::Owned(text))
    })
}

/// A string in which each unpaired surrogate has been replaced with U+FFFD.
struct LossyString(String);

impl<'de> Deserialize<'de> for LossyString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LossyStringVisitor;

        impl Visitor<'_> for LossyStringVisitor {
            type Value = LossyString;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            /// The parser passes an unpaired surrogate as three bytes, encoded like a UTF-8 character.
            fn visit_bytes<E: Error>(self, mut bytes: &[u8]) -> Result<LossyString, E> {
                let mut text = String::with_capacity(bytes.len());
                loop {
                    match std::str::from_utf8(bytes) {
                        Ok(valid_tail) => {
                            text.push_str(valid_tail);
                            return Ok(LossyString(text));
                        }
                        Err(error) => {
                            let (valid, invalid_tail) = bytes.split_at(error.valid_up_to());
                            text.push_str(std::str::from_utf8(valid).map_err(E::custom)?);
                            text.push(char::REPLACEMENT_CHARACTER);
                            bytes = invalid_tail.get(SURROGATE_BYTES..).unwrap_or_default();
                        }
                    }
                }
            }
        }

        deserializer.deserialize_bytes(LossyStringVisitor)
    }
}

/// The length of an unpaired surrogate when encoded like a UTF-8 character, in bytes.
const SURROGATE_BYTES: usize = 3;

/// Validates a JSON object of strings as metadata. Duplicate keys are an error here.
struct MetadataVisitor(MetadataBuilder);

impl<'de> Visitor<'de> for MetadataVisitor {
    type Value = Result<Metadata, MetadataError>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        #[derive(serde::Deserialize)]
        struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

        let Self(mut metadata) = self;
        let mut result = Ok(());
        while let Some((Text(key), Text(value))) = map.next_entry()? {
            if result.is_ok() {
                result = metadata.insert(&key, &value);
            }
        }
        Ok(result.map(|()| metadata.build()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::value::RawValue;

    use super::*;

    #[test]
    fn scanning_agrees_with_serde_json_after_any_two_edits() {
        let pieces = [
            "",
            "{",
            "}",
            "[",
            "]",
            ",",
            ":",
            "\"",
            "\\",
            " ",
            "\r\n\t",
            "\x0c",
            "é",
            "-1.5",
            "null",
            r#""\u0069d""#,
            r#""\ud83d""#,
            r#""id":[{}],"#,
        ];
        let original = [
            "",
            "{",
            r#""id""#,
            ":",
            "7",
            ",",
            r#""data""#,
            ":",
            r#"{"a":"é"}"#,
            "}",
            "",
        ];
        let edits: Vec<_> = (0..original.len())
            .flat_map(|place| pieces.map(|piece| (place, piece)))
            .collect();
        for first in &edits {
            for second in &edits {
                let mut parts = original;
                parts[first.0] = first.1;
                parts[second.0] = second.1;
                assert_agrees_with_serde_json(&parts.concat());
            }
        }
        for text in ["{}", " { } ", "{,}", r#"{"id":1,}"#, "{1:2}"] {
            assert_agrees_with_serde_json(text);
        }
    }

    fn assert_agrees_with_serde_json(text: &str) {
        let expected = serde_json::from_str::<BTreeMap<String, &RawValue>>(text);
        let mut object = Object::default();
        let result = object.scan(text.as_bytes());
        assert_eq!(result.is_ok(), expected.is_ok(), "{text:?}");
        let Ok(expected) = expected else { return };
        for property in [Property::Id, Property::Data] {
            let value = expected.get(property.name()).map(|value| value.get());
            assert_eq!(object.text(property), value, "{text:?}");
        }
    }

    #[test]
    fn every_property_is_found_by_its_own_name() {
        for name in ["type", "group", "ackId", "metadata", "reconnectionToken"] {
            assert_eq!(Property::from_name(name).map(Property::name), Some(name));
        }
        assert_eq!(Property::from_name("Type"), None);
        assert_eq!(Property::from_name(""), None);
    }

    #[test]
    fn strings_are_borrowed_unless_they_hold_an_escape() {
        assert!(matches!(
            unescape(r#""plain é""#),
            Some(Cow::Borrowed("plain é"))
        ));
        assert!(matches!(unescape(r#""a\u002Fb\n""#), Some(Cow::Owned(text)) if text == "a/b\n"));
        assert_eq!(unescape(r#""\ud83d\ude00""#).as_deref(), Some("\u{1F600}"));
        for not_a_string in [r#""\ud83d""#, "1", "null", "{}"] {
            assert_eq!(unescape(not_a_string), None, "{not_a_string}");
        }
    }

    #[test]
    fn unpaired_surrogates_become_replacement_characters() {
        for (text, expected) in [
            (r#""\ud83d""#, "\u{FFFD}"),
            (r#""a\ude00é""#, "a\u{FFFD}é"),
            (r#""\ud83d\ud83d\ude00\ud83d""#, "\u{FFFD}\u{1F600}\u{FFFD}"),
            (r#""\ud83dx\n\ude00\ud83d""#, "\u{FFFD}x\n\u{FFFD}\u{FFFD}"),
            (r#""\ud83d\ude00""#, "\u{1F600}"),
            (r#""plain""#, "plain"),
        ] {
            assert_eq!(unescape_lossy(text).as_deref(), Some(expected), "{text}");
        }
        for not_a_string in ["1", "null", "{}", "[\"\\ud83d\"]"] {
            assert_eq!(unescape_lossy(not_a_string), None, "{not_a_string}");
        }
    }
}
