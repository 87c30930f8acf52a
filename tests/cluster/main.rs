//! Several gateways over NATS, all of them real processes. Scenarios are dialogues, in the words of `tests/gateway`.
//!
//! | module | holds |
//! |---|---|
//! | [`nodes`] | NATS servers with gateways in front of them |
//! | `moving` | sessions that go from one gateway to another |
//! | `starting` | what a start refuses, and what it finds |

// A failed expectation is how a test ends here, in helpers too.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "../gateway/support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the tests of one gateway use the rest")]
mod support;

mod moving;
mod nodes;
mod starting;
