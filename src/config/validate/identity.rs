//! Validation of the settings for identity providers and client certificates.

use oncewire_protocol::wire::HubName;

use crate::config::secrets::has_credentials;
use crate::config::{ClientCertificates, Config, Oidc};

/// An error in the settings for identity providers or client certificates.
#[derive(Debug, thiserror::Error)]
pub enum IdentityConfigError {
    /// A key in an `[[oidc]]` section, which configures an OpenID Connect provider, is invalid.
    #[error("oidc[{index}].{key} {problem}")]
    Oidc {
        /// The index of the section, starting at 0.
        index: usize,
        /// The name of the invalid configuration key.
        key: &'static str,
        /// A description of the problem.
        problem: &'static str,
    },
    /// No access token would be accepted: `local_auth = false` refuses tokens that are signed with an access
    /// key, and no `[[oidc]]` section names an OpenID Connect provider.
    #[error("local_auth = false needs an [[oidc]] section: without one, no token is accepted")]
    NoIssuer,
    /// Client certificates are enabled without TLS.
    #[error("tls_client_certificates needs TLS: set tls_cert and tls_key, or tls_self_signed")]
    NoTls,
    /// Client certificates are required, but `tls_client_ca` names no certificate authority to verify them,
    /// so any certificate would be accepted.
    #[error(
        "tls_client_certificates = \"required\" needs tls_client_ca: without it, any certificate would be accepted"
    )]
    NoClientCa,
    /// `tls_client_ca` is set, but client certificates are off, so nothing is checked.
    #[error(
        "tls_client_ca has no effect: set tls_client_certificates to \"optional\" or \"required\""
    )]
    UnusedClientCa,
}

