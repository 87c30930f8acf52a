//! Message ids, the retry guard, invocations, transactions, streams and workers, through gateway processes.
//!
//! Each scenario runs in JSON and in protobuf. With `ONCEWIRE_FULL_SIZE=1`, clients are killed hundreds of times.

/// Defines a module with one test of `$scenario` for each store.
macro_rules! on_every_store {
    ($name:ident, $scenario:path) => {
        $crate::gateway::exactly_once::on_every_store!($name, $scenario, "");
    };
    ($name:ident, $scenario:path, $settings:literal) => {
        $crate::support::for_each_store!($name, async |store| {
            Deployment::run_with(store, $settings, $scenario).await;
        });
    };
}
pub(crate) use on_every_store;

mod backpressure;
pub mod client;
pub mod deployment;
mod extended;
pub mod handler;
mod invocations;
mod jobs;
mod message_ids;
mod protobuf;
mod recovery_url;
mod refusals;
mod rest_streams;
mod retry_guard;
mod streams;
mod tokens;
mod tombstones;
mod transactions;
pub mod workers;
