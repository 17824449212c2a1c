//! `okapifs bench`: benchmarks a directory with one large file, many small files, and metadata
//! operations alone.
//!
//! It works on any filesystem, so that two filesystems can be compared. Each result is the median
//! of three rounds. Each phase waits until the machine has finished the work left over from the
//! previous phase. Files are reached through descriptors, because root may run this in a directory
//! that users can change.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail};
use indicatif::ProgressBar;
use rustix::fs::{AtFlags, OFlags, RenameFlags, statat};

use okapifs_config::find;
use okapifs_protocol::codec::buffers::Buffer;
use okapifs_protocol::codec::galois::has_vectors;
use okapifs_protocol::crypto::Cipher;
use okapifs_runtime::system::beneath::{Dir, by_descriptor};
use okapifs_runtime::system::mount_sync::sync_mount;
use okapifs_text::{print, size};
use okapifs_tools::admin::forecast::{Forecast, Work};
use okapifs_tools::admin::{self, showing};

/// Benchmark large-file, small-file and metadata performance.
///
/// Each result is the median of three rounds. The benchmark runs in its own directory below DIR and
/// removes it afterwards. It reads data that it has just written, so a mount serves some of the
/// reads from its cache.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The directory to benchmark.
    dir: PathBuf,

    /// Size of the large file, such as 4G. A plain number means MiB.
    #[arg(long, default_value_t = 1024, value_parser = mebibytes)]
    size: u32,

    /// Number of small files.
    #[arg(long, default_value_t = 1000, value_parser = files)]
    files: u32,
}

fn mebibytes(text: &str) -> Result<u32, String> {
    let mib = text.trim().parse().or_else(|_| size::parse(text).map(|bytes| bytes >> 20))?;
    let mib = u32::try_from(mib).ok().filter(|mib| (1..=1 << 20).contains(mib));
    mib.ok_or_else(|| "write a size from 1M to 1T".to_owned())
}

fn files(text: &str) -> Result<u32, String> {
    let count = u32::try_from(size::count(text)?).ok().filter(|n| (1..=1_000_000).contains(n));
    count.ok_or_else(|| "write a number from 1 to 1000000".to_owned())
}

const ROUNDS: usize = 3;
const MIB: usize = 1 << 20;
/// The size of a small file in bytes.
const SMALL: usize = 16 << 10;

const BLOCK: usize = 4 << 10;
/// The number of concurrent readers.
const DEPTH: u32 = 16;
const FILES_PER_DIRECTORY: u32 = 20;
/// The longest wait for the machine to become idle, which a busy machine never does.
const REST_TIMEOUT: Duration = Duration::from_secs(3);

/// One step of a round.
struct Step {
    what: &'static str,
    unit: &'static str,
    /// The amount of work, measured in `unit`.
    amount: f64,
    work: fn(&Bench) -> anyhow::Result<()>,
}

/// The directory and sizes that the steps use.
struct Bench {
    dir: Dir,
    size_mib: u32,
    files: u32,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    if !arguments.dir.is_dir() {
        bail!("{} is not a directory", arguments.dir.display());
    }
    let parent = Dir::open(&arguments.dir)?;
    let name = OsString::from(format!(".okapifs-bench-{}", std::process::id()));
    let dir = parent
        .make_private(&name)
        .with_context(|| format!("{} cannot be written to", arguments.dir.display()))?;
    let bench = Bench { dir, size_mib: arguments.size, files: arguments.files };
    bench.forecast().unwrap_or_else(|error| Forecast::failed(&error)).print();
    let measured = bench.measure();
    bench
        .dir
        .empty(&|| {})
        .and_then(|()| parent.remove(&name, true))
        .with_context(|| format!("{} cannot be removed", parent.path_of(&name).display()))?;
    print::table(&measured?);
    let parity = if has_vectors() { "with vector instructions" } else { "byte by byte (no AVX2)" };
    print::line(format!("\non {}; Reed-Solomon parity {parity}", processors()));
    let has_fast_aes = Cipher::fastest() == Cipher::AesGcm;
    if !has_fast_aes {
        print::line(
            "this processor lacks the instructions for AES-GCM, so connections and encrypted volumes need more CPU time",
        );
    }
    if !has_fast_aes || !has_vectors() {
        print::line("if this is a virtual machine, set its processor type to `host`");
    }
    Ok(())
}

