//! Reads from `/proc` which system call a thread is making.
//!
//! This can block, so it runs on a thread for blocking calls.
//!
//! Delete this when FUSE tells a request which system call it serves, and with which flags.

use std::fs;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use okapifs_runtime::system::proc;

/// The pause before a thread that is still running is inspected again.
pub(super) const PAUSE: Duration = Duration::from_micros(50);
/// The flags in `/proc/PID/stat` of an io_uring worker, and of a kernel thread.
const PF_IO_WORKER: u32 = 0x10;
const PF_KTHREAD: u32 = 0x20_0000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SystemCall {
    pub(crate) number: libc::c_long,
    pub(crate) arguments: [u64; 6],
}

/// Returns the call in which a thread sleeps, or `None` if the thread is in none or belongs to the
/// kernel. Fails if the thread cannot be examined, or if its call does not show what it does.
pub(crate) fn of(thread: u32, patience: Duration) -> io::Result<Option<SystemCall>> {
    let flags = proc::stat(&proc::dir(thread)).ok_or(io::ErrorKind::NotFound)?.flags;
    if flags & PF_KTHREAD != 0 {
        return Ok(None);
    }
    if flags & PF_IO_WORKER != 0 {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let since = Instant::now();
    loop {
        // A thread that has just sent its request may not be asleep yet.
        let line = fs::read_to_string(proc::dir(thread).join("syscall"))?;
        if !line.starts_with("running") {
            return parse(&line);
        }
        if since.elapsed() > patience {
            return Err(io::ErrorKind::TimedOut.into());
        }
        thread::sleep(PAUSE);
    }
}

/// The line has the call's number, its arguments, the stack pointer and the program counter.
fn parse(line: &str) -> io::Result<Option<SystemCall>> {
    let mut fields = line.split_ascii_whitespace();
    let number = fields.next().and_then(|number| number.parse().ok());
    let value = |field: &str| u64::from_str_radix(field.strip_prefix("0x")?, 16).ok();
    let (Some(number), [a, b, c, d, e, f, stack, _]) =
        (number, &*Vec::from_iter(fields.filter_map(value)))
    else {
        return Ok(None);
    };
    // A 32-bit program numbers its calls differently.
    let is_32_bit = u32::try_from(*stack).is_ok();
    match is_32_bit || [libc::SYS_io_submit, libc::SYS_io_uring_enter].contains(&number) {
        true => Err(io::ErrorKind::Unsupported.into()),
        false => Ok(Some(SystemCall { number, arguments: [*a, *b, *c, *d, *e, *f] })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_synchronous_call_of_a_64_bit_program_is_known() {
        let call =
            |number, stack| parse(&format!("{number} 0x1 0x2 0x3 0x4 0x5 0x10 {stack} 0x7e\n"));
        let write = SystemCall { number: libc::SYS_write, arguments: [1, 2, 3, 4, 5, 16] };
        assert_eq!(call(libc::SYS_write, "0x7ffc00000000").unwrap(), Some(write));
        assert!(call(libc::SYS_write, "0xffe00000").is_err());
        assert!(call(libc::SYS_io_uring_enter, "0x7ffc00000000").is_err());
        assert_eq!(parse("-1 0x7f 0x7e\n").unwrap(), None);
    }
}
