//! REST API callers and their rights. A caller's token is signed either with an access key or by an issuer,
//! a trusted OpenID Connect provider.

use std::fmt;

use crate::auth::{IssuedClaims, KeyName, TokenError};
use crate::config::Oidc;

/// The prefix of Azure's names for rights. It is optional in tokens.
const AZURE_PREFIX: &str = "Microsoft.SignalRService/WebPubSub/";

/// The right that a REST operation requires. Most correspond to the permissions (data actions) in Azure's
/// roles for Web PubSub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Send to all connections of a hub.
    HubSend,
    /// Send to a group.
    GroupSend,
    /// Check that a group exists, and list its members.
    GroupRead,
    /// Read a group's history. The general right `reader` does not include this right, because the history
    /// contains message payloads.
    GroupHistory,
    /// Add and remove group members, and delete a group's history.
    GroupWrite,
    /// Send to a user.
    UserSend,
    /// Check that a user is connected.
    UserRead,
    /// Revoke a user's access tokens.
    UserRevokeTokens,
    /// Send to a connection.
    ConnectionSend,
    /// Check that a connection exists or has a permission.
    ConnectionRead,
    /// Close connections and change their permissions.
    ConnectionWrite,
    /// Generate client access tokens.
    GenerateToken,
    /// Read a hub's delivery audit.
    HubRead,
    /// Empty a hub: end its sessions and streams, and delete its subscriptions and messages.
    HubDelete,
    /// Fence and remove producers.
    ProducerWrite,
    /// List subscriptions, and read their settings and counters.
    SubscriptionRead,
    /// List the messages of subscriptions. Like `GroupHistory`, it is not included in `reader`.
    SubscriptionPeek,
    /// Create, change and delete subscriptions, and replay and purge their messages.
    SubscriptionWrite,
    /// Pull and settle the messages of subscriptions.
    SubscriptionConsume,
    /// Any of the four `*Send` rights, or `SubscriptionConsume`. A transaction request needs this before its
    /// body is read. Afterwards, each message and settlement in the body is checked for its own right.
    SendOrSettle,
}

impl Right {
    /// Returns the name of the right as it appears in tokens, without Azure's prefix.
    pub fn name(self) -> &'static str {
        match self {
            Self::HubSend => "hub/send/action",
            Self::GroupSend => "group/send/action",
            Self::GroupRead => "group/read",
            Self::GroupHistory => "group/history/action",
            Self::GroupWrite => "group/write",
            Self::UserSend => "user/send/action",
            Self::UserRead => "user/read",
            Self::UserRevokeTokens => "user/revokeTokens/action",
            Self::ConnectionSend => "clientConnection/send/action",
            Self::ConnectionRead => "clientConnection/read",
            Self::ConnectionWrite => "clientConnection/write",
            Self::GenerateToken => "clientConnection/generateToken/action",
            Self::HubRead => "hub/read",
            Self::HubDelete => "hub/delete",
            Self::ProducerWrite => "producer/write",
            Self::SubscriptionRead => "subscription/read",
            Self::SubscriptionPeek => "subscription/peek/action",
            Self::SubscriptionWrite => "subscription/write",
            Self::SubscriptionConsume => "subscription/consume/action",
            Self::SendOrSettle => "*/send/action",
        }
    }

    /// Returns true if a right named in a token includes this one. `owner` includes all rights, and `reader`
    /// those whose names end in `/read`.
    fn is_granted_by(self, claimed_right: &str) -> bool {
        match claimed_right {
            "owner" => true,
            "reader" => self.name().ends_with("/read"),
            _ if self == Self::SendOrSettle => [
                Self::HubSend,
                Self::GroupSend,
                Self::UserSend,
                Self::ConnectionSend,
                Self::SubscriptionConsume,
            ]
            .iter()
            .any(|right| right.is_granted_by(claimed_right)),
            _ => {
                claimed_right
                    .strip_prefix(AZURE_PREFIX)
                    .unwrap_or(claimed_right)
                    == self.name()
            }
        }
    }
}

/// The reason an authenticated caller is denied an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Forbidden {
    /// The token is not valid for this hub.
    #[error("The access token is not valid for this hub.")]
    Hub,
    /// The token does not grant this right.
    #[error("The access token needs the right {} or owner.", .0.name())]
    Right(Right),
}

/// The authenticated caller of a REST request. Displays as `key:primary`, `key:secondary`, `key:admin` or
/// `oidc:<user>@<issuer>`.
#[derive(Debug)]
pub struct Caller(Credential);

#[derive(Debug)]
enum Credential {
    /// A token that is signed with the primary or the secondary access key.
    AccessKey(KeyName),
    /// The admin key, on the admin listener.
    AdminKey,
    /// A token from an OpenID Connect identity provider.
    IssuedToken {
        user: String,
        issuer: String,
        /// The names of the rights that the token lists.
        rights: Vec<String>,
        hubs: AllowedHubs,
    },
}

