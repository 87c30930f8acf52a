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
