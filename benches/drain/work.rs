//! The foreground workloads that run during a drain.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::bail;

const MIB: usize = 1 << 20;
/// Of each of the files that fill the cluster.
const FILE_MIB: u64 = 512;
/// What is read or written at a random place.
const PIECE: usize = 64 << 10;
/// A file that is written at random places.
const RANDOM_MIB: u64 = 256;
/// So many of them, then an fsync.
const SYNC_EVERY: usize = 32;

/// A kind of work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Work {
    Write,
    Read,
    WriteRandom,
    ReadRandom,
}

impl Work {
    pub(crate) const ALL: [Self; 4] =
        [Self::Write, Self::Read, Self::WriteRandom, Self::ReadRandom];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Write => "write in order",
            Self::Read => "read in order",
            Self::WriteRandom => "write 64 KiB at random, fsync all 32",
            Self::ReadRandom => "read 64 KiB at random",
        }
    }
}

/// Who works.
pub(crate) struct Worker {
    dir: PathBuf,
    /// The files that fill the cluster.
    files: Vec<PathBuf>,
    /// Which of them is read next.
    next: usize,
    random: u64,
    buffer: Vec<u8>,
}

impl Worker {
    /// Fills the cluster with so much.
    pub(crate) fn new(dir: &Path, mib: u64) -> anyhow::Result<Self> {
        let mut worker = Self {
            dir: dir.to_owned(),
            files: Vec::new(),
            next: 0,
            random: 0x9e37_79b9_7f4a_7c15,
            buffer: vec![0; MIB],
        };
        worker.renew_buffer();
        for number in 0..mib.div_ceil(FILE_MIB) {
            let path = dir.join(format!("filling-{number}"));
            let mut file = File::create(&path)?;
            for _ in 0..FILE_MIB {
                file.write_all(&worker.buffer)?;
            }
            file.sync_all()?;
            worker.files.push(path);
        }
        Ok(worker)
    }

    /// Works for so long; how fast, in MiB/s.
    pub(crate) fn work(&mut self, work: Work, time: Duration) -> anyhow::Result<f64> {
        let since = Instant::now();
        let bytes = match work {
            Work::Write => self.write(since + time)?,
            Work::Read => self.read(since + time)?,
            Work::WriteRandom => self.write_random(since + time)?,
            Work::ReadRandom => self.read_random(since + time)?,
        };
        Ok(bytes as f64 / MIB as f64 / since.elapsed().as_secs_f64())
    }

    fn write(&mut self, until: Instant) -> anyhow::Result<usize> {
        let path = self.dir.join("written");
        let mut file = File::create(&path)?;
        let mut bytes = 0;
        while Instant::now() < until {
            file.write_all(&self.buffer)?;
            bytes += MIB;
        }
        file.sync_all()?;
        fs::remove_file(&path)?;
        Ok(bytes)
    }

    fn read(&mut self, until: Instant) -> anyhow::Result<usize> {
        let mut bytes = 0;
        while Instant::now() < until {
            let mut file = self.next_file()?;
            while Instant::now() < until {
                let count = file.read(&mut self.buffer)?;
                if count == 0 {
                    break;
                }
                bytes += count;
            }
        }
        Ok(bytes)
    }

    fn write_random(&mut self, until: Instant) -> anyhow::Result<usize> {
        let path = self.dir.join("random");
        let file = File::create(&path)?;
        let mut bytes = 0;
        while Instant::now() < until {
            for _ in 0..SYNC_EVERY {
                let offset = self.place(RANDOM_MIB);
                file.write_all_at(&self.buffer[..PIECE], offset)?;
                bytes += PIECE;
            }
            file.sync_all()?;
        }
        fs::remove_file(&path)?;
        Ok(bytes)
    }

    fn read_random(&mut self, until: Instant) -> anyhow::Result<usize> {
        let file = self.next_file()?;
        let mut bytes = 0;
        while Instant::now() < until {
            let offset = self.place(FILE_MIB);
            file.read_exact_at(&mut self.buffer[..PIECE], offset)?;
            bytes += PIECE;
        }
        Ok(bytes)
    }

    /// One of the files that fill the cluster, of which the kernel has nothing cached.
    fn next_file(&mut self) -> anyhow::Result<File> {
        let file = File::open(&self.files[self.next])?;
        self.next = (self.next + 1) % self.files.len();
        // SAFETY: the descriptor is open for the length of the call, which touches no memory of
        // ours.
        let advised =
            unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        if advised != 0 {
            bail!("a file stays in the page cache");
        }
        Ok(file)
    }

    /// A random place in a file of that size.
    fn place(&mut self, mib: u64) -> u64 {
        self.next_random() % (mib * MIB as u64 / PIECE as u64) * PIECE as u64
    }

    fn renew_buffer(&mut self) {
        for at in (0..self.buffer.len()).step_by(8) {
            let random = self.next_random();
            self.buffer[at..at + 8].copy_from_slice(&random.to_le_bytes());
        }
    }

    /// xorshift64.
    fn next_random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }
}
