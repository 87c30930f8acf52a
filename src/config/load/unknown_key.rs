//! Suggestions for unknown configuration keys.

use crate::config::Config;

/// Pairs of an Azure Web PubSub setting and the equivalent Oncewire key. The settings are named as in Azure's
/// portal, resource templates and emulator.
const AZURE_EQUIVALENTS: &[(&str, &str)] = &[
    ("handlers", "event_handlers"),
    ("anonymousConnectPolicy", "anonymous"),
    ("primaryKey", "access_key"),
    ("secondaryKey", "secondary_access_key"),
    (
        "webSocketKeepAliveIntervalInSeconds",
        "websocket_ping_seconds",
    ),
    ("clientCertEnabled", "tls_client_certificates"),
    ("hubSettings", "hubs"),
];

/// Azure keys without a direct equivalent, each with the advice to show.
const AZURE_KEY_ADVICE: &[(&str, &str)] = &[
    ("auth", "put the handler's token in bearer_token"),
    ("managedIdentity", "put the handler's token in bearer_token"),
    ("disableLocalAuth", "set local_auth = false"),
    (
        "disableAadAuth",
        "only the providers under [[oidc]] are trusted",
    ),
    ("networkACLs", "listen decides who can reach the gateway"),
    (
        "publicNetworkAccess",
        "listen decides who can reach the gateway",
    ),
    ("liveTraceConfiguration", "ONCEWIRE_LOG controls logging"),
    ("resourceLogConfiguration", "ONCEWIRE_LOG controls logging"),
    ("sku", "no key is needed for it"),
    ("capacity", "no key is needed for it"),
    ("unitCount", "no key is needed for it"),
    ("location", "no key is needed for it"),
    ("kind", "no key is needed for it"),
    ("properties", "remove this level and set its keys directly"),
    ("eventListeners", "this version has no event listeners"),
];

/// The minimum similarity for a suggestion: one minus the edit distance divided by the longer name's length.
const SIMILARITY_MIN: f64 = 0.6;

/// Returns advice for the key `unknown_name`, if there is any. `message` is serde's "unknown field" error,
/// which lists the valid keys of the TOML table that contains `unknown_name`.
pub(super) fn advice(unknown_name: &str, message: &str) -> Option<String> {
    // The message has each name in backticks. Skip the first, which is the unknown key itself.
    let known_names: Vec<&str> = message.split('`').skip(1).step_by(2).skip(1).collect();
    let is_known = |key: &str| known_names.contains(&key);
    let snake_key = snake_case(unknown_name);
    if is_known(&snake_key) {
        return Some(format!("it is called {snake_key} here"));
    }
    let top_level_keys = &Config::schema()["properties"];
    if top_level_keys.get(&snake_key).is_some() {
        // In TOML, a section extends to the next header, whatever the indentation and the empty lines suggest.
        return Some(format!(
            "{snake_key} is a top-level key: move it up, above the first line in [brackets]"
        ));
    }
    let hub_keys = &top_level_keys["hubs"]["additionalProperties"]["properties"];
    if hub_keys.get(&snake_key).is_some() {
        return Some("it belongs to a hub: put it under [hubs.\"name\"]".to_owned());
    }
    let matches_azure_key = |(azure, _): &&(&str, &str)| {
        azure.eq_ignore_ascii_case(unknown_name) || snake_case(azure) == snake_key
    };
    if let Some((_, key)) = AZURE_EQUIVALENTS.iter().find(matches_azure_key) {
        return Some(format!("it is called {key} here"));
    }
    if let Some((_, hint)) = AZURE_KEY_ADVICE.iter().find(matches_azure_key) {
        return Some((*hint).to_owned());
    }
    let suggestion = most_similar(&snake_key, &known_names).or_else(|| {
        let start = format!("{snake_key}_");
        known_names
            .iter()
            .copied()
            .find(|key| key.starts_with(&start))
    })?;
    Some(format!("did you mean {suggestion}?"))
}

