//! Settings for event handlers: the application's HTTP endpoints that receive session and user events.

use std::time::Duration;

use oncewire_core::log::PresenceKind;
use oncewire_core::session::GroupPattern;
use oncewire_protocol::wire::EventName;
use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::history::deserialize_group_pattern;
use crate::config::{Config, Secret, UrlTemplate};

const DEFAULT_TIMEOUT_SECONDS: u64 = 100;
/// The delay before each retry of an event, if the timeout is at least `DEFAULT_TIMEOUT_SECONDS`.
const RETRY_DELAYS_MS: [u64; 3] = [1000, 3000, 5000];

/// One event handler of a hub.
// Not declared with `table!`, which needs a default for every key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-order" = [
    "url_template", "user_event_pattern", "system_events", "group_presence_events", "group_presence_groups",
    "abuse_protection", "timeout_seconds", "bearer_token"
]))]
pub struct EventHandler {
    /// The event handler's absolute `http` or `https` URL. The path and the query may contain placeholders. The
    /// gateway replaces `{hub}` with the hub's name, and `{event}` with the event's name. For the request that
    /// `abuse_protection` makes, the event's name is `validate`.
    ///
    /// To put a secret into the URL, use the placeholder `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`.
    /// The gateway percent-encodes the values of all placeholders. Write a brace that is not part of a
    /// placeholder as `%7B` or `%7D`.
    ///
    /// The gateway uses HTTP/2 if the event handler offers HTTP/2 over TLS, and otherwise HTTP/1.1. The gateway
    /// does not follow redirects.
    ///
    /// Danger: with plain `http`, everything that clients send travels unencrypted.
    #[schemars(example = &"https://app.example.com/hooks/{hub}/{event}")]
    pub url_template: UrlTemplate,

    /// The user events (custom events that clients send) that this handler receives. Write `*` for all events,
    /// or a comma-separated list of event names. The names are case-insensitive. By default, the handler
    /// receives no user events.
    #[serde(default)]
    #[schemars(required, example = &"*")]
    pub user_event_pattern: Option<UserEventPattern>,

    /// The session lifecycle events that the handler receives.
    ///
    /// Cost: with `connect`, each new session has to wait for the handler's response.
    #[serde(default)]
    pub system_events: Vec<SystemEvent>,

    /// The events that this handler receives when sessions join or leave groups. This key and
    /// `group_presence_groups` are hub rules: each hub stores their values with its data, so that all gateways
    /// agree on them.
    ///
    /// Cost: the gateway stores each event until the handler has received it.
    #[serde(default)]
    pub group_presence_events: Vec<PresenceEvent>,

    /// The groups for which this handler receives `group_presence_events`. Give a group's name, or a pattern
    /// with the same wildcards as in roles. `**` matches all groups.
    #[serde(
        default = "default_group_presence_groups",
        deserialize_with = "deserialize_group_pattern"
    )]
    pub group_presence_groups: String,

    /// Makes the gateway ask the handler whether it accepts events from this gateway. The handler agrees with
    /// the response header `WebHook-Allowed-Origin`. The gateway asks before it sends the first event, and then
    /// once a minute.
    ///
    /// Danger: if you turn this check off and the URL is wrong, the gateway sends events to a server that does
    /// not expect them.
    #[serde(default = "default_abuse_protection")]
    pub abuse_protection: bool,

    /// Time limit for one event, in seconds, including all retries and reading the response.
    ///
    /// The gateway retries an event after a network error, status 408, or a status of 500 or above. The delays
    /// before the retries are 1, 3 and 5 seconds. If the time limit is below 100 seconds, the delays shrink in
    /// proportion: with a limit of 50, they are half as long. A retry has the same `ce-id` header as the first
    /// attempt, so the handler can detect duplicates.
    ///
    /// For `connected`, `disconnected`, `joined` and `left` events, the gateway also retries after status 429,
    /// and waits as long as the header `Retry-After` says, up to 60 seconds.
    ///
    /// Cost: while the gateway waits for the handler, the later requests of the same client wait too.
    ///
    /// Danger: a connecting client may give up before the time limit of its `connect` event is over.
    /// `request_timeout_seconds` does not shorten the client's wait, because that limit excludes the time that
    /// the gateway waits for the `connect` handler.
    #[serde(default = "default_timeout_seconds")]
    #[schemars(range(min = 1, max = 600))]
    pub timeout_seconds: u64,

    /// A token that the gateway sends to the handler with each event, in the header `Authorization: Bearer`.
    #[serde(default, deserialize_with = "deserialize_bearer_token")]
    #[schemars(required, example = &"{file:/etc/oncewire/bearer-token}")]
    pub bearer_token: Option<Secret>,
}

/// The user events that a handler receives.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "String")]
pub enum UserEventPattern {
    /// Every user event.
    All,
    /// The events with these names, in lower case.
    Names(Vec<String>),
}

/// A session lifecycle event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SystemEvent {
    /// A client wants to start a session. The handler accepts or rejects it.
    Connect,
    /// A session has started.
    Connected,
    /// A session has ended.
    Disconnected,
}

