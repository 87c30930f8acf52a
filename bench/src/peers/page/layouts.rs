//! Which figures each comparison shows, and in which tables.

use super::cells::Column;
use crate::peers::outcome::Figure;
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;

/// The title, the plot's file name and the columns of a table.
pub type Section = (&'static str, &'static str, &'static [Column]);

/// The tables and plots of a comparison.
pub struct Layout {
    pub sections: &'static [Section],
    /// The main figures, which [`Layout::overview`] shows as ratios.
    pub overview: &'static [Column],
    /// The gateway that those ratios divide by.
    pub reference: Server,
}

/// The comparison without compression.
pub const PLAIN: Layout = Layout {
    sections: &SECTIONS,
    overview: &OVERVIEW,
    reference: Server::OncewireDisk,
};

/// The comparison at equal durability.
pub const DURABLE: Layout = Layout {
    sections: &DURABLE_SECTIONS,
    overview: &DURABLE_OVERVIEW,
    reference: Server::OncewireDisk,
};

/// The comparison with compression.
pub const COMPRESSED: Layout = Layout {
    sections: &COMPRESSED_SECTIONS,
    overview: &COMPRESSED_OVERVIEW,
    reference: Server::OncewireMemory,
};

pub const SECTIONS: [Section; 6] = [
    (
        "100 paced pairs over wss, at 200 messages a second",
        "paced-200",
        &[
            ("CPU at 200, µs", Scenario::Paced200, Figure::CpuUs),
            ("p50 at 200, ms", Scenario::Paced200, Figure::P50Ms),
            ("p99 at 200, ms", Scenario::Paced200, Figure::P99Ms),
        ],
    ),
    (
        "100 paced pairs over wss, at 2,000 messages a second",
        "paced-2000",
        &[
            ("CPU at 2,000, µs", Scenario::Paced2000, Figure::CpuUs),
            ("p50 at 2,000, ms", Scenario::Paced2000, Figure::P50Ms),
            ("p99 at 2,000, ms", Scenario::Paced2000, Figure::P99Ms),
        ],
    ),
    (
        "CPU per delivery, in fan-out to 1,000 subscribers",
        "fanout",
        &[
            ("Bursts of 1, µs", Scenario::Burst1, Figure::CpuUs),
            ("Bursts of 8, µs", Scenario::Burst8, Figure::CpuUs),
            ("Bursts of 64, µs", Scenario::Burst64, Figure::CpuUs),
        ],
    ),
    (
        "CPU per delivery, in other loads",
        "loads",
        &[
            ("500 saturated pairs, µs", Scenario::Pairs, Figure::CpuUs),
            ("Over 100 hubs, µs", Scenario::Hubs, Figure::CpuUs),
            ("2 KB payloads, µs", Scenario::Large, Figure::CpuUs),
            ("TLS, µs", Scenario::Tls, Figure::CpuUs),
        ],
    ),
    (
        "Latency, at 200 messages a second to 200 subscribers",
        "latency",
        &[
            ("p50, ms", Scenario::Latency, Figure::P50Ms),
            ("p99, ms", Scenario::Latency, Figure::P99Ms),
        ],
    ),
    (
        "Connections",
        "connections",
        &[
            (
                "Memory per connection, KiB",
                Scenario::Memory,
                Figure::ConnectionKib,
            ),
            (
                "The same over wss, KiB",
                Scenario::TlsMemory,
                Figure::ConnectionKib,
            ),
            (
                "Resume of 1,000 subscribers, ms",
                Scenario::Resume,
                Figure::ResumeMs,
            ),
        ],
    ),
];

const DURABLE_SECTIONS: [Section; 3] = [
    (
        "CPU per delivery, at equal durability",
        "durable-cpu",
        &[
            ("Paced at 200, µs", Scenario::Paced200, Figure::CpuUs),
            ("Paced at 2,000, µs", Scenario::Paced2000, Figure::CpuUs),
            ("500 saturated pairs, µs", Scenario::Pairs, Figure::CpuUs),
            ("Fan-out, µs", Scenario::Burst1, Figure::CpuUs),
        ],
    ),
    (
        "Latency of the paced pairs, at equal durability",
        "durable-latency",
        &[
            ("p50 at 200, ms", Scenario::Paced200, Figure::P50Ms),
            ("p99 at 200, ms", Scenario::Paced200, Figure::P99Ms),
            ("p50 at 2,000, ms", Scenario::Paced2000, Figure::P50Ms),
            ("p99 at 2,000, ms", Scenario::Paced2000, Figure::P99Ms),
        ],
    ),
    (
        "Memory per connection, at equal durability",
        "durable-memory",
        &[(
            "Idle over wss, KiB",
            Scenario::TlsMemory,
            Figure::ConnectionKib,
        )],
    ),
];

const COMPRESSED_SECTIONS: [Section; 3] = [
    (
        "CPU per delivery, with compression",
        "compression-cpu",
        &[
            ("2 kB, µs", Scenario::SmallJson, Figure::CpuUs),
            ("20 kB, µs", Scenario::LargeJson, Figure::CpuUs),
        ],
    ),
    (
        "Bytes on the wire per delivery",
        "compression-bytes",
        &[
            ("2 kB, bytes", Scenario::SmallJson, Figure::WireBytes),
            ("20 kB, bytes", Scenario::LargeJson, Figure::WireBytes),
        ],
    ),
    (
        "Memory per connection, with compression",
        "compression-memory",
        &[
            ("Idle, KiB", Scenario::JsonMemory, Figure::IdleKib),
            (
                "After a message, KiB",
                Scenario::JsonMemory,
                Figure::ConnectionKib,
            ),
        ],
    ),
];

const OVERVIEW: [Column; 6] = [
    ("Paced pairs, wss: CPU", Scenario::Paced200, Figure::CpuUs),
    (
        "Paced pairs, wss: median latency",
        Scenario::Paced200,
        Figure::P50Ms,
    ),
    (
        "Idle, wss: memory",
        Scenario::TlsMemory,
        Figure::ConnectionKib,
    ),
    ("Saturated pairs, ws: CPU", Scenario::Pairs, Figure::CpuUs),
    ("Fan-out, ws: CPU", Scenario::Burst1, Figure::CpuUs),
    (
        "Fan-out, ws: median latency",
        Scenario::Latency,
        Figure::P50Ms,
    ),
];

const DURABLE_OVERVIEW: [Column; 6] = [
    ("Paced at 200: CPU", Scenario::Paced200, Figure::CpuUs),
    ("Paced at 2,000: CPU", Scenario::Paced2000, Figure::CpuUs),
    (
        "Paced at 200: median latency",
        Scenario::Paced200,
        Figure::P50Ms,
    ),
    ("Idle: memory", Scenario::TlsMemory, Figure::ConnectionKib),
    ("Saturated pairs: CPU", Scenario::Pairs, Figure::CpuUs),
    ("Fan-out: CPU", Scenario::Burst1, Figure::CpuUs),
];

const COMPRESSED_OVERVIEW: [Column; 5] = [
    ("2 kB: CPU", Scenario::SmallJson, Figure::CpuUs),
    ("20 kB: CPU", Scenario::LargeJson, Figure::CpuUs),
    ("2 kB: bytes", Scenario::SmallJson, Figure::WireBytes),
    ("20 kB: bytes", Scenario::LargeJson, Figure::WireBytes),
    ("Idle: memory", Scenario::JsonMemory, Figure::IdleKib),
];
