//! Collects the damage that the readers of one hub's files come across.

use tokio::sync::watch;

use crate::store::StoreError;

/// The maximum length of the list. A further finding replaces the last one.
const FINDINGS_MAX: usize = 1024;

/// The distinct errors for damaged bytes, oldest first. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Findings(watch::Sender<Vec<StoreError>>);

impl Findings {
    /// Adds an error and notifies the receivers, unless it is known.
    pub fn add(&self, error: StoreError) {
        self.0.send_if_modified(|found| {
            if found.contains(&error) {
                return false;
            }
            found.truncate(FINDINGS_MAX - 1);
            found.push(error);
            true
        });
    }

    pub fn subscribe(&self) -> watch::Receiver<Vec<StoreError>> {
        self.0.subscribe()
    }
}