impl Caller {
    /// Returns the caller of a request that the admin listener has admitted.
    pub(crate) fn operator() -> Self {
        Self(Credential::AdminKey)
    }

    /// Returns true if the request has come through the admin listener.
    pub(crate) fn is_operator(&self) -> bool {
        matches!(self.0, Credential::AdminKey)
    }

    pub(super) fn from_access_key(key: KeyName) -> Self {
        Self(Credential::AccessKey(key))
    }

    pub(super) fn from_issued_claims(
        settings: &Oidc,
        claims: &IssuedClaims,
    ) -> Result<Self, TokenError> {
        let claim = settings.rights_claim.as_str();
        let prefix = settings.permission_prefix.as_deref();
        let rights = claims.list_with_prefix(claim, prefix);
        if rights.is_empty() {
            tracing::debug!(rights_claim = claim, permission_prefix = prefix, %claims, "an issuer's token lists no rights");
        }
        Ok(Self(Credential::IssuedToken {
            user: claims.user(&settings.user_claim)?,
            issuer: settings.issuer.clone(),
            rights,
            hubs: AllowedHubs::new(settings, claims),
        }))
    }

    /// Returns the user that the token names, or `None` for the holder of a key.
    pub fn user(&self) -> Option<&str> {
        match &self.0 {
            Credential::AccessKey(_) | Credential::AdminKey => None,
            Credential::IssuedToken { user, .. } => Some(user),
        }
    }

    /// Combines `id`, by which retries of a request are recognized, with this caller's identity, so that
    /// another caller's request with the same id is not taken for a retry. The result must survive a token
    /// renewal or key rotation, so it depends only on the issuer and user, and everyone with an access key
    /// counts as one caller. `id` must not contain a line feed, which is the separator.
    pub fn scoped_request_id(&self, id: &str) -> String {
        match &self.0 {
            Credential::AccessKey(_) => id.to_owned(),
            Credential::AdminKey => format!("admin\n{id}"),
            Credential::IssuedToken { user, issuer, .. } => format!("{issuer}\n{user}\n{id}"),
        }
    }

    /// Checks that the caller has `right` in `hub`. An access key grants all rights.
    ///
    /// # Errors
    /// Fails if the caller's token does not cover the hub or does not grant the right.
    pub fn authorize(&self, right: Right, hub: &str) -> Result<(), Forbidden> {
        let grants_right = |claimed_right: &String| right.is_granted_by(claimed_right);
        match &self.0 {
            Credential::AccessKey(_) => Ok(()),
            Credential::AdminKey => match right {
                Right::SubscriptionRead
                | Right::SubscriptionPeek
                | Right::SubscriptionWrite
                | Right::UserRevokeTokens => Ok(()),
                _ => Err(Forbidden::Right(right)),
            },
            Credential::IssuedToken { hubs, .. } if !hubs.contains(hub) => {
                tracing::debug!(?hubs, "an issuer's token is not valid for the hub");
                Err(Forbidden::Hub)
            }
            Credential::IssuedToken { rights, .. } if rights.iter().any(grants_right) => Ok(()),
            Credential::IssuedToken { rights, .. } => {
                tracing::debug!(
                    needed = right.name(),
                    ?rights,
                    "an issuer's token lacks a right"
                );
                Err(Forbidden::Right(right))
            }
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Credential::AccessKey(key) => write!(f, "key:{key}"),
            Credential::AdminKey => f.write_str("key:admin"),
            Credential::IssuedToken { user, issuer, .. } => write!(f, "oidc:{user}@{issuer}"),
        }
    }
}

/// The hubs that a token is valid for: those configured for its issuer. If the `hubs_claim` setting names a
/// claim, the token must also list the hub in that claim.
#[derive(Debug)]
pub(super) struct AllowedHubs {
    /// The hubs configured for the issuer. `*` matches every hub.
    configured: Vec<String>,
    /// The hubs that the token lists, or `None` if `hubs_claim` is not set.
    claimed: Option<Vec<String>>,
}

impl AllowedHubs {
    pub(super) fn new(settings: &Oidc, claims: &IssuedClaims) -> Self {
        Self {
            configured: settings.hubs.clone(),
            claimed: settings.hubs_claim.as_ref().map(|name| claims.list(name)),
        }
    }

    pub(super) fn contains(&self, hub: &str) -> bool {
        let contains_hub = |hubs: &[String]| {
            hubs.iter()
                .any(|entry| entry == "*" || entry.eq_ignore_ascii_case(hub))
        };
        contains_hub(&self.configured) && self.claimed.as_deref().is_none_or(contains_hub)
    }
}
