//! Lowers this process's CPU priority.

/// The nice value for background work. The lowest priority is 19; see nice(2).
const NICE: i32 = 10;

/// Lowers the priority of this process, so that other processes get the CPU first. Call it before
/// starting threads, because each thread has its own priority, which it inherits when it starts.
pub fn give_way() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        log::debug!("this process has its usual priority: {error}");
    }
}
