//! The process's allocator. mimalloc needs less memory than the system's for the many small, long-lived objects of
//! sessions.

use libmimalloc_sys::{mi_option_purge_delay, mi_option_set_default};
use mimalloc::MiMalloc;

/// Delay before freed memory is returned to the system, in milliseconds. With the default of one second, a
/// flood of large, discarded messages makes the process exceed its memory budget by a few hundred MiB.
const PURGE_DELAY_MS: std::ffi::c_long = 100;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Makes the allocator return memory to the system sooner, unless `MIMALLOC_PURGE_DELAY` is set.
#[expect(unsafe_code, reason = "mimalloc has no safe interface for a default")]
pub fn shorten_purge_delay() {
    // SAFETY: the function takes two integers and range-checks the first. It only sets that option.
    unsafe { mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MS) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shorter_purge_delay_takes_effect() {
        shorten_purge_delay();
        assert_eq!(mimalloc::option_get(mi_option_purge_delay), PURGE_DELAY_MS);
    }
}
