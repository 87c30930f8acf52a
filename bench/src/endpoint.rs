//! A server's address and access key, parsed from its connection string.

use std::net::SocketAddr;
use std::str::FromStr;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use oncewire_harness::token::Token;

use crate::message::{GROUP, HUB};

/// A running server, read from `... Endpoint=http://HOST:PORT;AccessKey=KEY;Version=1.0;`. The host is an IP address.
#[derive(Clone)]
pub struct Endpoint {
    /// The address to connect to.
    pub address: SocketAddr,
    access_key: String,
}

/// The role of a client in a benchmark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ClientRole {
    /// Member of [`GROUP`] from the start.
    Subscribe,
    /// May send to every group, and is a member of none.
    Publish,
}

impl Endpoint {
    /// Returns the path and query with which a client of this role connects.
    pub fn client_target(&self, purpose: ClientRole) -> String {
        self.client_target_in(HUB, purpose, None)
    }

    /// Like `client_target`, for the given hub and optional user.
    pub fn client_target_in(&self, hub: &str, purpose: ClientRole, user: Option<&str>) -> String {
        let path = format!("/client/hubs/{hub}");
        let (roles, groups) = match purpose {
            ClientRole::Subscribe => (Vec::new(), vec![GROUP.to_owned()]),
            ClientRole::Publish => (vec!["webpubsub.sendToGroup".to_owned()], Vec::new()),
        };
        let token = self.token(&path, user, roles, groups);
        format!("{path}?access_token={token}")
    }

    /// Path and query of a client in [`HUB`] with these roles and groups.
    pub fn target_with(&self, roles: &[&str], groups: &[&str]) -> String {
        self.target_as(None, roles, groups)
    }

    /// Like [`Endpoint::target_with`], for a user.
    pub fn target_as(&self, user: Option<&str>, roles: &[&str], groups: &[&str]) -> String {
        let path = format!("/client/hubs/{HUB}");
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let token = self.token(&path, user, owned(roles), owned(groups));
        format!("{path}?access_token={token}")
    }

    /// Returns a token for a REST request to this path.
    pub fn rest_token(&self, path: &str) -> String {
        self.token(path, None, Vec::new(), Vec::new())
    }

    /// Returns a token for this path with these claims.
    pub fn token(
        &self,
        path: &str,
        user: Option<&str>,
        roles: Vec<String>,
        groups: Vec<String>,
    ) -> String {
        let mut token = Token::bare().key(&self.access_key).groups(&groups);
        if let Some(user) = user {
            token = token.named(user);
        }
        for role in &roles {
            token = token.role(role);
        }
        token.sign(&format!("http://{}{path}", self.address))
    }
}

/// Returns true if the query of a request target has a token that names a group. Does not verify
/// the token.
pub fn names_a_group(target: &str) -> bool {
    let claims = target
        .split_once("access_token=")
        .and_then(|(_, token)| token.split('.').nth(1))
        .and_then(|claims| BASE64_URL_SAFE_NO_PAD.decode(claims).ok());
    claims.is_some_and(|claims| memchr::memmem::find(&claims, br#""webpubsub.group""#).is_some())
}

impl FromStr for Endpoint {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> Result<Self> {
        let after = |marker| {
            line.split_once(marker)
                .and_then(|(_, rest)| rest.split(';').next())
        };
        let address =
            after("Endpoint=http://").context("no Endpoint=http:// in the connection string")?;
        Ok(Self {
            address: address
                .trim_end_matches('/')
                .parse()
                .with_context(|| format!("no IP address: {address}"))?,
            access_key: after("AccessKey=")
                .context("no AccessKey in the connection string")?
                .to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_ready_line() {
        let line =
            "connection string: Endpoint=http://127.0.0.1:8080;AccessKey=a+b/c==;Version=1.0;";
        let endpoint: Endpoint = line.parse().unwrap();
        assert_eq!(endpoint.address.port(), 8080);
        assert_eq!(endpoint.access_key, "a+b/c==");
        assert!("listening on 127.0.0.1:8080".parse::<Endpoint>().is_err());
    }

    #[test]
    fn only_subscribers_name_a_group() {
        let endpoint: Endpoint = "Endpoint=http://127.0.0.1:1;AccessKey=k;".parse().unwrap();
        assert!(names_a_group(
            &endpoint.client_target(ClientRole::Subscribe)
        ));
        assert!(!names_a_group(&endpoint.client_target(ClientRole::Publish)));
        assert!(!names_a_group("/client/hubs/b"));
        assert!(!names_a_group("/client/hubs/b?access_token=a.!.c"));
    }
}
