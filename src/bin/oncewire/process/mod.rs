//! Support for the operating system process: allocator, DNS resolver, async runtime, user, signals and lifecycle.

pub mod allocator;
pub mod lifecycle;
pub mod owner;
pub mod signals;
pub mod supervised;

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

/// Like [`block_on`], for a `future` that blocks its thread on files. The tasks that it spawns, such as those of a
/// connection to NATS, run on a second thread meanwhile.
pub fn block_on_with_worker<T, E: From<std::io::Error>>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?
        .block_on(future)
}
