//! Reads statistics about processes and the machine from `/proc`.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

/// On-CPU time of each thread of a process at one moment, in nanoseconds by thread id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuTime(BTreeMap<u32, u64>);

impl CpuTime {
    /// Reads the scheduler statistics of every thread of process `pid`. They have nanosecond resolution,
    /// unlike the ticks of `/proc/PID/stat`.
    ///
    /// # Errors
    /// Fails if the process has exited, or if the kernel has no scheduler statistics.
    pub fn of_process(pid: u32) -> Result<Self> {
        let directory = format!("/proc/{pid}/task");
        let mut threads = BTreeMap::new();
        for entry in fs::read_dir(&directory).with_context(|| format!("cannot read {directory}"))? {
            let path = entry?.path();
            // A thread that ended since the directory was listed has no file any more.
            let Ok(account) = fs::read_to_string(path.join("schedstat")) else {
                continue;
            };
            let thread = path
                .file_name()
                .and_then(|name| name.to_str())
                .context("odd thread name")?;
            threads.insert(thread.parse()?, parse_schedstat(&account)?);
        }
        anyhow::ensure!(
            !threads.is_empty(),
            "no thread of process {pid} has a schedstat file"
        );
        Ok(Self(threads))
    }

    /// Like [`CpuTime::of_process`], for the threads of several processes.
    ///
    /// # Errors
    /// See [`CpuTime::of_process`].
    pub fn of_processes(pids: &[u32]) -> Result<Self> {
        let mut threads = BTreeMap::new();
        for &pid in pids {
            threads.extend(Self::of_process(pid)?.0);
        }
        Ok(Self(threads))
    }

    /// Returns the CPU time used since `earlier`, excluding threads that exited in between.
    pub fn since(&self, earlier: &Self) -> Duration {
        let used = |(thread, now): (&u32, &u64)| {
            now.saturating_sub(earlier.0.get(thread).copied().unwrap_or(0))
        };
        Duration::from_nanos(self.0.iter().map(used).sum())
    }
}

/// Resident memory of a process, in bytes.
///
/// # Errors
/// The process is gone.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    parse_status_bytes(
        &fs::read_to_string(format!("/proc/{pid}/status"))?,
        "VmRSS:",
    )
}

/// The peak resident memory of a process, in bytes.
///
/// # Errors
/// The process is gone.
pub fn resident_bytes_max(pid: u32) -> Result<u64> {
    parse_status_bytes(
        &fs::read_to_string(format!("/proc/{pid}/status"))?,
        "VmHWM:",
    )
}

/// Returns the number of bytes that the whole machine has written to its disks. A process's own counter is of no use,
/// because a kernel with large folios can count a write of a few bytes as hundreds of KiB.
///
/// # Errors
/// `/proc` is not readable.
pub fn written_bytes() -> Result<u64> {
    let counters = fs::read_to_string("/proc/vmstat").context("cannot read /proc/vmstat")?;
    let kib = counters
        .lines()
        .find_map(|line| line.strip_prefix("pgpgout "));
    let kib: u64 = kib.context("no pgpgout")?.parse()?;
    Ok(kib * 1024)
}

/// The time of all cores since the machine has started, in clock ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoreTime {
    total: u64,
    /// The time in which a core of a virtual machine had work, but the host ran something else.
    stolen: u64,
}

impl CoreTime {
    /// Reads the current time.
    ///
    /// # Errors
    /// `/proc` is not readable.
    pub fn now() -> Result<Self> {
        Self::parse(&fs::read_to_string("/proc/stat")?)
    }

    /// Returns the share of the time since `earlier` that the host has stolen, in per cent. The load average does not show it.
    pub fn stolen_percent_since(self, earlier: Self) -> f64 {
        let stolen = self.stolen.saturating_sub(earlier.stolen);
        let total = self.total.saturating_sub(earlier.total).max(1);
        100.0 * stolen as f64 / total as f64
    }

    /// The first line has user, nice, system, idle, iowait, irq, softirq and steal. Its further fields repeat parts of those.
    fn parse(stat: &str) -> Result<Self> {
        let mut ticks: Vec<u64> = Vec::new();
        for field in stat.split_whitespace().skip(1).take(8) {
            ticks.push(field.parse()?);
        }
        Ok(Self {
            total: ticks.iter().sum(),
            stolen: *ticks.get(7).context("no stolen time")?,
        })
    }
}

