//! The default for `message_memory_bytes_max`, the budget that limits the memory of all sessions together.
//! It is derived from the memory that the process may use.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::MIB;

/// The default budget is the memory that the process may use, divided by this number. The rest of the memory
/// is left for history, event handlers, message ids, sockets, the store and the allocator.
const BUDGET_DIVISOR: u64 = 4;
/// The budget on a system whose memory is unknown.
const FALLBACK_BUDGET_BYTES: u64 = 512 * MIB;

/// Returns the memory that this process may use, in bytes: the lowest limit of its cgroups (v1 or v2), or the
/// physical memory if that is less. The value is read once, and is `None` on systems without `/proc`.
pub fn machine_memory_bytes() -> Option<u64> {
    static BYTES: LazyLock<Option<u64>> =
        LazyLock::new(|| memory_bytes(|path| fs::read_to_string(path).ok()));
    *BYTES
}

/// Returns the default for `message_memory_bytes_max`.
pub(super) fn default_budget_bytes() -> u64 {
    budget_bytes(machine_memory_bytes())
}

/// Returns the default budget, in bytes, for a process that may use `memory_bytes` (`None` if unknown). The
/// result is a multiple of 1 MiB, from 1 MiB to 1 TiB.
fn budget_bytes(memory_bytes: Option<u64>) -> u64 {
    memory_bytes.map_or(FALLBACK_BUDGET_BYTES, |bytes| {
        (bytes / BUDGET_DIVISOR / MIB).clamp(1, 1 << 20) * MIB
    })
}

/// Computes the result of `machine_memory_bytes`. `read` returns the contents of a file, or `None` if the
/// file can't be read.
fn memory_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))?;
        line.split_whitespace()
            .next()?
            .parse::<u64>()
            .ok()?
            .checked_mul(1024)
    });
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // In v2, a cgroup without a limit reports "max", which fails to parse and is skipped. In v1, it reports a
    // huge number, which is never the minimum.
    let limits = cgroups
        .lines()
        .flat_map(limit_files)
        .filter_map(|file| limit_in(&read(&file)?));
    limits.chain(physical).min()
}

/// Returns the limit in a cgroup's file. That of `memory.stat` includes the ancestors that a container can't see, such as
/// its task on ECS.
fn limit_in(text: &str) -> Option<u64> {
    let mut lines = text.lines();
    let inherited = lines.find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(text).trim().parse().ok()
}

/// Returns the files that may hold a memory limit for the cgroup that `line` of `/proc/self/cgroup` names.
/// They include the files of all its ancestors, whose limits apply too. The root is included, because a
/// container often sees its own cgroup mounted as the root.
fn limit_files(line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else {
        return Vec::new();
    };
    let names: &[&str] = match controllers {
        "" => &["memory.max", "memory.high"],
        _ if controllers.split(',').any(|name| name == "memory") => {
            &["memory.limit_in_bytes", "memory.stat"]
        }
        _ => &[],
    };
    let mount = Path::new("/sys/fs/cgroup").join(controllers);
    let directories = Path::new(path.trim_start_matches('/'))
        .ancestors()
        .map(|path| mount.join(path));
    directories
        .flat_map(|directory| names.iter().map(move |name| directory.join(name)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the budget in MiB for a machine with 8 GiB, the given cgroups, and the given limit files under
    /// `/sys/fs/cgroup`.
    fn budget_mib(cgroups: &str, limits: &[(&str, &str)]) -> u64 {
        let files = [
            (
                "/proc/meminfo",
                "MemTotal:        8388608 kB\nMemFree: 1 kB\n",
            ),
            ("/proc/self/cgroup", cgroups),
        ];
        let read = |path: &Path| {
            let mut files = files.iter().chain(limits);
            files
                .find(|(name, _)| Path::new("/sys/fs/cgroup").join(name) == path)
                .map(|(_, text)| (*text).to_owned())
        };
        budget_bytes(memory_bytes(read)) / MIB
    }

    #[test]
    fn a_container_inherits_the_limit_of_its_task() {
        let files = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            (
                "memory/memory.stat",
                "cache 5\nhierarchical_memory_limit 536870912\nhierarchical_memsw_limit 1\n",
            ),
        ];
        assert_eq!(budget_mib("9:memory:/ecs/task/container\n", &files), 128);
    }

    #[test]
    fn the_budget_is_a_quarter_of_the_lowest_limit() {
        const GIB: &str = "1073741824\n";
        assert_eq!(budget_mib("0::/\n", &[("memory.max", "max\n")]), 2048);
        assert_eq!(budget_mib("0::/\n", &[("memory.max", GIB)]), 256);
        assert_eq!(
            budget_mib(
                "0::/a/b\n",
                &[("a/b/memory.max", "max\n"), ("a/memory.max", GIB)]
            ),
            256
        );
        assert_eq!(budget_mib("0::/a\n", &[("a/memory.high", GIB)]), 256);
        let v1 = "5:cpu:/x\n4:memory:/docker/c\n0::/\n";
        assert_eq!(
            budget_mib(v1, &[("memory/docker/c/memory.limit_in_bytes", GIB)]),
            256
        );
        assert_eq!(
            budget_mib(v1, &[("memory/memory.limit_in_bytes", GIB)]),
            256
        );
        assert_eq!(
            budget_mib(
                v1,
                &[("memory/memory.limit_in_bytes", "9223372036854771712\n")]
            ),
            2048
        );
    }

    #[test]
    fn the_budget_is_always_a_valid_setting() {
        assert_eq!(budget_bytes(memory_bytes(|_| None)), FALLBACK_BUDGET_BYTES);
        assert_eq!(
            [0, u64::MAX].map(|bytes| budget_bytes(Some(bytes))),
            [MIB, 1 << 40]
        );
    }
}
