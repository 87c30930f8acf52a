//! Operating system metrics for the process and the data directory.
//!
//! Unavailable values are omitted; most process metrics need Linux. Reading them does blocking I/O.

use std::fs;
use std::path::Path;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustix::param::{clock_ticks_per_second, page_size};

use crate::engine::descriptor_limit;
use crate::store;

/// A snapshot of the operating system metrics.
#[derive(Debug, Default)]
pub(super) struct SystemMetrics {
    /// The user and system CPU time that the process has used.
    cpu_seconds: Option<f64>,
    /// The full name, help text and value of each gauge.
    gauges: Vec<(&'static str, &'static str, u64)>,
}

impl SystemMetrics {
    /// Reads the metrics of the process, and those of `data_dir` if there is one. `descriptors_max` is the limit that
    /// the gateway applies, which may be below the operating system's.
    pub(super) fn read(data_dir: Option<&Path>, descriptors_max: Option<u64>) -> Self {
        let mut metrics = Self::default();
        metrics.read_process(descriptors_max);
        if let Some(data_dir) = data_dir {
            metrics.read_disk(data_dir);
        }
        metrics
    }

    /// Registers the metrics. `registry` must have no prefix, because the process metrics use the standard
    /// Prometheus names.
    pub(super) fn register(&self, registry: &mut Registry) {
        if let Some(seconds) = self.cpu_seconds {
            registry.register(
                "process_cpu_seconds",
                "User and system CPU time",
                ConstCounter::new(seconds),
            );
        }
        for (name, help, value) in &self.gauges {
            registry.register(
                *name,
                *help,
                ConstGauge::new(i64::try_from(*value).unwrap_or(i64::MAX)),
            );
        }
    }

    fn read_process(&mut self, descriptors_max: Option<u64>) {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        // Fields are numbered as in proc(5). Field 2, the program name in parentheses, may contain spaces, so
        // splitting starts after its closing parenthesis, at field 3.
        let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
        let fields: Vec<_> = fields.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        let ticks_per_second = clock_ticks_per_second();
        if let Some(user) = field(14)
            && let Some(system) = field(15)
        {
            self.cpu_seconds = Some((user + system) as f64 / ticks_per_second as f64);
        }
        let started_at = match (boot_time(), field(22)) {
            (Some(boot), Some(since_boot)) => Some(boot + since_boot / ticks_per_second),
            _ => None,
        };
        self.add_gauge(
            "process_start_time_seconds",
            "Start time since the Unix epoch",
            started_at,
        );
        self.add_gauge("process_threads", "Operating system threads", field(20));
        self.add_gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size",
            field(23),
        );
        let resident_bytes = field(24).map(|pages| pages * page_size() as u64);
        self.add_gauge(
            "process_resident_memory_bytes",
            "Resident memory size",
            resident_bytes,
        );
        self.add_gauge(
            "process_open_fds",
            "Open file descriptors",
            open_descriptors(),
        );
        // The open file limit may have been lowered since the start.
        let descriptors_max = descriptors_max.into_iter().chain(descriptor_limit()).min();
        self.add_gauge(
            "process_max_fds",
            "Maximum number of open file descriptors: the lower of the open file limit and sockets_max",
            descriptors_max,
        );
    }

    fn read_disk(&mut self, data_dir: &Path) {
        let used = store::disk_usage(data_dir);
        self.add_gauge(
            "oncewire_data_bytes",
            "Disk space used by the data directory",
            Some(used),
        );
        let Ok(disk) = rustix::fs::statvfs(data_dir) else {
            return;
        };
        let size = disk.f_blocks.checked_mul(disk.f_frsize);
        let free = disk.f_bavail.checked_mul(disk.f_frsize);
        self.add_gauge(
            "oncewire_disk_size_bytes",
            "Size of the data directory's file system",
            size,
        );
        self.add_gauge(
            "oncewire_disk_available_bytes",
            "Free space for the data directory",
            free,
        );
    }

    fn add_gauge(&mut self, name: &'static str, help: &'static str, value: Option<u64>) {
        if let Some(value) = value {
            self.gauges.push((name, help, value));
        }
    }
}

/// Returns the time when the operating system started, in seconds since the Unix epoch.
fn boot_time() -> Option<u64> {
    fs::read_to_string("/proc/stat")
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix("btime ")?.parse().ok())
}

fn open_descriptors() -> Option<u64> {
    const FD_DIR: &str = "/proc/self/fd";
    // Since Linux 6.2 the directory's size is the descriptor count, so there is no need to list it.
    let size = fs::metadata(FD_DIR).ok()?.len();
    if size > 0 {
        Some(size)
    } else {
        Some(fs::read_dir(FD_DIR).ok()?.count() as u64)
    }
}
