//! The fuzz targets. None may panic on any input, and each also checks invariants.
//!
//! The one-line programs in `targets/` pass libFuzzer's input to these functions. As a regression test, this
//! crate also runs them on every file in `corpus/`.
//!
//! `tests/faults/fuzz/run SECONDS [TARGET...]` fuzzes them, and the weekly workflow gives each five minutes. Each committed
//! corpus is a small subset with high coverage.

mod codecs;
mod frames;
mod hub;
mod log;
mod records;
mod websocket;

pub use codecs::{json_downstream, json_upstream, protobuf_downstream, protobuf_upstream, raw};
pub use hub::hub;
pub use log::log;
pub use records::{checkpoint, filter, page, record};
pub use websocket::websocket;

/// A fuzz target and its name, which is also the name of its directory in `corpus/`.
pub type Target = (&'static str, fn(&[u8]));

/// All targets.
pub const TARGETS: [Target; 12] = [
    ("websocket", websocket),
    ("json_upstream", json_upstream),
    ("json_downstream", json_downstream),
    ("protobuf_upstream", protobuf_upstream),
    ("protobuf_downstream", protobuf_downstream),
    ("raw", raw),
    ("record", record),
    ("checkpoint", checkpoint),
    ("page", page),
    ("filter", filter),
    ("log", log),
    ("hub", hub),
];
