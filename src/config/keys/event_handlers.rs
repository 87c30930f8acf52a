//! Settings for event handlers: the application's HTTP endpoints that receive session and user events.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use oncewire_protocol::wire::EventName;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ConfigWarning, Secret, UrlTemplate};

/// One `[[hubs."name".event_handlers]]` section. The field names are the configuration keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct EventHandler {
    /// Where its requests go: an absolute `http` or `https` URL. No default. In path and query, not in the host, `{hub}`
    /// stands for the hub, `{event}` for the event's name (`validate` when the gateway asks for leave to send, see
    /// [`EventHandler::abuse_protection`]) and `{file:PATH}`, `{env:NAME}` or `{credential:NAME}` for a secret;
    /// values are percent-escaped. Any other brace is written as `%7B` or `%7D`. HTTP/2 is spoken over TLS where the
    /// handler offers it, else HTTP/1.1; redirects are not followed. Danger: over plain `http` everything that clients
    /// send can be read on the way. Example: `"https://app.example.com/hooks/{hub}/{event}"`.
    pub url_template: UrlTemplate,

    /// Which user events it takes: `*` for all, a name, or several with commas between; case makes no difference.
    /// Default none. Example: `"*"`.
    #[serde(default)]
    pub user_event_pattern: Option<UserEventPattern>,

    /// Which events of sessions it takes: `connect` (asked before a session begins), `connected`, `disconnected`.
    /// Default none. Cost: with `connect` each new session waits for the handler.
    #[serde(default)]
    pub system_events: Vec<SystemEvent>,

    /// Whether the handler is asked, before the first event and then again each minute, if it wants events of this gateway
    /// (`WebHook-Allowed-Origin`). Default `true`. Danger: without it a wrong URL sends requests to a server that did not
    /// ask for them.
    #[serde(default = "yes")]
    pub abuse_protection: bool,

    /// How long one event may take, in seconds, with all attempts and the reading of the answer. Default 100, 1 to 600.
    /// Cost: the client's later requests wait as long. Danger: a client that waits for `connect` may give up earlier;
    /// [`Config::handshake_timeout_seconds`](super::Config::handshake_timeout_seconds) does not count meanwhile.
    #[serde(default = "timeout_seconds")]
    pub timeout_seconds: u64,

    /// How long to wait before each further attempt, in seconds: after a network error, 408 or a status from 500. Default
    /// `[1, 3, 5]`; at most 10 entries of 0 to 60; `[]` for a single attempt. Cost: while a handler is down, each event
    /// waits for all of them before it fails. An attempt that is repeated has the same `ce-id`, by which the handler can
    /// tell.
    #[serde(default = "retry_after_seconds")]
    pub retry_after_seconds: Vec<u64>,

    /// How many events may be under way to it at once; then `connect` is refused with 503, and a user event as if the
    /// handler had failed. Default 4,096, 1 to 100,000. Cost: with HTTP/1.1 a connection, and so a descriptor, each, on
    /// both sides.
    #[serde(default = "requests_max")]
    pub requests_max: usize,

    /// A token that is sent with each event as `Authorization: Bearer`. No default.
    #[serde(default, deserialize_with = "bearer_token")]
    pub bearer_token: Option<Secret>,

    /// File with the certificates, in PEM, of the authorities that may vouch for the handler's `https`. Default: those that
    /// the system trusts. It is read at the start, and when the settings of this handler change.
    #[serde(default)]
    pub tls_ca: Option<PathBuf>,
}

/// The user events that a handler receives.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum UserEventPattern {
    /// All.
    All,
    /// Those of these names, which are in lower case.
    Names(Vec<String>),
}

/// A session lifecycle event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SystemEvent {
    /// A session would begin: the handler is asked.
    Connect,
    /// A session has begun.
    Connected,
    /// A session is over.
    Disconnected,
}

/// The effect on a session when its user event is not handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventFailure {
    /// It goes on, and its client is told in the acknowledgement.
    #[default]
    Ack,
    /// It is closed.
    Close,
}

/// An error from parsing a `user_event_pattern`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadUserEventPattern {
    /// The pattern or one of its comma-separated items is empty.
    #[error("an event's name is missing: for no user events leave the key out")]
    NoName,
    /// The pattern contains `?`, a backslash, or a `*` that does not stand alone.
    #[error("* stands for all user events and only alone: wildcards inside names are not supported")]
    Wildcard,
    /// An item is not a valid event name.
    #[error("{0:?} is no event's name: a letter, then letters, digits, _, . or -")]
    BadName(String),
}

