//! Lowers this process's CPU priority.

/// How much less of a busy processor than others: nice(2) goes up to 19.
const NICE: i32 = 10;

/// From now on this process gets what others leave of the processors. To be called before there are threads: each has a
/// priority of its own, and inherits it.
pub(crate) fn give_way() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        log::debug!("this process has its usual priority: {error}");
    }
}
