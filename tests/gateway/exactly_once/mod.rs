//! Message ids, the retry guard, invocations, transactions, streams and workers, through gateway processes.
//!
//! Each scenario runs in JSON and in protobuf. With `ONCEWIRE_FULL_SIZE=1`, clients are killed hundreds of times.

/// Defines a module with one test of `$scenario` for each store.
macro_rules! on_every_store {
    ($name:ident, $scenario:path) => {
        $crate::gateway::exactly_once::on_every_store!($name, $scenario, "");
    };
    ($name:ident, $scenario:path, $settings:literal) => {
        mod $name {
            use super::*;

            #[tokio::test]
            async fn in_memory() {
                Deployment::run_with(Store::Memory, $settings, $scenario).await;
            }

            #[tokio::test]
            async fn on_disk() {
                Deployment::run_with(Store::Disk, $settings, $scenario).await;
            }

            #[tokio::test]
            #[ignore = "needs nats-server"]
            async fn across_three_gateways() {
                Deployment::run_with(Store::Nats, $settings, $scenario).await;
            }
        }
    };
}
pub(crate) use on_every_store;

mod backpressure;
pub mod client;
pub mod deployment;
mod handler;
mod invocations;
mod message_ids;
mod protobuf;
mod recovery_url;
mod retry_guard;
mod streams;
mod transactions;
mod workers;

/// Returns `full` if `ONCEWIRE_FULL_SIZE` is set, and `usual` otherwise.
pub fn scaled_count(usual: u64, full: u64) -> u64 {
    if std::env::var_os("ONCEWIRE_FULL_SIZE").is_some() {
        full
    } else {
        usual
    }
}