/// The machine a figure was taken on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Machine {
    pub cpu_model: String,
    pub cores: usize,
    pub kernel: String,
    /// The one-minute load average at the start. A value above the number of cores indicates other load.
    pub load_average: String,
}

impl Machine {
    /// Describes this machine.
    ///
    /// # Errors
    /// `/proc` is not readable.
    pub fn describe() -> Result<Self> {
        let cpus = fs::read_to_string("/proc/cpuinfo")?;
        let (cpu_model, cores) = parse_cpuinfo(&cpus);
        let load = fs::read_to_string("/proc/loadavg")?;
        Ok(Self {
            cpu_model,
            cores,
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease")?
                .trim()
                .to_owned(),
            load_average: load
                .split_whitespace()
                .next()
                .unwrap_or_default()
                .to_owned(),
        })
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, {} cores, ", self.cpu_model, self.cores)?;
        write!(out, "Linux {}, load {}", self.kernel, self.load_average)
    }
}

/// Returns the CPU time in a thread's `schedstat` file, in nanoseconds.
///
/// # Errors
/// The text does not start with a number.
pub fn parse_schedstat(account: &str) -> Result<u64> {
    let on_cpu = account
        .split_whitespace()
        .next()
        .context("empty schedstat")?;
    Ok(on_cpu.parse()?)
}

fn parse_status_bytes(status: &str, name: &'static str) -> Result<u64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .context(name)?;
    let kilobytes: u64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kilobytes * 1024)
}

fn parse_cpuinfo(cpus: &str) -> (String, usize) {
    let values = |name: &'static str| {
        cpus.lines()
            .filter_map(|line| line.split_once(':'))
            .filter(move |(key, _)| key.trim() == name)
            .map(|(_, value)| value.trim().to_owned())
    };
    (
        values("model name")
            .next()
            .unwrap_or_else(|| "unknown".to_owned()),
        values("processor").count(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stolen_share_is_of_all_time_between_two_readings() {
        let before = CoreTime::parse("cpu  100 0 50 900 0 0 0 7 60 0\ncpu0 1").unwrap();
        let after = CoreTime::parse("cpu  200 0 70 930 0 0 0 57 160 0\ncpu0 2").unwrap();
        assert_eq!(after.stolen_percent_since(before), 25.0);
        assert_eq!(after.stolen_percent_since(after), 0.0);
        assert!(CoreTime::parse("cpu  1 2 3 4").is_err());
    }

    #[test]
    fn reads_the_kernels_formats() {
        assert_eq!(
            parse_schedstat("539908335 6960131 118\n").unwrap(),
            539_908_335
        );
        let status = "VmPeak:\t 50000 kB\nVmHWM:\t 4096 kB\nVmRSS:\t    2048 kB\n";
        assert_eq!(parse_status_bytes(status, "VmRSS:").unwrap(), 2 << 20);
        assert_eq!(parse_status_bytes(status, "VmHWM:").unwrap(), 4 << 20);
        assert!(parse_status_bytes(status, "VmSwap:").is_err());
        let cpus =
            "processor\t: 0\nmodel name\t: Fast One\n\nprocessor\t: 1\nmodel name\t: Fast One\n";
        assert_eq!(parse_cpuinfo(cpus), ("Fast One".to_owned(), 2));
    }

    #[test]
    fn cpu_time_counts_threads_that_began_in_between() {
        let earlier = CpuTime(BTreeMap::from([(1, 100), (2, 50)]));
        let later = CpuTime(BTreeMap::from([(1, 130), (3, 7)]));
        assert_eq!(later.since(&earlier), Duration::from_nanos(37));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_cpu_time_of_several_processes_has_the_threads_of_each() {
        let pids = [std::process::id(), std::os::unix::process::parent_id()];
        let CpuTime(threads) = CpuTime::of_processes(&pids).unwrap();
        assert!(pids.iter().all(|pid| threads.contains_key(pid)));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn this_process_uses_cpu_time_and_memory() {
        let pid = std::process::id();
        let before = CpuTime::of_process(pid).unwrap();
        let mut sum = 0_u64;
        while CpuTime::of_process(pid).unwrap().since(&before).is_zero() {
            sum = std::hint::black_box(sum + 1);
        }
        assert!(resident_bytes(pid).unwrap() > 0);
        assert!(resident_bytes_max(pid).unwrap() >= resident_bytes(pid).unwrap());
    }
}