impl Config {
    pub(super) fn check_identity(&self) -> Result<(), IdentityConfigError> {
        for (index, section) in self.oidc.iter().enumerate() {
            if let Some((key, problem)) = find_problem(section, &self.oidc[..index]) {
                return Err(IdentityConfigError::Oidc {
                    index,
                    key,
                    problem,
                });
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
}

/// Returns the first invalid key of an `[[oidc]]` section and a description of the problem. Returns `None` if
/// the section is valid.
///
/// `earlier_sections` are the sections before it in the file. Two sections may have the same issuer only if
/// one is for the REST API and the other for WebSocket clients.
fn find_problem(section: &Oidc, earlier_sections: &[Oidc]) -> Option<(&'static str, &'static str)> {
    let Oidc {
        issuer,
        audiences,
        client_ids,
        required_claims,
        r#for: uses,
        hubs,
        ..
    } = section;
    let overlaps = |other: &Oidc| {
        other.issuer == *issuer && other.r#for.iter().any(|used| uses.contains(used))
    };
    if issuer.is_empty() || section.key_source().is_none() {
        return Some((
            "issuer",
            "must be an https URL without a user, query or fragment (http needs loopback or allow_insecure_http)",
        ));
    }
    if let Some(url) = &section.jwks_url
        && !section.may_fetch(url)
    {
        return Some((
            "jwks_url",
            "must be an https URL without a user (http needs loopback or allow_insecure_http)",
        ));
    }
    if earlier_sections.iter().any(overlaps) {
        return Some((
            "issuer",
            "is in an earlier section too: use at most one section for rest and one for clients",
        ));
    }
    if (audiences.is_empty() && client_ids.is_empty()) || audiences.iter().any(String::is_empty) {
        return Some((
            "audiences",
            "needs at least one audience, and none may be empty (for tokens without aud, set client_ids)",
        ));
    }
    if client_ids.iter().any(|id| id.is_empty() || id == "*") {
        return Some(("client_ids", "needs complete client ids"));
    }
    if client_ids.iter().any(|id| section.has_audience(id)) {
        return Some((
            "client_ids",
            "has an id that is in audiences too, which would accept that client's ID tokens",
        ));
    }
    if !client_ids.is_empty() && required_claims.is_empty() {
        return Some((
            "client_ids",
            "needs required_claims that only access tokens have, such as { token_use = \"access\" }",
        ));
    }
    if required_claims
        .iter()
        .any(|(name, value)| name.is_empty() || value.is_empty())
    {
        return Some(("required_claims", "may have no empty name or value"));
    }
    if required_claims.keys().any(|name| has_credentials(name)) {
        return Some(("required_claims", "has a name that looks like a secret"));
    }
    if uses.is_empty() {
        return Some(("for", "needs \"rest\", \"clients\" or both"));
    }
    if hubs.is_empty()
        || hubs
            .iter()
            .any(|hub| hub != "*" && HubName::new(hub).is_err())
    {
        return Some(("hubs", "needs complete hub names, or \"*\" for all"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigWarning, Overrides};

    const OIDC_SECTIONS_MAX: usize = 16;

    fn load(text: &str) -> Result<Config, String> {
        Config::from_toml(text, Overrides::default()).map_err(|error| error.to_string())
    }

    fn section(issuer: &str, extra_keys: &str) -> String {
        format!("[[oidc]]\nissuer = '{issuer}'\n{extra_keys}\n")
    }

    fn sections(count: usize) -> String {
        (0..count)
            .map(|number| section(&format!("https://a/{number}"), ""))
            .collect()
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
            (
                section("", "jwks_url = 'https://a/keys'"),
                "oidc[0].issuer must be",
            ),
            (
                section("https://a", "jwks_url = 'http://a/keys'"),
                "oidc[0].jwks_url must be",
            ),
            (
                section(
                    "https://a",
                    "jwks_url = 'file:///a'\nallow_insecure_http = true",
                ),
                "oidc[0].jwks_url must be",
            ),
            (
                section("https://a", "client_ids = ['*']"),
                "client_ids needs complete",
            ),
            (
                section("https://a", "client_ids = ['app']"),
                "client_ids needs required_claims",
            ),
            (
                section("https://a", "client_ids = ['app']\naudiences = ['app/']"),
                "ID tokens",
            ),
            (
                section("https://a", "audiences = []\nrequired_claims = { a = 'b' }"),
                "oidc[0].audiences",
            ),
            (
                section("https://a", "required_claims = { a = '' }"),
                "oidc[0].required_claims",
            ),
            (
                section("https://a", "audience = 'a'"),
                "did you mean audiences",
            ),
            (section("https://a", "for = []"), "oidc[0].for"),
            (section("https://a", "hubs = []"), "oidc[0].hubs"),
            (section("https://a", "hubs = ['chat*']"), "oidc[0].hubs"),
            (sections(OIDC_SECTIONS_MAX + 1), "at most 16"),
            ("local_auth = false".to_owned(), "needs an [[oidc]]"),
            (
                "tls_client_certificates = 'optional'".to_owned(),
                "needs TLS",
            ),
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
        load(&section("http://localhost:1/", "")).unwrap();
        load(&(section("https://a", "") + &section("https://a", "for = ['clients']"))).unwrap();
    }

    #[test]
    fn a_cluster_whose_users_can_create_hubs_gets_a_warning() {
        for (limit, warnings) in [("", 1), ("hubs = ['chat']", 0), ("hubs_claim = 'hubs'", 0)] {
            let clients = section("https://a", &format!("for = ['clients']\n{limit}"));
            let cluster = load(&format!(
                "store = 'nats'\nnode_name = 'a'\nnats_urls = ['nats://n:1']\nallow_unchecked_sync = true\n{clients}"
            ));
            assert_eq!(
                cluster.unwrap().warnings(),
                vec![ConfigWarning::UsersCreateHubs; warnings]
            );
        }
    }

    #[test]
    fn plain_http_beside_required_certificates_gets_a_warning() {
        let required =
            "tls_self_signed = true\ntls_client_certificates = 'required'\ntls_client_ca = 'a'";
        assert_eq!(load(required).unwrap().warnings(), []);
        let both = load(&format!("{required}\nlisten = '127.0.0.1:1'")).unwrap();
        assert_eq!(both.warnings(), [ConfigWarning::ClientCertificateBypass]);
    }
}
