//! Tells a listener whose token an HTTP connection has presented.

use std::sync::Arc;

use axum::http::Extensions;
use oncewire_core::session::Account;
use parking_lot::Mutex;

/// The account that pays for what an HTTP connection reads, and for its slot. It is that of the connection's latest
/// request, and `None` until that request is authorized. Each request has a clone among its extensions.
#[derive(Debug, Clone, Default)]
pub struct Payer(Arc<Mutex<Option<Account>>>);

impl Payer {
    /// Charges the connection of an authorized request to `account`. Does nothing if no listener has accepted it.
    pub fn charge(request: &Extensions, account: Account) {
        if let Some(payer) = request.get::<Self>() {
            payer.set(Some(account));
        }
    }

    /// Replaces the account.
    pub fn set(&self, account: Option<Account>) {
        *self.0.lock() = account;
    }

    /// Returns the account.
    pub fn get(&self) -> Option<Account> {
        *self.0.lock()
    }
}
