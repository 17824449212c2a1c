//! The CPU time and resident memory that this process uses.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::proc;

/// Returns the CPU time that this process has used, in user and system mode together.
pub fn processor_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns the resident memory of this process in bytes, or 0 without `/proc`.
pub fn resident_bytes() -> u64 {
    proc::status("self").and_then(|status| status.vmrss).unwrap_or(0) << 10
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
