//! Recognises the clients that get receipts, which are Azure's SDKs for JavaScript, Python and .NET.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use oncewire_core::hub::SdkClient;
use oncewire_protocol::wire::{ReconnectionToken, is_written_like_an_sdk};

use super::SocketInfo;
use crate::auth::ReconnectionTokens;

/// One of Azure's SDKs that names itself in its `User-Agent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::edge) enum NamedSdk {
    /// It retries under a new ack id, perhaps only after it has waited 30 seconds for the ack.
    Python,
    /// It keeps its ack ids, and sends sequence acks only every five seconds.
    Java,
}

impl NamedSdk {
    pub(in crate::edge) fn of(headers: &HeaderMap) -> Option<Self> {
        let agent = headers.get(USER_AGENT)?.to_str().ok()?;
        if agent.contains("azsdk-python-webpubsub-client/") {
            return Some(Self::Python);
        }
        agent.contains("azsdk-java-").then_some(Self::Java)
    }
}

/// A socket whose first publish will tell whether it gets receipts.
pub(in crate::edge) struct Candidate {
    pub tokens: Arc<ReconnectionTokens>,
    /// True if the `User-Agent` has told already.
    pub is_named: bool,
}

impl Candidate {
    /// Returns what the hub needs for receipts, if `publish` is an SDK's.
    pub(super) async fn recognise(self, publish: &[u8], info: &SocketInfo) -> Option<SdkClient> {
        if !self.is_named && !is_written_like_an_sdk(publish) {
            return None;
        }
        // Made anew, so that no idle socket has to keep its token.
        let hub = info.engine.hub_for_resume(&info.hub).await.ok()??;
        let id = info.connection_id.as_str();
        let token = self.tokens.issue(info.hub.as_str(), id, hub.epoch().0);
        Some(SdkClient {
            token: ReconnectionToken(token),
            is_named: self.is_named,
        })
    }
}
