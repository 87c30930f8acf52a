//! REST API callers and their rights.

use std::fmt;

use crate::auth::{IssuedClaims, KeyName, TokenError};
use crate::config::Oidc;

/// The prefix of Azure's names for rights. It is optional in tokens.
const AZURE_PREFIX: &str = "Microsoft.SignalRService/WebPubSub/";

/// The right that a REST operation requires. Rights correspond to the data actions of Azure Web PubSub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Send to all connections of a hub.
    HubSend,
    /// Send to a group.
    GroupSend,
    /// Check that a group exists, and list its members.
    GroupRead,
    /// Add and remove group members.
    GroupWrite,
    /// Send to a user.
    UserSend,
    /// Check that a user is connected.
    UserRead,
    /// Send to a connection.
    ConnectionSend,
    /// Check that a connection exists or has a permission.
    ConnectionRead,
    /// Close connections and change their permissions.
    ConnectionWrite,
    /// Generate client access tokens.
    GenerateToken,
}

impl Right {
    /// Returns the name of the right as it appears in tokens, without Azure's prefix.
    pub fn name(self) -> &'static str {
        match self {
            Self::HubSend => "hub/send/action",
            Self::GroupSend => "group/send/action",
            Self::GroupRead => "group/read",
            Self::GroupWrite => "group/write",
            Self::UserSend => "user/send/action",
            Self::UserRead => "user/read",
            Self::ConnectionSend => "clientConnection/send/action",
            Self::ConnectionRead => "clientConnection/read",
            Self::ConnectionWrite => "clientConnection/write",
            Self::GenerateToken => "clientConnection/generateToken/action",
        }
    }

    fn is_given_by(self, claimed: &str) -> bool {
        match claimed {
            "owner" => true,
            "reader" => matches!(self, Self::GroupRead | Self::UserRead | Self::ConnectionRead),
            _ => claimed.strip_prefix(AZURE_PREFIX).unwrap_or(claimed) == self.name(),
        }
    }
}

/// The reason an authenticated caller is denied an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Forbidden {
    /// The token is not valid for this hub.
    #[error("The access token does not open this hub.")]
    Hub,
    /// The token does not grant this right.
    #[error("The access token needs the right {} or owner.", .0.name())]
    Right(Right),
}

/// The authenticated caller of a REST request. Displays as `key:primary`, `key:secondary` or
/// `oidc:<user>@<issuer>`.
#[derive(Debug)]
pub struct Caller(Proof);

#[derive(Debug)]
enum Proof {
    Key(KeyName),
    Issued { user: String, issuer: String, rights: Vec<String>, hubs: Hubs },
}

impl Caller {
    pub(super) fn of_key(key: KeyName) -> Self {
        Self(Proof::Key(key))
    }

    pub(super) fn of_issuer(settings: &Oidc, claims: &IssuedClaims) -> Result<Self, TokenError> {
        Ok(Self(Proof::Issued {
            user: claims.user(&settings.user_claim)?,
            issuer: settings.issuer.clone(),
            rights: claims.list(&settings.rights_claim),
            hubs: Hubs::of(settings, claims),
        }))
    }

    /// Returns the user that the token names, or `None` for the holder of an access key.
    pub fn user(&self) -> Option<&str> {
        match &self.0 {
            Proof::Key(_) => None,
            Proof::Issued { user, .. } => Some(user),
        }
    }

    /// Prefixes a request id so that it differs from the same id of any other caller. The result stays the
    /// same when a token is renewed or a key is rotated, so all holders of access keys are one caller. `id`
    /// must not contain a line feed. Header values never do.
    pub fn scoped(&self, id: &str) -> String {
        match &self.0 {
            Proof::Key(_) => id.to_owned(),
            Proof::Issued { user, issuer, .. } => format!("{issuer}\n{user}\n{id}"),
        }
    }

    /// Checks that the caller has `right` in `hub`. An access key grants all rights.
    ///
    /// # Errors
    /// Fails if the caller's token does not cover the hub or does not grant the right.
    pub fn authorize(&self, right: Right, hub: &str) -> Result<(), Forbidden> {
        match &self.0 {
            Proof::Key(_) => Ok(()),
            Proof::Issued { hubs, .. } if !hubs.include(hub) => Err(Forbidden::Hub),
            Proof::Issued { rights, .. } if rights.iter().any(|claimed| right.is_given_by(claimed)) => Ok(()),
            Proof::Issued { .. } => Err(Forbidden::Right(right)),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Proof::Key(key) => write!(f, "key:{key}"),
            Proof::Issued { user, issuer, .. } => write!(f, "oidc:{user}@{issuer}"),
        }
    }
}

/// The hubs that a token is valid for: those configured for its issuer, narrowed by the hubs claim if one is
/// configured.
#[derive(Debug)]
pub(super) struct Hubs {
    configured: Vec<String>,
    claimed: Option<Vec<String>>,
}

impl Hubs {
    pub(super) fn of(settings: &Oidc, claims: &IssuedClaims) -> Self {
        Self {
            configured: settings.hubs.clone(),
            claimed: settings.hubs_claim.as_ref().map(|name| claims.list(name)),
        }
    }

    pub(super) fn include(&self, hub: &str) -> bool {
        let lists =
            |hubs: &[String]| hubs.iter().any(|listed| listed == "*" || listed.eq_ignore_ascii_case(hub));
        lists(&self.configured) && self.claimed.as_deref().is_none_or(lists)
    }
}
