//! What the tests, the soak, the simulation and the benchmarks share.

#[cfg(feature = "gateway")]
pub mod gateway;
#[cfg(feature = "gateway")]
pub mod nats;
pub mod recorder;
mod timeout;
#[cfg(feature = "gateway")]
pub mod token;

pub use timeout::hang_timeout;
