//! Settings for identity providers and client certificates.

use std::path::PathBuf;

use oncewire_protocol::wire::HubName;
use serde::{Deserialize, Serialize};
use url::Url;

use super::addresses::is_loopback;
use super::{Config, Store};

/// Maximum number of `[[oidc]]` sections.
const OIDC_SECTIONS_MAX: usize = 16;
/// Maximum for `keys_refresh_seconds` and `keys_cooldown_seconds`.
const KEYS_SECONDS_MAX: u64 = 3600;

/// An OpenID Connect provider whose tokens are accepted.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Oidc {
    /// The provider's URL, exactly as the `iss` claim of its tokens has it. No default. It must be `https`, except on
    /// loopback. Example: `"https://login.example.com/realms/main"`.
    pub issuer: String,

    /// A token's `aud` must be one of these. A trailing slash is ignored. Default `["https://webpubsub.azure.com"]`, which
    /// the server SDKs ask for. Danger: another service with the same audience can use the tokens that it is sent here.
    pub audiences: Vec<String>,

    /// Where its tokens are accepted: `rest`, `clients` or both. Default `["rest"]`. Danger: with `clients`, everybody
    /// who gets a token for one of the audiences can connect.
    pub r#for: Vec<TokenUse>,

    /// The claim with the caller's rights in the REST API: `owner`, `reader`, or single rights. Default `roles`. Dots lead
    /// into nested claims, here and in the other names of claims.
    pub rights_claim: String,

    /// The hubs that its tokens can open; `*` stands for all. Default `["*"]`. Danger: with `*`, a client can create hubs
    /// up to its share of the limit.
    pub hubs: Vec<String>,

    /// The claim that lists the hubs which a token opens; `*` stands for all. A token without the claim opens none. No
    /// default: every token opens all of `hubs`. Example: `"hubs"`.
    pub hubs_claim: Option<String>,

    /// The claim that names the user of a client, and the caller in the audit log. Default `sub`. A token without it is
    /// refused. Danger: users who can edit this claim can pass for others.
    pub user_claim: String,

    /// The claim with a client's roles, such as `webpubsub.sendToGroup`. Default `role`.
    pub roles_claim: String,

    /// The claim with the groups that a client joins when it connects. Default `webpubsub.group`.
    pub groups_claim: String,

    /// How often the provider's keys are fetched, in seconds. Default 300, 1 to 3,600. Danger: a key that the provider
    /// has withdrawn works until the next fetch.
    pub keys_refresh_seconds: u64,

    /// A token with an unknown key causes an extra fetch, at most once in this many seconds. Default 30, 1 to 3,600. Cost:
    /// a stranger can make each gateway ask the provider that often.
    pub keys_cooldown_seconds: u64,

    /// A PEM file with the authorities that vouch for the provider. Default: the system's. Example: `"login-ca.pem"`.
    pub tls_ca: Option<PathBuf>,
}

/// The endpoint at which a token is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenUse {
    /// At the REST API.
    Rest,
    /// At the endpoint for WebSocket clients.
    Clients,
}

/// The client certificate policy of the HTTPS listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificates {
    /// It does not ask.
    Off,
    /// It asks, and also accepts a client without one.
    Optional,
    /// The TLS handshake fails without one.
    Required,
}

/// An error in the settings for identity providers or client certificates.
#[derive(Debug, thiserror::Error)]
pub enum IdentityConfigError {
    /// A key in an `[[oidc]]` section is invalid.
    #[error("oidc[{index}].{key} {problem}")]
    Oidc {
        /// The index of the section, starting at 0.
        index: usize,
        /// The key.
        key: &'static str,
        /// A description of the problem.
        problem: &'static str,
    },
    /// There are too many `[[oidc]]` sections.
    #[error("oidc: there may be at most {OIDC_SECTIONS_MAX} sections")]
    TooManySections,
    /// `local_auth` is off and there is no `[[oidc]]` section, so no token could be accepted.
    #[error("local_auth = false needs an [[oidc]] section: without one, no token is accepted")]
    NoIssuer,
    /// Client certificates are enabled without TLS.
    #[error("tls_client_certificates needs TLS: set tls_cert and tls_key, or tls_self_signed")]
    NoTls,
    /// Client certificates are required without `tls_client_ca`, so any certificate would be accepted.
    #[error(
        "tls_client_certificates = \"required\" needs tls_client_ca: without it, any certificate would do"
    )]
    NoClientCa,
    /// `tls_client_ca` is set, but client certificates are off, so nothing is checked.
    #[error("tls_client_ca has no effect: set tls_client_certificates to \"optional\" or \"required\"")]
    UnusedClientCa,
}