impl UserEventPattern {
    /// Returns true if the pattern matches the event name, ignoring ASCII case.
    pub fn matches(&self, event: &str) -> bool {
        match self {
            Self::All => true,
            Self::Names(names) => names.iter().any(|name| name.eq_ignore_ascii_case(event)),
        }
    }
}

impl Serialize for UserEventPattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::All => serializer.serialize_str("*"),
            Self::Names(names) => serializer.serialize_str(&names.join(",")),
        }
    }
}

impl TryFrom<String> for UserEventPattern {
    type Error = BadUserEventPattern;

    fn try_from(text: String) -> Result<Self, BadUserEventPattern> {
        if text.trim() == "*" {
            return Ok(Self::All);
        }
        let name = |item: &str| {
            if item.is_empty() {
                return Err(BadUserEventPattern::NoName);
            }
            if item.contains(['*', '?', '\\']) {
                return Err(BadUserEventPattern::Wildcard);
            }
            EventName::new(item).map_err(|_| BadUserEventPattern::BadName(item.to_owned()))?;
            Ok(item.to_ascii_lowercase())
        };
        text.split(',').map(|item| name(item.trim())).collect::<Result<_, _>>().map(Self::Names)
    }
}

/// Returns the key, value and allowed range of each numeric setting. `prefix` is the handler's key prefix.
pub(super) fn numeric_settings(
    prefix: &str,
    handler: &EventHandler,
) -> impl Iterator<Item = (String, u64, RangeInclusive<u64>)> {
    let delays = &handler.retry_after_seconds;
    let scalar_settings = [
        ("timeout_seconds", handler.timeout_seconds, 1..=600),
        ("retry_after_seconds (entries)", delays.len() as u64, 0..=10),
        ("requests_max", handler.requests_max as u64, 1..=100_000),
    ];
    let delay_settings = delays.iter().map(|delay| ("retry_after_seconds", *delay, 0..=60));
    scalar_settings
        .into_iter()
        .chain(delay_settings)
        .map(move |(key, value, range)| (format!("{prefix}{key}"), value, range))
}

/// Returns the warnings for a hub's event handlers. `prefix` is the hub's key prefix.
pub(super) fn warnings(prefix: &str, handlers: &[EventHandler]) -> Vec<ConfigWarning> {
    let mut warnings = Vec::new();
    for (index, handler) in handlers.iter().enumerate() {
        let key = |name: &str| format!("{}{name}", handler_prefix(prefix, index));
        if !handler.abuse_protection {
            warnings.push(ConfigWarning::NoAbuseProtection { key: key("abuse_protection") });
        }
        if handler.bearer_token.is_some() && handler.url_template.is_unencrypted_remote() {
            warnings.push(ConfigWarning::UnencryptedToken { key: key("bearer_token") });
        }
        if !receives_any_event(handler, &handlers[..index]) {
            let key = key("").trim_end_matches('.').to_owned();
            warnings.push(ConfigWarning::UnusedEventHandler { key });
        }
    }
    warnings
}

pub(super) fn handler_prefix(hub_prefix: &str, index: usize) -> String {
    format!("{hub_prefix}event_handlers[{index}].")
}

/// Returns true if `handler` matches an event that no handler in `earlier_handlers` matches.
fn receives_any_event(handler: &EventHandler, earlier_handlers: &[EventHandler]) -> bool {
    let receives_system_event =
        |event: &SystemEvent| !earlier_handlers.iter().any(|other| other.system_events.contains(event));
    let patterns = || earlier_handlers.iter().filter_map(|other| other.user_event_pattern.as_ref());
    let receives_user_event = match &handler.user_event_pattern {
        None => false,
        Some(UserEventPattern::All) => !patterns().any(|pattern| *pattern == UserEventPattern::All),
        Some(UserEventPattern::Names(names)) => {
            names.iter().any(|name| !patterns().any(|pattern| pattern.matches(name)))
        }
    };
    receives_user_event || handler.system_events.iter().any(receives_system_event)
}

fn yes() -> bool {
    true
}

fn timeout_seconds() -> u64 {
    100
}

fn retry_after_seconds() -> Vec<u64> {
    vec![1, 3, 5]
}

fn requests_max() -> usize {
    4096
}

