//! The kernel's boot id, which changes when the machine restarts.

use std::process::Command;
use std::sync::LazyLock;

/// Returns the kernel's boot id, or `None` if the system does not provide one.
pub fn kernel_boot_id() -> Option<String> {
    static ID: LazyLock<Option<String>> = LazyLock::new(|| match read()?.trim() {
        "" => None,
        id => Some(id.to_owned()),
    });
    ID.clone()
}

fn read() -> Option<String> {
    if cfg!(target_os = "macos") {
        // Run the `sysctl` program, because calling `sysctlbyname` directly would need unsafe code.
        let output = Command::new("/usr/sbin/sysctl")
            .args(["-n", "kern.bootsessionuuid"])
            .output()
            .ok()?;
        if !output.status.success() {
            return None;
        }
        String::from_utf8(output.stdout).ok()
    } else {
        std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
    }
}
