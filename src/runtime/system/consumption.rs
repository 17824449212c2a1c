//! The CPU time and resident memory that this process uses.

use std::time::Duration;

use super::proc;

/// Returns the CPU time that this process has used, in user and system mode together.
pub fn processor_time() -> Duration {
    // SAFETY: all zeros is a valid `rusage`, and the call writes only to this local. It cannot fail
    // with these arguments.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    let time = |time: libc::timeval| {
        Duration::new(time.tv_sec.unsigned_abs(), 0)
            + Duration::from_micros(time.tv_usec.unsigned_abs())
    };
    time(usage.ru_utime) + time(usage.ru_stime)
}

/// Returns the resident memory of this process in bytes, or 0 without `/proc`.
pub fn resident_bytes() -> u64 {
    let status = proc::status("self").unwrap_or_default();
    let line = proc::field(&status, "VmRSS");
    let kib = line.and_then(|line| line.strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_takes_something() {
        assert!(resident_bytes() > 1 << 20);
        let before = processor_time();
        while processor_time() == before {
            std::hint::spin_loop();
        }
    }
}
