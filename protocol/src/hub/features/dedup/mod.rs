//! Deduplicates the requests that the application repeats (R8).
//!
//! * `requests`: the hub-wide state, which has the requests that have taken effect recently.
//! * `pending`: the requests that this gateway is still appending.
//! * `window`, with its `pages` and `index`: the storage for requests, and for message ids too.

mod index;
pub mod pages;
mod pending;
pub mod requests;
pub mod window;

pub use pending::PendingRequests;
pub use requests::RequestWindow;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::HubState;
use crate::log::{RememberedRequest, RequestPage};
use pages::RequestPages;

/// The application requests and message ids that a checkpoint remembers for deduplication.
pub type StoredPages = BTreeMap<RequestPage, Arc<Vec<RememberedRequest>>>;

impl HubState {
    /// Returns the pages of remembered requests and message ids, in the order of `RequestKind::ALL`.
    pub fn pages(&self) -> [RequestPages; 3] {
        let [plain, repeatable] = self.dedup.pages();
        [plain, repeatable, self.message_ids.pages()].map(RequestPages::clone)
    }
}