impl Default for Oidc {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            audiences: vec!["https://webpubsub.azure.com".to_owned()],
            r#for: vec![TokenUse::Rest],
            rights_claim: "roles".to_owned(),
            hubs: vec!["*".to_owned()],
            hubs_claim: None,
            user_claim: "sub".to_owned(),
            roles_claim: "role".to_owned(),
            groups_claim: "webpubsub.group".to_owned(),
            keys_refresh_seconds: 300,
            keys_cooldown_seconds: 30,
            tls_ca: None,
        }
    }
}

impl Oidc {
    /// Returns the URL of the provider's discovery document. Returns `None` unless `issuer` is an `https` URL
    /// (or `http` on loopback) without credentials, a query or a fragment.
    pub fn discovery_url(&self) -> Option<Url> {
        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let url = Url::parse(&url).ok()?;
        let is_secure = url.scheme() == "https" || url.scheme() == "http" && is_loopback(&url);
        let has_user = !url.username().is_empty() || url.password().is_some();
        (is_secure && !has_user && url.query().is_none() && url.fragment().is_none()).then_some(url)
    }

    /// Returns the first invalid key and a description of the problem.
    fn find_problem(&self, earlier_sections: &[Self]) -> Option<(&'static str, &'static str)> {
        let overlaps = |other: &Self| {
            other.issuer == self.issuer && other.r#for.iter().any(|token_use| self.r#for.contains(token_use))
        };
        let is_out_of_range = |seconds| !(1..=KEYS_SECONDS_MAX).contains(&seconds);
        Some(if self.discovery_url().is_none() {
            ("issuer", "must be an https URL without user, query and fragment (http works on loopback only)")
        } else if earlier_sections.iter().any(overlaps) {
            ("issuer", "is in an earlier section too: use at most one section for rest and one for clients")
        } else if self.audiences.is_empty() || self.audiences.iter().any(String::is_empty) {
            ("audiences", "needs at least one audience, and no empty one")
        } else if self.r#for.is_empty() {
            ("for", "needs \"rest\", \"clients\" or both")
        } else if self.hubs.is_empty() || self.hubs.iter().any(|hub| hub != "*" && HubName::new(hub).is_err())
        {
            ("hubs", "needs whole names of hubs, or \"*\" for all")
        } else if is_out_of_range(self.keys_refresh_seconds) {
            ("keys_refresh_seconds", "is out of range: 1 to 3600")
        } else if is_out_of_range(self.keys_cooldown_seconds) {
            ("keys_cooldown_seconds", "is out of range: 1 to 3600")
        } else {
            return None;
        })
    }
}

impl Config {
    pub(super) fn check_identity(&self) -> Result<(), IdentityConfigError> {
        if self.oidc.len() > OIDC_SECTIONS_MAX {
            return Err(IdentityConfigError::TooManySections);
        }
        for (index, section) in self.oidc.iter().enumerate() {
            if let Some((key, problem)) = section.find_problem(&self.oidc[..index]) {
                return Err(IdentityConfigError::Oidc { index, key, problem });
            }
        }
        if !self.local_auth && self.oidc.is_empty() {
            return Err(IdentityConfigError::NoIssuer);
        }
        match (self.tls_client_certificates, &self.tls_client_ca) {
            (ClientCertificates::Off, None) => Ok(()),
            (ClientCertificates::Off, Some(_)) => Err(IdentityConfigError::UnusedClientCa),
            _ if !self.is_tls_on() => Err(IdentityConfigError::NoTls),
            (ClientCertificates::Required, None) => Err(IdentityConfigError::NoClientCa),
            _ => Ok(()),
        }
    }

