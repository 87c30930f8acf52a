//! The user and the message limit of the latest session, as the application's side of the client sees them.

use std::sync::Arc;

use oncewire_protocol::client::SessionTerms;
use oncewire_protocol::wire::UserId;
use oncewire_protocol::wire::limits::WEBSOCKET_MESSAGE_BYTES_MAX;
use parking_lot::Mutex;

use crate::error::Error;

/// The reason why a request fails that was made for the user of an earlier session.
pub(crate) const OTHER_USER: &str = "the new session is another user's";

/// The driver sets the terms, and `Handle` checks requests against them.
#[derive(Debug, Clone)]
pub(crate) struct SharedTerms(Arc<Mutex<Option<SessionTerms>>>);

impl SharedTerms {
    pub fn new(terms: Option<SessionTerms>) -> Self {
        Self(Arc::new(Mutex::new(terms)))
    }

    pub fn set(&self, terms: Option<&SessionTerms>) {
        *self.0.lock() = terms.cloned();
    }

    /// Returns the session's user, who may be anonymous, or `None` if the store did not name one.
    pub fn user(&self) -> Option<Option<UserId>> {
        self.0.lock().as_ref().map(|terms| terms.user_id.clone())
    }

    /// Fails if a frame of this size would end the session. A gateway that has named no limit is taken to have the
    /// default.
    pub fn check_size(&self, bytes: usize) -> Result<(), Error> {
        let named = self
            .0
            .lock()
            .as_ref()
            .and_then(|terms| terms.message_bytes_max);
        let limit = named.map_or(WEBSOCKET_MESSAGE_BYTES_MAX, |limit| limit as usize);
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        Ok(())
    }
}
