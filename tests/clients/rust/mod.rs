//! Tests of the crate `oncewire-client` against gateway processes.
//!
//! A client that a test kills is a process too: this program again, started by `support::Hub::spawn`. With
//! `ONCEWIRE_FULL_SIZE=1`, the tests that kill at random run at their full size.

#![allow(clippy::print_stdout, reason = "the programs report to their test")]

/// Defines a module for each scenario, which runs it in both encodings on one gateway, and across three.
macro_rules! scenarios {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use $crate::client::support::{Setup, run};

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

mod blocked;
mod crashes;
mod features;
mod gaps;
mod groups;
mod guide;
mod leases;
mod links;
mod programs;
mod released_stores;
mod scripted;
mod sockets;
mod stores;
mod subscriptions;
mod support;
mod tombstones;
