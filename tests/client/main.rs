//! Tests of the crate `oncewire-client` against gateway processes.
//!
//! A client that a test kills is a process too: this program again, started by `support::Hub::spawn`. With
//! `ONCEWIRE_FULL_SIZE=1`, the tests that kill at random run at their full size.

// Test helpers panic on failure, like the tests themselves.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout
)]

/// Defines a module for each scenario, which runs it in both encodings on one gateway, and across three.
macro_rules! scenarios {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use $crate::support::{Setup, run};

            #[test]
            fn json() {
                run(Setup::Json, super::$name);
            }

            #[test]
            fn protobuf() {
                run(Setup::Protobuf, super::$name);
            }

            #[test]
            #[ignore = "needs nats-server"]
            fn across_three_gateways() {
                run(Setup::Cluster, super::$name);
            }
        }
    )+};
}

mod crashes;
mod features;
mod guide;
mod programs;
mod sockets;
mod stores;
mod subscriptions;
mod support;
#[allow(dead_code, reason = "the gateway's tests use the rest")]
#[path = "../gateway/support/token.rs"]
mod token;

const ACCESS_KEY: &str = oncewire_soak::ACCESS_KEY;