    pub(super) fn lets_users_create_permanent_hubs(&self) -> bool {
        let allows_all_hubs =
            |section: &Oidc| section.hubs_claim.is_none() && section.hubs.iter().any(|hub| hub == "*");
        self.store == Store::Nats
            && self
                .oidc
                .iter()
                .any(|section| section.r#for.contains(&TokenUse::Clients) && allows_all_hubs(section))
    }

    /// Returns true if client certificates are required, but plain HTTP admits clients without one.
    pub(super) fn has_client_certificate_bypass(&self) -> bool {
        self.tls_client_certificates == ClientCertificates::Required && self.http_address().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigWarning, Overrides};

    fn load(text: &str) -> Result<Config, String> {
        Config::from_toml(text, Overrides::default()).map_err(|error| error.to_string())
    }

    fn section(issuer: &str, extra_keys: &str) -> String {
        format!("[[oidc]]\nissuer = '{issuer}'\n{extra_keys}\n")
    }

    fn sections(count: usize) -> String {
        (0..count).map(|number| section(&format!("https://a/{number}"), "")).collect()
    }

    #[test]
    fn each_mistake_names_its_key() {
        for (text, expected) in [
            ("[[oidc]]".to_owned(), "oidc[0].issuer must be"),
            (section("http://example.com", ""), "oidc[0].issuer must be"),
            (section("https://:password@a", ""), "oidc[0].issuer must be"),
            (section("https://a?b", ""), "oidc[0].issuer must be"),
            (sections(1).repeat(2), "oidc[1].issuer is in an earlier"),
            (section("https://a", "audiences = []"), "oidc[0].audiences"),
            (section("https://a", "audience = 'a'"), "did you mean audiences"),
            (section("https://a", "for = []"), "oidc[0].for"),
            (section("https://a", "hubs = []"), "oidc[0].hubs"),
            (section("https://a", "hubs = ['chat*']"), "oidc[0].hubs"),
            (section("https://a", "keys_refresh_seconds = 3601"), "oidc[0].keys_refresh_seconds"),
            (section("https://a", "keys_cooldown_seconds = 0"), "oidc[0].keys_cooldown_seconds"),
            (sections(OIDC_SECTIONS_MAX + 1), "at most 16"),
            ("local_auth = false".to_owned(), "needs an [[oidc]]"),
            ("tls_client_certificates = 'optional'".to_owned(), "needs TLS"),
            ("tls_client_ca = 'a'".to_owned(), "has no effect"),
            (
                "tls_self_signed = true\ntls_client_certificates = 'required'".to_owned(),
                "needs tls_client_ca",
            ),
        ] {
            let error = load(&text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn values_at_the_limits_are_accepted() {
        load(&sections(OIDC_SECTIONS_MAX)).unwrap();
        load(&section("http://localhost:1/", "keys_refresh_seconds = 3600\nkeys_cooldown_seconds = 1"))
            .unwrap();
        load(&(section("https://a", "") + &section("https://a", "for = ['clients']"))).unwrap();
    }

    #[test]
    fn a_cluster_whose_users_can_create_hubs_gets_a_warning() {
        for (limit, warnings) in [("", 1), ("hubs = ['chat']", 0), ("hubs_claim = 'hubs'", 0)] {
            let clients = section("https://a", &format!("for = ['clients']\n{limit}"));
            let cluster = load(&format!(
                "store = 'nats'\nnode_name = 'a'\nnats_urls = ['nats://n:1']\nallow_unchecked_sync = true\n{clients}"
            ));
            assert_eq!(cluster.unwrap().warnings(), vec![ConfigWarning::UsersCreateHubs; warnings]);
        }
    }

    #[test]
    fn plain_http_beside_required_certificates_gets_a_warning() {
        let required = "tls_self_signed = true\ntls_client_certificates = 'required'\ntls_client_ca = 'a'";
        assert_eq!(load(required).unwrap().warnings(), []);
        let both = load(&format!("{required}\nlisten = '127.0.0.1:1'")).unwrap();
        assert_eq!(both.warnings(), [ConfigWarning::ClientCertificateBypass]);
    }
}