impl Bench {
    /// Says how much space the benchmark leaves on OkapiFS, where history may keep every round.
    fn forecast(&self) -> anyhow::Result<Forecast> {
        let Some(volume) = showing::volume_of(&self.dir)? else {
            return Ok(Forecast::default());
        };
        let round =
            u64::from(self.size_mib) * MIB as u64 + 2 * u64::from(self.files) * SMALL as u64;
        let work = Work::Write(volume, ROUNDS as u64 * round);
        admin::run(&find::cluster_of(&self.dir.path_of(""), None)?, async |admin| {
            Ok(Forecast::of(admin, work).await)
        })
    }

    fn steps(&self) -> Vec<Step> {
        let (mib, files) = (f64::from(self.size_mib), f64::from(self.files));
        let step = |what, unit, amount, work| Step { what, unit, amount, work };
        vec![
            step("big file: write + fsync", "MiB/s", mib, Self::write_big),
            step("big file: read", "MiB/s", mib, Self::read_big),
            step("4 KiB: direct read", "reads/s", files, |bench| bench.read_blocks(0)),
            step(
                "4 KiB: direct read, 16 deep",
                "reads/s",
                files * f64::from(DEPTH),
                Self::read_deep,
            ),
            step("4 KiB: write + fsync", "writes/s", files, Self::write_blocks),
            step("small files: write 16 KiB", "files/s", files, Self::write_small),
            step("small files: read", "files/s", files, Self::read_small),
            step("tree: unpack, as tar does", "files/s", files, Self::unpack),
            step("tree: remove", "files/s", files, |bench| {
                // This uses one thread, as `rm -r` does, and follows no link.
                Ok(fs::remove_dir_all(by_descriptor(&bench.dir).join("tree"))?)
            }),
            step("names: create", "files/s", files, Self::create),
            step("names: stat", "files/s", files, Self::stat),
            step("names: rename", "files/s", files, Self::rename),
            step("names: remove", "files/s", files, Self::remove),
        ]
    }

    /// Runs all rounds, and returns a table of medians.
    fn measure(&self) -> anyhow::Result<Vec<Vec<String>>> {
        let steps = self.steps();
        let bar = print::progress((steps.len() * ROUNDS) as u64, "measuring");
        let mut took = vec![Vec::new(); steps.len()];
        for _ in 0..ROUNDS {
            for (step, took) in steps.iter().zip(&mut took) {
                took.push(self.time(step, &bar)?);
            }
            self.dir.empty(&|| {})?;
            self.sync()?;
        }
        bar.finish_and_clear();
        let mut rows = vec![["WHAT", "MEDIAN", "UNIT"].map(str::to_owned).to_vec()];
        for (step, took) in steps.iter().zip(&mut took) {
            took.sort_unstable();
            let rate = step.amount / took[took.len() / 2].as_secs_f64();
            rows.push(vec![step.what.to_owned(), format!("{rate:.0}"), step.unit.to_owned()]);
        }
        Ok(rows)
    }

    fn time(&self, step: &Step, bar: &ProgressBar) -> anyhow::Result<Duration> {
        let since = Instant::now();
        (step.work)(self).with_context(|| format!("{} failed", step.what))?;
        let took = since.elapsed();
        self.sync()?;
        // A short step leaves little background work to wait for.
        wait_for_rest(REST_TIMEOUT.min(5 * took));
        bar.inc(1);
        Ok(took)
    }

    /// Saves everything on OkapiFS. Elsewhere it syncs only the directory, which costs little.
    fn sync(&self) -> anyhow::Result<()> {
        let dir = self.dir.file("", OFlags::DIRECTORY)?;
        match showing::volume_of(&self.dir)? {
            Some(_) => sync_mount(&dir)?,
            None => dir.sync_all()?,
        }
        Ok(())
    }

