//! Parses the query string of an upgrade request.

use std::borrow::Cow;
use std::str::FromStr;

use oncewire_core::hub::ResumeOptions;
use oncewire_core::log::{Rewind, RewindError};
use oncewire_protocol::wire::GroupName;
use oncewire_protocol::wire::raw::RawTarget;
use xxhash_rust::xxh3::xxh3_64;

use super::refusal::UpgradeError;
use crate::query::{Parameter, parameters};

/// The most parameters that an upgrade's query may have. Each is passed on to the `connect` handler.
const PARAMETERS_MAX: usize = 256;
/// The minimum length of `oncewire_client`. Whoever guesses that id can hide messages from the client's continuations.
const CLIENT_ID_BYTES_MIN: usize = 16;
/// The start of the names of the parameters that Oncewire adds.
const EXTENSION_PREFIX: &str = "oncewire_";

/// Returns the hash by which a session recognises its access token. It need not resist an attacker: a resume with the
/// same token gains nothing over one without any.
pub(super) fn token_id(token: &str) -> u64 {
    xxh3_64(token.as_bytes())
}

/// The query parameters that the Web PubSub client specification defines, and those of Oncewire.
///
/// Names are case-insensitive. If a parameter occurs several times, the last value wins. An empty value
/// counts as absent, except for `oncewire_rewind`.
#[derive(Default)]
pub(super) struct Query<'a> {
    /// The client's access token.
    pub access_token: Option<Cow<'a, str>>,
    /// The hub name, used if the path has none.
    pub hub: Option<Cow<'a, str>>,
    /// The id of the session to resume. Its presence makes the request a resume.
    pub connection_id: Option<Cow<'a, str>>,
    /// The token that authorizes the resume.
    pub reconnection_token: Option<Cow<'a, str>>,
    /// The `oncewire_token` of a resume: the client's current access token.
    pub oncewire_token: Option<Cow<'a, str>>,
    /// The `webpubsub_mode` of a raw client: `sendEvent` or `sendToGroup`.
    mode: Option<Cow<'a, str>>,
    /// The group to publish to in `sendToGroup` mode.
    group: Option<Cow<'a, str>>,
    /// The `noEcho` parameter. The text `true` means that a client in `sendToGroup` mode does not want its
    /// own messages back.
    no_echo: Option<Cow<'a, str>>,
    /// The `oncewire_rewind` parameter, with which a new session asks for the history of its initial groups.
    /// `parse` stores even an empty or non-UTF-8 value, because the effect depends on the request: a new
    /// session is refused for such a value, while a resume ignores the parameter.
    rewind: Option<Cow<'a, str>>,
    /// The `oncewire_sequence` of a resume: a sequence ack.
    sequence: Option<Cow<'a, str>>,
    /// The `oncewire_received` of a resume: the highest sequence id that the client has received.
    received: Option<Cow<'a, str>>,
    /// The `oncewire_removals` of a resume: the `removals` of the last `renewed` that the client has received.
    removals: Option<Cow<'a, str>>,
    /// True for `oncewire_tombstone=forget` in a resume.
    pub forgets_tombstone: bool,
    /// The `oncewire_client` of a new session: a random id that the client keeps across its sessions.
    client: Option<Cow<'a, str>>,
    /// True for `oncewire_delta=1`, with which a socket asks for `latest` values as deltas.
    pub takes_deltas: bool,
    /// The `oncewire_http` of a request of the HTTP transport.
    http: Option<Cow<'a, str>>,
    /// The `oncewire_subprotocol` with which the HTTP transport opens a socket.
    pub subprotocol: Option<Cow<'a, str>>,
    /// The names of the ignored parameters that begin with `oncewire_`. They are probably mistakes.
    pub unknown: Vec<Cow<'a, str>>,
}

impl<'a> Query<'a> {
    /// Parses a percent-encoded query string, ignoring unknown parameters.
    ///
    /// # Errors
    /// Fails if there are more than `PARAMETERS_MAX` parameters, or if the value of a known one other than
    /// `oncewire_rewind` is not UTF-8.
    pub(super) fn parse(query: &'a str) -> Result<Self, UpgradeError> {
        let mut parsed = Self::default();
        for (index, parameter) in parameters(query).enumerate() {
            if index == PARAMETERS_MAX {
                return Err(UpgradeError::TooManyParameters(PARAMETERS_MAX));
            }
            let Parameter {
                name,
                value,
                is_utf8,
            } = parameter;
            if name.eq_ignore_ascii_case("oncewire_rewind") {
                parsed.rewind = Some(value);
            } else if name.eq_ignore_ascii_case("oncewire_tombstone")
                && value.eq_ignore_ascii_case("forget")
            {
                parsed.forgets_tombstone = true;
            } else if name.eq_ignore_ascii_case("oncewire_delta") && value == "1" {
                parsed.takes_deltas = true;
            } else if let Some(field) = parsed.field_mut(&name) {
                if !is_utf8 {
                    return Err(UpgradeError::BadQuery);
                }
                *field = if value.is_empty() { None } else { Some(value) };
            } else if is_extension(&name) {
                parsed.unknown.push(name);
            }
        }
        Ok(parsed)
    }

