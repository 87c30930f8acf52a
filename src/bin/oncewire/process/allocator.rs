//! The global allocator and its purge delay.

/// mimalloc needs less memory than the system allocator for the many small, long-lived objects of sessions.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h`. `libmimalloc_sys` has no constant for it.
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;

/// Delay before freed memory is returned to the system, in milliseconds. With the default of one second, a
/// flood of large, discarded messages exceeds the memory limits by a few hundred MiB.
const PURGE_DELAY_MS: std::ffi::c_long = 100;

/// Makes the allocator return memory to the system sooner, unless `MIMALLOC_PURGE_DELAY` is set.
pub fn shorten_purge_delay() {
    #[expect(unsafe_code, reason = "there is no safe way to set an option of the allocator")]
    // SAFETY: the function takes two integers and range-checks the first. It only sets that option.
    unsafe {
        libmimalloc_sys::mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MS);
    }
}
