//! Replaces the C library's time, randomness and process ID on the simulator's thread.
//!
//! Hash maps, `select!`, TLS, certificates and openraft all ask the C library for these, and no
//! trait of ours could reach them. So a test binary defines the functions itself, with
//! [`interpose_libc`](crate::interpose_libc), and the linker prefers them.
//! On every other thread they call the C library's own.

#![allow(clippy::missing_safety_doc, reason = "each function has the contract of the C library's")]

use std::cell::Cell;
use std::ffi::{CStr, c_int, c_long, c_uint, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;

pub use libc::{clockid_t, pid_t, timespec};

use super::SeededRandom;
use crate::random::Random;

/// The time of day at which every simulation begins: 2030-01-01.
const EPOCH: Duration = Duration::from_secs(1_893_456_000);
/// The monotonic time at which every simulation begins.
const UPTIME: Duration = Duration::from_secs(86_400);

/// The time and process ID that the running simulated process sees.
#[derive(Clone, Copy, Default)]
pub(super) struct View {
    pub(super) elapsed: Duration,
    /// How far this machine's clock is ahead.
    pub(super) clock_ahead: Duration,
    pub(super) pid: pid_t,
}

thread_local! {
    static RANDOM: Cell<Option<&'static SeededRandom>> = const { Cell::new(None) };
    static VIEW: Cell<Option<View>> = const { Cell::new(None) };
}

/// Simulates these functions for the calling thread, which must not have used a hash map yet.
pub(crate) fn interpose(seed: u64) {
    RANDOM.set(Some(Box::leak(Box::new(SeededRandom::new(!seed)))));
    VIEW.set(Some(View::default()));
    assert_eq!(
        std::process::id(),
        0,
        "call `interpose_libc!()` in the lib.rs of this test's crate"
    );
}

pub(crate) fn is_interposed() -> bool {
    VIEW.get().is_some()
}

/// Defines the C library's functions. The crate must do so only under `cfg(test)`, because the
/// program that the system tests run has this module too.
#[macro_export]
macro_rules! interpose_libc {
    () => {
        const _: () = {
            use std::ffi::{c_int, c_long, c_uint, c_void};
            use $crate::sim::libc::{self, clockid_t, pid_t, timespec};

            $crate::interpose_libc!(clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int);
            $crate::interpose_libc!(getpid() -> pid_t);
            $crate::interpose_libc!(getrandom(to: *mut c_void, length: usize, flags: c_uint) -> isize);
            $crate::interpose_libc!(syscall(
                number: c_long, a: c_long, b: c_long, c: c_long, d: c_long, e: c_long, f: c_long
            ) -> c_long);
        };
    };
    ($name:ident($($argument:ident: $type:ty),*) -> $result:ty) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            // SAFETY: the arguments are those of the C library's function.
            unsafe { libc::$name($($argument),*) }
        }
    };
}

pub(super) fn show(view: View) {
    VIEW.set(Some(view));
}

/// Returns the C library's function of this name, which has the type `$type`.
macro_rules! original {
    ($name:literal, $type:ty) => {{
        static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
        std::mem::transmute::<*mut c_void, $type>(resolve(&ADDRESS, $name))
    }};
}

/// Takes no lock, because locks make system calls through [`syscall`].
fn resolve(address: &AtomicPtr<c_void>, name: &CStr) -> *mut c_void {
    if address.load(Ordering::Relaxed).is_null() {
        // SAFETY: the name ends with a zero byte.
        address.store(unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }, Ordering::Relaxed);
    }
    address.load(Ordering::Relaxed)
}

pub unsafe fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    type Original = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
    let Some(view) = VIEW.get() else {
        // SAFETY: this is the function's type, and the arguments are the caller's.
        return unsafe { original!(c"clock_gettime", Original)(clock, time) };
    };
    let start = if clock == libc::CLOCK_REALTIME { EPOCH + view.clock_ahead } else { UPTIME };
    let now = start + view.elapsed;
    let now = timespec { tv_sec: now.as_secs().cast_signed(), tv_nsec: now.subsec_nanos().into() };
    // SAFETY: the caller passes memory for a `timespec`.
    unsafe { time.write(now) };
    0
}

pub unsafe fn getpid() -> pid_t {
    VIEW.get().map_or_else(|| rustix::process::getpid().as_raw_nonzero().get(), |view| view.pid)
}

pub unsafe fn getrandom(bytes: *mut c_void, length: usize, flags: c_uint) -> isize {
    let (bytes, length) = (bytes.expose_provenance() as c_long, length as c_long);
    // SAFETY: the arguments are the caller's.
    unsafe { syscall(libc::SYS_getrandom, bytes, length, flags.into(), 0, 0, 0) as isize }
}

/// ring and rand call getrandom(2) through this function. On Linux, variadic integer arguments are
/// passed like fixed ones.
pub unsafe fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    match RANDOM.get().filter(|_| number == libc::SYS_getrandom && b > 0) {
        Some(random) => {
            let bytes = std::ptr::with_exposed_provenance_mut::<u8>(a as usize);
            // SAFETY: the caller passes `b` writable bytes, which are initialized first.
            random.fill(unsafe {
                bytes.write_bytes(0, b as usize);
                std::slice::from_raw_parts_mut(bytes, b as usize)
            });
            b
        }
        // SAFETY: this is the function's type, and the arguments are the caller's.
        None => unsafe {
            original!(c"syscall", unsafe extern "C" fn(c_long, ...) -> c_long)(
                number, a, b, c, d, e, f,
            )
        },
    }
}