    fn field_mut(&mut self, name: &str) -> Option<&mut Option<Cow<'a, str>>> {
        let fields = [
            ("access_token", &mut self.access_token),
            ("hub", &mut self.hub),
            ("awps_connection_id", &mut self.connection_id),
            ("awps_reconnection_token", &mut self.reconnection_token),
            ("webpubsub_mode", &mut self.mode),
            ("group", &mut self.group),
            ("noEcho", &mut self.no_echo),
            ("oncewire_token", &mut self.oncewire_token),
            ("oncewire_sequence", &mut self.sequence),
            ("oncewire_received", &mut self.received),
            ("oncewire_removals", &mut self.removals),
            ("oncewire_client", &mut self.client),
            ("oncewire_http", &mut self.http),
            ("oncewire_subprotocol", &mut self.subprotocol),
        ];
        let (_, field) = fields
            .into_iter()
            .find(|(expected, _)| name.eq_ignore_ascii_case(expected))?;
        Some(field)
    }

    /// Returns true if the client only wants to know whether a WebSocket gets through.
    pub(super) fn is_check(&self) -> bool {
        self.connection_id.as_deref() == Some("check") && self.reconnection_token.is_none()
    }

    /// Returns the rewind for the groups that a new session starts in, if the client asks for one.
    pub(super) fn rewind(&self) -> Result<Option<Rewind>, RewindError> {
        self.rewind.as_deref().map(Rewind::parse).transpose()
    }

    /// Returns the id in `oncewire_client`, if there is one.
    pub(super) fn client_id(&self) -> Result<Option<String>, UpgradeError> {
        match self.client.as_deref() {
            Some(id) if id.len() < CLIENT_ID_BYTES_MIN => {
                Err(UpgradeError::BadParameter("oncewire_client"))
            }
            id => Ok(id.map(str::to_owned)),
        }
    }

    /// Parses the optional parameters of a resume: `oncewire_sequence`, `oncewire_received`,
    /// `oncewire_token` and `oncewire_removals`.
    pub(super) fn resume_options(&self) -> Result<ResumeOptions, UpgradeError> {
        Ok(ResumeOptions {
            acknowledges_slowly: false,
            retries_late: false,
            acknowledged: number(self.sequence.as_deref(), "oncewire_sequence")?,
            received: number(self.received.as_deref(), "oncewire_received")?,
            token_id: self.oncewire_token.as_deref().map(token_id),
            seen_removals: number(self.removals.as_deref(), "oncewire_removals")?,
        })
    }

    /// Returns the group that a raw client's frames are published to, or `None` if they go to the
    /// application's event handler. A raw client is one without a Web PubSub subprotocol. `group` and
    /// `noEcho` are validated only in `sendToGroup` mode.
    pub(super) fn raw_target(&self) -> Result<Option<RawTarget>, UpgradeError> {
        let equals = |text: &str, expected: &str| text.eq_ignore_ascii_case(expected);
        match self.mode.as_deref() {
            None => return Ok(None),
            Some(mode) if equals(mode, "sendEvent") => return Ok(None),
            Some(mode) if equals(mode, "sendToGroup") => {}
            Some(_) => return Err(UpgradeError::BadMode),
        }
        let group = GroupName::new(self.group.as_deref().unwrap_or_default())
            .map_err(|_| UpgradeError::BadMode)?;
        let no_echo = match self.no_echo.as_deref() {
            None => false,
            Some(text) if equals(text, "false") => false,
            Some(text) if equals(text, "true") => true,
            Some(_) => return Err(UpgradeError::BadMode),
        };
        Ok(Some(RawTarget { group, no_echo }))
    }
}

/// Returns true if a parameter's name has the prefix of Oncewire's extensions.
fn is_extension(name: &str) -> bool {
    let prefix = name.get(..EXTENSION_PREFIX.len());
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(EXTENSION_PREFIX))
}