/// An error from parsing a `user_event_pattern`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadUserEventPattern {
    /// The pattern or one of its comma-separated items is empty.
    #[error("an event name is missing: to receive no user events, omit the key")]
    NoName,
    /// The pattern contains `?`, a backslash, or a `*` that does not stand alone.
    #[error(
        "* matches all user events and must be used alone: wildcards inside names are not supported"
    )]
    Wildcard,
    /// An item is not a valid event name.
    #[error("{0:?} is not a valid event name: use a letter, then letters, digits, _, . or -")]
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
        let parse_name = |item: &str| {
            if item.is_empty() {
                return Err(BadUserEventPattern::NoName);
            }
            if item.contains(['*', '?', '\\']) {
                return Err(BadUserEventPattern::Wildcard);
            }
            EventName::new(item).map_err(|_| BadUserEventPattern::BadName(item.to_owned()))?;
            Ok(item.to_ascii_lowercase())
        };
        text.split(',')
            .map(|item| parse_name(item.trim()))
            .collect::<Result<_, _>>()
            .map(Self::Names)
    }
}

/// A change of a group's members that a handler can receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PresenceEvent {
    /// A session has joined a group.
    Joined,
    /// A session has left a group, or has ended.
    Left,
}

impl EventHandler {
    /// Returns the delay before each retry of an event. The delays shrink with a short timeout, so that all
    /// retries fit in it.
    pub fn retry_delays(&self) -> [Duration; 3] {
        let timeout_seconds = self.timeout_seconds.min(DEFAULT_TIMEOUT_SECONDS);
        RETRY_DELAYS_MS
            .map(|ms| Duration::from_millis(ms * timeout_seconds / DEFAULT_TIMEOUT_SECONDS))
    }

    /// Returns true if the handler receives presence events of this kind for `group`.
    pub fn accepts_presence_event(&self, kind: PresenceKind, group: &str) -> bool {
        let event = if kind == PresenceKind::Joined {
            PresenceEvent::Joined
        } else {
            PresenceEvent::Left
        };
        self.group_presence_events.contains(&event)
            && GroupPattern::parse(&self.group_presence_groups)
                .is_some_and(|pattern| pattern.matches_name(group))
    }
}

impl Config {
    /// Returns the event handlers that a hub has in place of the top-level ones, or `None` if it inherits those.
    /// `hub` is case-insensitive.
    pub fn own_event_handlers(&self, hub: &str) -> Option<&[EventHandler]> {
        let own = self
            .hub_section(hub)
            .and_then(|hub| hub.event_handlers.as_deref());
        if own.is_none() && self.is_demo_hub(hub) {
            return Some(&[]);
        }
        own
    }
}

fn default_group_presence_groups() -> String {
    "**".to_owned()
}

fn default_abuse_protection() -> bool {
    true
}

fn default_timeout_seconds() -> u64 {
    DEFAULT_TIMEOUT_SECONDS
}