/// Returns the known name that is most similar to `unknown_name`, or `None` if its similarity is below
/// `SIMILARITY_MIN`.
pub(super) fn most_similar<'a>(unknown_name: &str, known_names: &[&'a str]) -> Option<&'a str> {
    let similarity = |key: &str| strsim::normalized_damerau_levenshtein(key, unknown_name);
    let suggestion = known_names
        .iter()
        .max_by(|a, b| similarity(a).total_cmp(&similarity(b)))?;
    (similarity(suggestion) >= SIMILARITY_MIN).then_some(*suggestion)
}

/// Converts `userEventPattern` or `user-event-pattern` to `user_event_pattern`.
fn snake_case(key: &str) -> String {
    let mut snake = String::with_capacity(key.len() + 4);
    let mut follows_lowercase_or_digit = false;
    for character in key.chars() {
        if character.is_ascii_uppercase() && follows_lowercase_or_digit {
            snake.push('_');
        }
        follows_lowercase_or_digit = character.is_ascii_lowercase() || character.is_ascii_digit();
        snake.push(if character == '-' {
            '_'
        } else {
            character.to_ascii_lowercase()
        });
    }
    snake
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Overrides};

    fn refusal(text: &str) -> String {
        Config::from_toml(text, Overrides::default())
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn an_unknown_key_gets_the_most_similar_key_as_a_suggestion() {
        for (text, advice) in [
            (
                "outbox_mesages_max = 5",
                "did you mean outbox_messages_max?",
            ),
            ("acess_key = \"x\"", "did you mean access_key?"),
            ("[hub.\"chat\"]", "did you mean hubs?"),
            ("[[eventHandlers]]", "it is called event_handlers here"),
            (
                "anonymous = true",
                "it belongs to a hub: put it under [hubs.\"name\"]",
            ),
            (
                "[hubs.\"chat\"]\nanonymus = true",
                "did you mean anonymous?",
            ),
            (
                "[[hubs.\"chat\".event_handlers]]\nurl_template = \"http://127.0.0.1:1/\"\nsystem_event = []",
                "did you mean system_events?",
            ),
            (
                "[[hubs.\"chat\".event_handlers]]\nurl = \"http://127.0.0.1:1/\"",
                "did you mean url_template?",
            ),
        ] {
            let message = refusal(text);
            assert!(message.ends_with(advice), "{message}");
        }
        let message = refusal("zzz = 1");
        assert!(message.ends_with("unknown key zzz"), "{message}");
    }

    #[test]
    fn azure_keys_get_their_equivalent_or_other_advice() {
        for (text, advice) in [
            (
                "[[hubs.\"chat\".event_handlers]]\nurlTemplate = \"http://x/\"",
                "it is called url_template here",
            ),
            (
                "[[hubs.\"chat\".event_handlers]]\nurl_template = \"http://127.0.0.1:1/\"\nuserEventPattern = \"*\"",
                "it is called user_event_pattern here",
            ),
            (
                "[[hubs.\"chat\".event_handlers]]\nurl_template = \"http://127.0.0.1:1/\"\nauth = \"x\"",
                "bearer_token",
            ),
            (
                "[hubs.\"chat\"]\neventHandlers = []",
                "it is called event_handlers here",
            ),
            (
                "[hubs.\"chat\"]\nanonymousConnectPolicy = \"allow\"",
                "it is called anonymous here",
            ),
            (
                "[hubs.\"chat\"]\nwebSocketKeepAliveIntervalInSeconds = 20",
                "it is called websocket_ping_seconds here",
            ),
            ("sku = \"Free_F1\"", "no key is needed for it"),
            (
                "publicNetworkAccess = \"Enabled\"",
                "listen decides who can reach the gateway",
            ),
        ] {
            let message = refusal(text);
            assert!(message.contains(advice), "{message}");
        }
    }

    #[test]
    fn the_error_for_a_tunnel_url_says_that_no_tunnel_is_needed() {
        let message = refusal(
            "[[hubs.\"chat\".event_handlers]]\nurl_template = \"tunnel:///eventhandler\"\nuser_event_pattern = \"*\"",
        );
        assert!(
            message.contains("no tunnel is needed") && message.contains("http://127.0.0.1"),
            "{message}"
        );
    }
}
