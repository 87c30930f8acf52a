//! How a static build looks up host names.

/// Makes a static glibc use only `/etc/hosts` and DNS, which are built into it. Otherwise it loads the plugins that
/// `/etc/nsswitch.conf` names. Those belong to the machine's own glibc, and can crash a program that has another version.
pub fn avoid_plugins() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "there is no safe way to configure glibc's resolver")]
    if cfg!(target_feature = "crt-static") {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: the signature is that of <nss.h>, both strings are static, and no other thread runs yet.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}