/// Parses the value of the parameter `name` as a number.
fn number<T: FromStr>(text: Option<&str>, name: &'static str) -> Result<Option<T>, UpgradeError> {
    text.map(str::parse)
        .transpose()
        .map_err(|_| UpgradeError::BadParameter(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(query: &str) -> Query<'_> {
        Query::parse(query).unwrap()
    }

    #[test]
    fn a_client_id_must_be_too_long_to_guess() {
        let id = "x".repeat(CLIENT_ID_BYTES_MIN);
        let client = |id: &str| parsed(&format!("oncewire_client={id}")).client_id();
        assert_eq!(client(&id), Ok(Some(id.clone())));
        assert_eq!(
            client(&id[1..]),
            Err(UpgradeError::BadParameter("oncewire_client"))
        );
        assert_eq!(client(""), Ok(None));
    }

    #[test]
    fn names_are_case_insensitive_and_the_last_value_wins() {
        let query = parsed("ACCESS_token=a&hub=x&Access_Token=b&HUB=y&awps_connection_ID=c");
        assert_eq!(query.access_token.as_deref(), Some("b"));
        assert_eq!(query.hub.as_deref(), Some("y"));
        assert_eq!(query.connection_id.as_deref(), Some("c"));
        assert_eq!(query.reconnection_token, None);
    }

    #[test]
    fn an_empty_value_counts_as_absent_even_after_another_value() {
        let query = parsed("awps_connection_id=&access_token=a&access_token=&hub");
        assert_eq!(
            (query.connection_id, query.access_token, query.hub),
            (None, None, None)
        );
    }

    #[test]
    fn values_are_decoded_once() {
        let query = parsed("hub=a%5B1%5D&awps_reconnection_token=x%2541+y&other=%FF");
        assert_eq!(query.hub.as_deref(), Some("a[1]"));
        assert_eq!(query.reconnection_token.as_deref(), Some("x%41 y"));
    }

    #[test]
    fn a_known_parameter_must_be_utf_8_even_if_a_later_value_overrides_it() {
        for name in [
            "access_token",
            "HUB",
            "awps_connection_id",
            "awps_reconnection_token",
            "webpubsub_mode",
            "group",
            "noecho",
        ] {
            let query = format!("{name}=a%C3&{name}=b");
            assert_eq!(
                Query::parse(&query).err(),
                Some(UpgradeError::BadQuery),
                "{query}"
            );
        }
        assert!(Query::parse("group%FF=a").is_ok());
    }

    #[test]
    fn the_number_of_parameters_is_limited() {
        let query = "a&".repeat(PARAMETERS_MAX - 1) + "hub=chat";
        assert_eq!(Query::parse(&query).unwrap().hub.unwrap(), "chat");
        let refusal = Query::parse(&(query + "&b")).err();
        assert_eq!(
            refusal,
            Some(UpgradeError::TooManyParameters(PARAMETERS_MAX))
        );
    }

    #[test]
    fn raw_parameters_are_validated_only_in_send_to_group_mode() {
        for events in [
            "",
            "webpubsub_mode=",
            "webpubsub_mode=SENDEVENT&group=&noEcho=perhaps",
            "group=%20&noEcho=perhaps",
            "group=g&noEcho=true",
        ] {
            assert_eq!(parsed(events).raw_target(), Ok(None), "{events}");
        }
        for (query, no_echo) in [
            ("webpubsub_mode=sendToGroup&group=g", false),
            ("webpubsub_mode=SendToGroup&group=g&noEcho=", false),
            (
                "webpubsub_mode=sendtogroup&group=%20&group=g&noecho=TRUE",
                true,
            ),
            (
                "webpubsub_mode=sendToGroup&group=g&noEcho=true&noEcho=False",
                false,
            ),
        ] {
            let group = GroupName::new("g").unwrap();
            assert_eq!(
                parsed(query).raw_target(),
                Ok(Some(RawTarget { group, no_echo })),
                "{query}"
            );
        }
        let long = format!("webpubsub_mode=sendToGroup&group={}", "g".repeat(1025));
        for bad in [
            "webpubsub_mode=publish",
            "webpubsub_mode=sendToGroup",
            "webpubsub_mode=sendToGroup&group=",
            "webpubsub_mode=sendToGroup&group=%20",
            "webpubsub_mode=sendToGroup&group=g&noEcho=1",
            &long,
        ] {
            assert_eq!(
                parsed(bad).raw_target(),
                Err(UpgradeError::BadMode),
                "{bad}"
            );
        }
    }
}