    fn write_big(&self) -> anyhow::Result<()> {
        let mut noise = Noise::new();
        let mut file = self.dir.create("big".as_ref())?;
        for _ in 0..self.size_mib {
            file.write_all(noise.next_mib())?;
        }
        file.sync_all()?;
        forget_cached(&file);
        Ok(())
    }

    fn read_big(&self) -> anyhow::Result<()> {
        let mut file = self.dir.regular("big", OFlags::RDONLY)?;
        let mut buffer = vec![0; MIB];
        let mut total = 0;
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                read => total += read,
            }
        }
        if total != self.size_mib as usize * MIB {
            bail!("only {total} bytes came back");
        }
        Ok(())
    }

    /// Returns as many block offsets as there are small files, scattered over the big file. Each
    /// `turn` gets different ones.
    fn offsets(&self, turn: u32) -> impl Iterator<Item = u64> {
        const PRIME: u64 = 2_654_435_761;
        let blocks = u64::from(self.size_mib) * (MIB / BLOCK) as u64;
        (turn * self.files..(turn + 1) * self.files)
            .map(move |at| u64::from(at) * PRIME % blocks * BLOCK as u64)
    }

    fn read_blocks(&self, turn: u32) -> anyhow::Result<()> {
        let direct = self.dir.regular("big", OFlags::DIRECT);
        // Not every filesystem supports `O_DIRECT`.
        let file =
            direct.or_else(|_| self.dir.regular("big", OFlags::RDONLY).inspect(forget_cached))?;
        let mut block = Buffer::new(BLOCK);
        Ok(self.offsets(turn).try_for_each(|offset| file.read_exact_at(&mut block, offset))?)
    }

    fn read_deep(&self) -> anyhow::Result<()> {
        thread::scope(|scope| {
            let readers: Vec<_> =
                (1..=DEPTH).map(|turn| scope.spawn(move || self.read_blocks(turn))).collect();
            readers.into_iter().try_for_each(|reader| reader.join().expect("no panic"))
        })
    }

    fn write_blocks(&self) -> anyhow::Result<()> {
        let (file, mut noise) = (self.dir.regular("big", OFlags::WRONLY)?, Noise::new());
        for offset in self.offsets(0) {
            file.write_all_at(&noise.next_mib()[..BLOCK], offset)?;
            file.sync_all()?;
        }
        Ok(())
    }

    fn unpack(&self) -> anyhow::Result<()> {
        let (owner, mut noise) = (self.dir.metadata("")?, Noise::new());
        let tree = self.dir.ensure_dir("tree".as_ref())?;
        let mut dir = tree.dir("")?;
        for number in 0..self.files {
            if number % FILES_PER_DIRECTORY == 0 {
                dir = tree.ensure_dir(&name(number))?;
            }
            let mut file = dir.create(&name(number))?;
            file.write_all(&noise.next_mib()[..SMALL])?;
            file.set_modified(SystemTime::UNIX_EPOCH)?;
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            file.set_permissions(fs::Permissions::from_mode(0o644))?;
        }
        self.sync()
    }

    fn write_small(&self) -> anyhow::Result<()> {
        let (dir, mut noise) = (self.dir.ensure_dir("small".as_ref())?, Noise::new());
        for number in 0..self.files {
            dir.create(&name(number))?.write_all(&noise.next_mib()[..SMALL])?;
        }
        self.sync()
    }

    fn read_small(&self) -> anyhow::Result<()> {
        let dir = self.dir.dir("small")?;
        for number in 0..self.files {
            if dir.file(name(number), OFlags::RDONLY)?.read_to_end(&mut Vec::new())? != SMALL {
                bail!("a small file is shorter than it was");
            }
        }
        Ok(())
    }

    fn create(&self) -> anyhow::Result<()> {
        let dir = self.dir.ensure_dir("names".as_ref())?;
        Ok((0..self.files).try_for_each(|number| dir.create(&name(number)).map(drop))?)
    }

    fn stat(&self) -> anyhow::Result<()> {
        let dir = self.dir.dir("names")?;
        let stat = |number| statat(&dir, name(number), AtFlags::SYMLINK_NOFOLLOW).map(drop);
        Ok((0..self.files).try_for_each(stat)?)
    }

    fn rename(&self) -> anyhow::Result<()> {
        let dir = self.dir.dir("names")?;
        let rename =
            |number| dir.rename(&name(number), &name(self.files + number), RenameFlags::empty());
        Ok((0..self.files).try_for_each(rename)?)
    }

    fn remove(&self) -> anyhow::Result<()> {
        let dir = self.dir.dir("names")?;
        Ok((0..self.files).try_for_each(|number| dir.remove(&name(self.files + number), false))?)
    }
}