fn bearer_token<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Secret>, D::Error> {
    let token = Secret::deserialize(deserializer)?;
    let is_empty = token.expose().is_empty() && token.problem().is_none();
    if is_empty || !token.expose().bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(D::Error::custom("a token must be printable ASCII without blanks"));
    }
    Ok(Some(token))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, ConfigError, Overrides};

    fn read(handlers: &str) -> Result<Config, ConfigError> {
        Config::from_toml(handlers, Overrides::default())
    }

    /// Parses a handler section of the hub `chat` with these additional keys.
    fn handler(keys: &str) -> Result<EventHandler, String> {
        let text =
            format!("[[hubs.\"chat\".event_handlers]]\nurl_template = \"http://127.0.0.1:3000/\"\n{keys}");
        let config = read(&text).map_err(|error| error.to_string())?;
        Ok(config.hubs["chat"].event_handlers[0].clone())
    }

    fn pattern(text: &str) -> Result<UserEventPattern, BadUserEventPattern> {
        text.to_owned().try_into()
    }

    #[test]
    fn omitted_keys_have_the_documented_defaults() {
        let handler = handler("").unwrap();
        assert_eq!(handler.user_event_pattern, None);
        assert_eq!(handler.system_events, []);
        assert!(handler.abuse_protection);
        assert_eq!((handler.timeout_seconds, handler.requests_max), (100, 4096));
        assert_eq!(handler.retry_after_seconds, [1, 3, 5]);
        assert_eq!((handler.bearer_token, handler.tls_ca), (None, None));
        assert_eq!(read("").unwrap().hub("chat").on_event_failure, EventFailure::Ack);
    }

    #[test]
    fn every_key_can_be_set_and_the_order_of_the_file_is_kept() {
        // Cargo sets the variable for its tests.
        let config = read(
            r#"
            [hubs."Chat"]
            on_event_failure = "close"
            [[hubs."Chat".event_handlers]]
            url_template = "https://first.example/{event}?code={env:CARGO_PKG_NAME}"
            user_event_pattern = "order.placed, Order.Paid"
            system_events = ["connect", "connected", "disconnected"]
            abuse_protection = false
            timeout_seconds = 7
            retry_after_seconds = []
            requests_max = 8
            bearer_token = "{env:CARGO_PKG_NAME}"
            tls_ca = "/etc/ca.pem"
            [[hubs."Chat".event_handlers]]
            url_template = "http://second.example/"
            user_event_pattern = "*"
            "#,
        )
        .unwrap();
        let [first, second] = &*config.hubs["chat"].event_handlers else { panic!("two handlers") };
        let url = first.url_template.for_hub("chat").unwrap().for_event("e");
        assert_eq!(url, "https://first.example/e?code=oncewire");
        let names = ["order.placed", "order.paid"].map(str::to_owned).to_vec();
        assert_eq!(first.user_event_pattern, Some(UserEventPattern::Names(names)));
        let all = [SystemEvent::Connect, SystemEvent::Connected, SystemEvent::Disconnected];
        assert_eq!(first.system_events, all);
        assert!(!first.abuse_protection);
        assert_eq!((first.timeout_seconds, first.requests_max), (7, 8));
        assert_eq!(first.retry_after_seconds, [0_u64; 0]);
        assert_eq!(first.bearer_token.as_ref().map(Secret::expose), Some("oncewire"));
        assert_eq!(first.tls_ca, Some("/etc/ca.pem".into()));
        assert_eq!(second.user_event_pattern, Some(UserEventPattern::All));
        assert_eq!(config.hub("CHAT").on_event_failure, EventFailure::Close);
        assert_eq!(config.hub("other").on_event_failure, EventFailure::Ack);
    }

    #[test]
    fn a_pattern_is_a_star_or_a_list_of_names() {
        assert_eq!(pattern(" * "), Ok(UserEventPattern::All));
        let list = pattern("Chat.say , order-placed").unwrap();
        for (event, expected) in
            [("chat.SAY", true), ("order-placed", true), ("chat", false), ("chat.say.more", false)]
        {
            assert_eq!(list.matches(event), expected, "{event}");
        }
        for (text, error) in [
            ("", BadUserEventPattern::NoName),
            ("a,,b", BadUserEventPattern::NoName),
            ("a,", BadUserEventPattern::NoName),
            ("chat.*", BadUserEventPattern::Wildcard),
            ("**", BadUserEventPattern::Wildcard),
            ("a,*", BadUserEventPattern::Wildcard),
            ("c?at", BadUserEventPattern::Wildcard),
            ("two words", BadUserEventPattern::BadName("two words".to_owned())),
            ("1st", BadUserEventPattern::BadName("1st".to_owned())),
        ] {
            assert_eq!(pattern(text), Err(error), "{text:?}");
        }
    }

    #[test]
    fn invalid_values_are_refused_by_key() {
        for (keys, part) in [
            ("user_event_pattern = \"a.*\"", "event_handlers[0].user_event_pattern: * stands for all"),
            ("system_events = [\"closed\"]", "event_handlers[0].system_events"),
            ("timeout = 5", "unknown key hubs.chat.event_handlers[0].timeout"),
            ("timeout_seconds = 0", "hubs.\"chat\".event_handlers[0].timeout_seconds = 0 is out of range"),
            ("timeout_seconds = 601", "1 to 600"),
            ("requests_max = 0", "1 to 100000"),
            ("requests_max = 100001", "1 to 100000"),
            ("retry_after_seconds = [1, 61]", "retry_after_seconds = 61"),
            ("retry_after_seconds = [0,0,0,0,0,0,0,0,0,0,0]", "retry_after_seconds (entries) = 11"),
            ("bearer_token = \"{env:ONCEWIRE_NOT_SET}\"", "ONCEWIRE_NOT_SET is not set"),
        ] {
            let message = handler(keys).unwrap_err();
            assert!(message.contains(part), "{keys}: {message}");
        }
        for (key, value) in [
            ("timeout_seconds", "600"),
            ("requests_max", "100000"),
            ("retry_after_seconds", "[60, 0, 0, 0, 0, 0, 0, 0, 0, 60]"),
        ] {
            assert!(handler(&format!("{key} = {value}")).is_ok(), "{key}");
        }
        let message = read("[[hubs.chat.event_handlers]]\n").unwrap_err().to_string();
        assert!(message.contains("url_template"), "{message}");
        let message =
            read("[[hubs.chat.event_handlers]]\nurl_template = \"tunnel:///x\"").unwrap_err().to_string();
        assert!(
            message.contains("line 2") && message.contains("url_template: no tunnel is needed"),
            "{message}"
        );
    }

    #[test]
    fn no_output_contains_a_secret() {
        const SECRET: &str = "Zq9hidden";
        for bad in [
            format!("bearer_token = \"{SECRET} \""),
            format!("bearer_token = \"{{env:{SECRET}\""),
            format!("bearer_token = [\"{SECRET}\"]"),
            format!("url_template = \"http://a.example/?code={SECRET}{{\""),
            format!("url_template = \"http://a.example/?code={{{SECRET}}}\""),
            format!("url_template = \"http://u:{SECRET}@a.example/\""),
            format!("url_template = [\"http://a.example/?code={SECRET}\"]"),
        ] {
            let error = read(&format!("[[hubs.chat.event_handlers]]\n{bad}")).unwrap_err();
            let shown = format!("{error} {error:?}");
            assert!(!shown.contains(SECRET), "{shown}");
        }
        let good = read(&format!(
            "[[hubs.chat.event_handlers]]\nurl_template = \"http://a.example/{{env:CARGO_MANIFEST_DIR}}?c={SECRET}\"\n\
             bearer_token = \"{{env:CARGO_MANIFEST_DIR}}\""
        ))
        .unwrap();
        let shown = format!("{good:?} {:?}", good.warnings());
        let value = env!("CARGO_MANIFEST_DIR");
        assert!(!shown.contains(SECRET) && !shown.contains(value), "{shown}");
    }

    #[test]
    fn questionable_handlers_cause_warnings() {
        let warnings = |text: &str| read(text).unwrap().warnings();
        let handler = |url: &str, keys: &str| {
            format!("[[hubs.chat.event_handlers]]\nurl_template = \"{url}\"\n{keys}\n")
        };
        let (local, remote) = ("http://127.0.0.1/", "http://a.example/");
        let (all_events, token) = ("user_event_pattern = \"*\"", "bearer_token = \"{env:CARGO_PKG_NAME}\"");
        let key = |name: &str| format!("hubs.\"chat\".event_handlers[0].{name}");
        assert_eq!(warnings(&handler(local, all_events)), []);
        assert_eq!(warnings(&handler(local, &format!("{all_events}\n{token}"))), []);
        assert_eq!(
            warnings(&handler(remote, &format!("{all_events}\n{token}\nabuse_protection = false"))),
            [
                ConfigWarning::NoAbuseProtection { key: key("abuse_protection") },
                ConfigWarning::UnencryptedToken { key: key("bearer_token") }
            ]
        );
        let idle = |index: usize| ConfigWarning::UnusedEventHandler {
            key: format!("hubs.\"chat\".event_handlers[{index}]"),
        };
        assert_eq!(warnings(&handler(local, "")), [idle(0)]);
        let second = |keys: &str| {
            let first = handler(local, "user_event_pattern = \"a,b\"\nsystem_events = [\"connect\"]");
            warnings(&format!("{first}{}", handler(local, keys)))
        };
        assert_eq!(second("user_event_pattern = \"B\"\nsystem_events = [\"connect\"]"), [idle(1)]);
        assert_eq!(second("user_event_pattern = \"b,c\""), []);
        assert_eq!(second("system_events = [\"connected\"]"), []);
        assert_eq!(second(all_events), []);
    }
}