fn deserialize_bearer_token<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Secret>, D::Error> {
    let token = Secret::deserialize(deserializer)?;
    let is_empty = token.expose().is_empty() && token.problem().is_none();
    if is_empty || !token.expose().bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(D::Error::custom(
            "a token must be printable ASCII without spaces",
        ));
    }
    Ok(Some(token))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigError, ConfigWarning, EventFailure, Overrides};

    fn read(handlers: &str) -> Result<Config, ConfigError> {
        Config::from_toml(handlers, Overrides::default())
    }

    /// Parses a handler section of the hub `chat` with these additional keys.
    fn handler(keys: &str) -> Result<EventHandler, String> {
        let text = format!(
            "[[hubs.\"chat\".event_handlers]]\nurl_template = \"http://127.0.0.1:3000/\"\n{keys}"
        );
        let config = read(&text).map_err(|error| error.to_string())?;
        Ok(config.own_event_handlers("chat").unwrap()[0].clone())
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
        assert_eq!(handler.timeout_seconds, 100);
        assert_eq!(handler.bearer_token, None);
        assert_eq!(
            read("").unwrap().hub("chat").on_event_failure,
            EventFailure::Ack
        );
    }

    #[test]
    fn retry_delays_shrink_with_a_short_timeout() {
        for (keys, expected_ms) in [
            ("", [1000, 3000, 5000]),
            ("timeout_seconds = 600", [1000, 3000, 5000]),
            ("timeout_seconds = 10", [100, 300, 500]),
        ] {
            let delays = handler(keys).unwrap().retry_delays();
            assert_eq!(delays, expected_ms.map(Duration::from_millis), "{keys}");
        }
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
            bearer_token = "{env:CARGO_PKG_NAME}"
            [[hubs."Chat".event_handlers]]
            url_template = "http://second.example/"
            user_event_pattern = "*"
            "#,
        )
        .unwrap();
        let [first, second] = config.own_event_handlers("chat").unwrap() else {
            panic!("two handlers")
        };
        let url = first.url_template.for_hub("chat").unwrap().for_event("e");
        assert_eq!(url, "https://first.example/e?code=oncewire");
        let names = ["order.placed", "order.paid"].map(str::to_owned).to_vec();
        assert_eq!(
            first.user_event_pattern,
            Some(UserEventPattern::Names(names))
        );
        let all = [
            SystemEvent::Connect,
            SystemEvent::Connected,
            SystemEvent::Disconnected,
        ];
        assert_eq!(first.system_events, all);
        assert!(!first.abuse_protection);
        assert_eq!(first.timeout_seconds, 7);
        assert_eq!(
            first.bearer_token.as_ref().map(Secret::expose),
            Some("oncewire")
        );
        assert_eq!(second.user_event_pattern, Some(UserEventPattern::All));
        assert_eq!(config.hub("CHAT").on_event_failure, EventFailure::Close);
        assert_eq!(config.hub("other").on_event_failure, EventFailure::Ack);
    }

    #[test]
    fn a_pattern_is_a_star_or_a_list_of_names() {
        assert_eq!(pattern(" * "), Ok(UserEventPattern::All));
        let list = pattern("Chat.say , order-placed").unwrap();
        for (event, expected) in [
            ("chat.SAY", true),
            ("order-placed", true),
            ("chat", false),
            ("chat.say.more", false),
        ] {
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
            (
                "two words",
                BadUserEventPattern::BadName("two words".to_owned()),
            ),
            ("1st", BadUserEventPattern::BadName("1st".to_owned())),
        ] {
            assert_eq!(pattern(text), Err(error), "{text:?}");
        }
    }

    #[test]
    fn invalid_values_are_refused_by_key() {
        for (keys, part) in [
            (
                "user_event_pattern = \"a.*\"",
                "event_handlers[0].user_event_pattern: * matches all",
            ),
            (
                "system_events = [\"closed\"]",
                "event_handlers[0].system_events",
            ),
            (
                "timeout = 5",
                "unknown key hubs.chat.event_handlers[0].timeout",
            ),
            (
                "timeout_seconds = 0",
                "hubs.\"chat\".event_handlers[0].timeout_seconds = 0 is out of range",
            ),
            ("timeout_seconds = 601", "1 to 600"),
            (
                "bearer_token = \"{env:ONCEWIRE_NOT_SET}\"",
                "ONCEWIRE_NOT_SET is not set",
            ),
        ] {
            let message = handler(keys).unwrap_err();
            assert!(message.contains(part), "{keys}: {message}");
        }
        assert!(handler("timeout_seconds = 600").is_ok());
        let message = read("[[hubs.chat.event_handlers]]\n")
            .unwrap_err()
            .to_string();
        assert!(message.contains("url_template"), "{message}");
        let message = read("[[hubs.chat.event_handlers]]\nurl_template = \"tunnel:///x\"")
            .unwrap_err()
            .to_string();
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
             bearer_token = \"{{env:CARGO_PKG_VERSION}}\""
        ))
        .unwrap();
        let shown = format!("{good:?} {:?}", good.warnings());
        let values = [env!("CARGO_MANIFEST_DIR"), env!("CARGO_PKG_VERSION")];
        assert!(!shown.contains(SECRET), "{shown}");
        assert!(!values.iter().any(|value| shown.contains(value)), "{shown}");
    }

    #[test]
    fn questionable_handlers_cause_warnings() {
        let warnings = |text: &str| read(text).unwrap().warnings();
        let handler = |url: &str, keys: &str| {
            format!("[[hubs.chat.event_handlers]]\nurl_template = \"{url}\"\n{keys}\n")
        };
        let local = "http://127.0.0.1/";
        let remote = "http://a.example/";
        let all_events = "user_event_pattern = \"*\"";
        let token = "bearer_token = \"{env:CARGO_PKG_NAME}\"";
        let key = |name: &str| format!("hubs.\"chat\".event_handlers[0].{name}");
        assert_eq!(warnings(&handler(local, all_events)), []);
        assert_eq!(
            warnings(&handler(local, &format!("{all_events}\n{token}"))),
            []
        );
        assert_eq!(
            warnings(&handler(
                remote,
                &format!("{all_events}\n{token}\nabuse_protection = false")
            )),
            [
                ConfigWarning::NoAbuseProtection {
                    key: key("abuse_protection")
                },
                ConfigWarning::UnencryptedToken {
                    key: key("bearer_token")
                }
            ]
        );
        let idle = |index: usize| ConfigWarning::UnusedEventHandler {
            key: format!("hubs.\"chat\".event_handlers[{index}]"),
        };
        assert_eq!(warnings(&handler(local, "")), [idle(0)]);
        let second = |keys: &str| {
            let first = handler(
                local,
                "user_event_pattern = \"a,b\"\nsystem_events = [\"connect\"]",
            );
            warnings(&format!("{first}{}", handler(local, keys)))
        };
        assert_eq!(
            second("user_event_pattern = \"B\"\nsystem_events = [\"connect\"]"),
            [idle(1)]
        );
        assert_eq!(second("user_event_pattern = \"b,c\""), []);
        assert_eq!(second("system_events = [\"connected\"]"), []);
        assert_eq!(second(all_events), []);
    }
}
