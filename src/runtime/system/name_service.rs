//! Lookups of hosts, users and groups in a statically linked program.
//!
//! A static glibc still follows `/etc/nsswitch.conf`, and loads the machine's modules (mDNS,
//! systemd-resolved, myhostname) together with the machine's own C library. Unless that is the
//! version that was linked, the process crashes. Only `files` and `dns` are built in.
//!
//! This file uses only `std`, because a system test links it into a small static program.

use std::ffi::{c_char, c_int, c_ulong};

/// In the auxiliary vector: the address of the dynamic loader.
const AT_BASE: c_ulong = 7;

unsafe extern "C" {
    safe fn getauxval(kind: c_ulong) -> c_ulong;
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Makes a static program look up names in the files of `/etc` and in DNS only. Call it before any
/// thread is started. The check is made at run time, because only the last step of a build is static.
pub fn avoid_modules_if_static() {
    if getauxval(AT_BASE) == 0 {
        for (database, services) in
            [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")]
        {
            // SAFETY: both arguments are C strings that live for ever.
            let result = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
            assert_eq!(result, 0, "glibc knows this database and these services");
        }
    }
}
