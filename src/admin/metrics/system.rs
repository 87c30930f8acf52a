//! Operating system metrics for the process and the data directory.
//!
//! Unavailable values are omitted; most process metrics need Linux. Reading them does blocking I/O.

use std::fs;
use std::path::Path;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

/// Depth of a hub's files below the data directory.
const DEPTH_MAX: usize = 3;

/// A snapshot of the operating system metrics.
#[derive(Debug, Default)]
pub(super) struct SystemMetrics {
    cpu_seconds: Option<f64>,
    /// The full name, help text and value of each gauge.
    gauges: Vec<(&'static str, &'static str, u64)>,
}

impl SystemMetrics {
    pub(super) fn read(data_dir: Option<&Path>) -> Self {
        let mut metrics = Self::default();
        metrics.read_process();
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
                "Processor time, user and system",
                ConstCounter::new(seconds),
            );
        }
        for (name, help, value) in &self.gauges {
            registry.register(*name, *help, ConstGauge::new(i64::try_from(*value).unwrap_or(i64::MAX)));
        }
    }

    fn read_process(&mut self) {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        // Fields are numbered as in proc(5). Field 2, the program name in parentheses, may contain spaces.
        let field =
            |number: usize| stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
        let ticks_per_second = clock_ticks_per_second();
        self.cpu_seconds =
            field(14).zip(field(15)).map(|(user, system)| (user + system) as f64 / ticks_per_second as f64);
        let started_at =
            boot_time().zip(field(22)).map(|(boot, since_boot)| boot + since_boot / ticks_per_second);
        self.add_gauge("process_start_time_seconds", "When the process started, since 1970", started_at);
        self.add_gauge("process_threads", "Threads", field(20));
        self.add_gauge("process_virtual_memory_bytes", "Address space", field(23));
        let resident_bytes = field(24).map(|pages| pages * page_size() as u64);
        self.add_gauge(
            "process_resident_memory_bytes",
            "Memory that the process really holds",
            resident_bytes,
        );
        self.add_gauge("process_open_fds", "Open descriptors", open_descriptors());
        self.add_gauge(
            "process_max_fds",
            "The limit of open descriptors",
            getrlimit(Resource::Nofile).current,
        );
    }

    fn read_disk(&mut self, data_dir: &Path) {
        self.add_gauge(
            "oncewire_data_bytes",
            "Size of the files in the data directory",
            size_of_files(data_dir, DEPTH_MAX),
        );
        let Ok(disk) = rustix::fs::statvfs(data_dir) else { return };
        let bytes = |blocks: u64| blocks.checked_mul(disk.f_frsize);
        self.add_gauge(
            "oncewire_disk_size_bytes",
            "Size of the data directory's file system",
            bytes(disk.f_blocks),
        );
        self.add_gauge(
            "oncewire_disk_available_bytes",
            "Free space on the data directory's file system",
            bytes(disk.f_bavail),
        );
    }

    fn add_gauge(&mut self, name: &'static str, help: &'static str, value: Option<u64>) {
        self.gauges.extend(value.map(|value| (name, help, value)));
    }
}

fn boot_time() -> Option<u64> {
    fs::read_to_string("/proc/stat").ok()?.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok())
}

fn open_descriptors() -> Option<u64> {
    const FD_DIR: &str = "/proc/self/fd";
    // Since Linux 6.2 the directory's size is the descriptor count, so there is no need to list it.
    let size = fs::metadata(FD_DIR).ok()?.len();
    if size > 0 { Some(size) } else { Some(fs::read_dir(FD_DIR).ok()?.count() as u64) }
}

fn size_of_files(directory: &Path, depth_max: usize) -> Option<u64> {
    let remaining_depth = depth_max.checked_sub(1)?;
    let sizes = fs::read_dir(directory).ok()?.flatten().filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        if metadata.is_dir() { size_of_files(&entry.path(), remaining_depth) } else { Some(metadata.len()) }
    });
    Some(sizes.sum())
}
