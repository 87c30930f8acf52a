//! What the tests, the soak, the simulation and the benchmarks share.

#[cfg(feature = "gateway")]
pub mod nats;
pub mod recorder;
#[cfg(feature = "gateway")]
pub mod token;