fn name(number: u32) -> OsString {
    number.to_string().into()
}

/// Returns when the processors of this machine are nearly idle, or after `timeout`.
fn wait_for_rest(timeout: Duration) {
    const LOOK: Duration = Duration::from_millis(200);
    // In hundredths of a second: user, nice, system.
    let busy = || {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        stat.split_whitespace()
            .skip(1)
            .take(3)
            .filter_map(|ticks| ticks.parse::<u64>().ok())
            .sum::<u64>()
    };
    let since = Instant::now();
    while since.elapsed() + LOOK < timeout {
        let before = busy();
        thread::sleep(LOOK);
        if busy() <= before + 2 {
            return;
        }
    }
}

fn processors() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let count = thread::available_parallelism().map_or(1, usize::from);
    format!("{count} × {}", model.map_or(std::env::consts::ARCH, |(_, model)| model))
}

/// Bytes that cannot be compressed or deduplicated: every MiB differs from the one before.
struct Noise {
    state: u64,
    buffer: Vec<u8>,
}

impl Noise {
    fn new() -> Self {
        let mut noise = Self { state: 0x9e37_79b9_7f4a_7c15, buffer: vec![0; MIB] };
        for at in (0..MIB).step_by(8) {
            let word = noise.word().to_le_bytes();
            noise.buffer[at..at + 8].copy_from_slice(&word);
        }
        noise
    }

    /// xorshift64 (Marsaglia 2003).
    fn word(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Returns the same noise with one new word in each block. Regenerating all of it would distort
    /// the measurement.
    fn next_mib(&mut self) -> &[u8] {
        for at in (0..MIB).step_by(4096) {
            let word = self.word().to_le_bytes();
            self.buffer[at..at + 8].copy_from_slice(&word);
        }
        &self.buffer
    }
}

/// Asks the kernel to drop a file's clean pages, so that a read asks the filesystem.
fn forget_cached(file: &File) {
    if let Err(error) = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed) {
        log::debug!("the page cache keeps the file: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_works_on_any_filesystem_and_cleans_up() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let arguments = Arguments { dir: dir.path().to_owned(), size: 2, files: 3 };
        run(&arguments).expect("measured");
        assert_eq!(fs::read_dir(dir.path()).expect("read").count(), 0);
    }

    #[test]
    fn a_directory_that_is_swapped_for_a_link_does_not_redirect_the_steps() {
        let top = tempfile::tempdir().unwrap();
        let root = Dir::open(top.path()).unwrap();
        let [dir, outside] = ["bench", "outside"].map(|it| root.ensure_dir(it.as_ref()).unwrap());
        fs::rename(root.path_of("bench"), root.path_of("moved")).unwrap();
        std::os::unix::fs::symlink("outside", root.path_of("bench")).unwrap();
        let bench = Bench { dir, size_mib: 1, files: 1 };
        bench.steps().iter().try_for_each(|step| (step.work)(&bench)).unwrap();
        assert!(outside.names().unwrap().is_empty());
    }

    #[test]
    fn noise_never_repeats_a_block() {
        let mut noise = Noise::new();
        let first = noise.next_mib().to_vec();
        let second = noise.next_mib();
        assert!(first.chunks(4096).zip(second.chunks(4096)).all(|(a, b)| a != b));
    }
}
