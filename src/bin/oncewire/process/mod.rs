//! Support for the operating system process: allocator, DNS resolver, async runtime, signals and lifecycle.

pub mod lifecycle;
pub mod signals;
pub mod supervised;

/// mimalloc needs less memory than the system allocator for the many small, long-lived objects of sessions.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h`. `libmimalloc_sys` has no constant for it.
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;

/// Delay before freed memory is returned to the system, in milliseconds. With the default of one second, a
/// flood of large, discarded messages makes the process exceed its memory budget by a few hundred MiB.
const PURGE_DELAY_MS: std::ffi::c_long = 100;

/// Makes the allocator return memory to the system sooner, unless `MIMALLOC_PURGE_DELAY` is set.
pub fn shorten_purge_delay() {
    #[expect(
        unsafe_code,
        reason = "there is no safe way to set an option of the allocator"
    )]
    // SAFETY: the function takes two integers and range-checks the first. It only sets that option.
    unsafe {
        libmimalloc_sys::mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MS);
    }
}

/// Restricts a statically linked glibc to its built-in `/etc/hosts` and DNS lookups.
///
/// By default, glibc loads the plugins listed in `/etc/nsswitch.conf`. Those are built for the host's glibc,
/// and can crash a program linked against another version.
pub fn disable_nss_plugins() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(
        unsafe_code,
        reason = "there is no safe way to configure glibc's resolver"
    )]
    if cfg!(target_feature = "crt-static") {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: the signature is that of <nss.h>, both strings are static, and no other thread runs yet.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}

/// Runs `future` to completion on a new single-threaded runtime.
pub fn block_on<T, E: From<std::io::Error>>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(future)
}
