//! Finds out how much memory this process may use.

use std::fs;
use std::path::Path;

/// Returns the machine's memory, or the lowest limit of this process's cgroups if that is less.
pub fn available_bytes() -> u64 {
    available_below(Path::new("/"))
}

/// A file that is missing, or that says `max`, sets no limit.
fn available_below(root: &Path) -> u64 {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let total_kib = read(Path::new("proc/meminfo")).lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    let mut bytes = total_kib.map_or(u64::MAX, |kib| kib << 10);
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (base, group, files): (&str, &str, &[&str]) = match *Vec::from_iter(line.splitn(3, ':'))
        {
            ["0", "", group] => ("sys/fs/cgroup", group, &["memory.max", "memory.high"]),
            [_, "memory", group] => ("sys/fs/cgroup/memory", group, &["memory.limit_in_bytes"]),
            _ => continue,
        };
        // A container may see only the end of this path, which is then mounted at the base.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit =
                |file: &&str| read(&Path::new(base).join(group).join(file)).trim().parse().ok();
            bytes = files.iter().filter_map(limit).fold(bytes, u64::min);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_all_enclosing_cgroups_counts() {
        let root = tempfile::tempdir().unwrap();
        let with = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            available_below(root.path())
        };
        assert_eq!(with("proc/self/cgroup", "9:pids:/a\n4:memory:/x/y\n0::/a/b\n"), u64::MAX);
        assert_eq!(with("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n"), 8192);
        assert_eq!(with("sys/fs/cgroup/a/b/memory.max", "max\n"), 8192);
        assert_eq!(with("sys/fs/cgroup/a/memory.max", "5000\n"), 5000);
        assert_eq!(with("sys/fs/cgroup/a/b/memory.high", "4000\n"), 4000);
        assert_eq!(with("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"), 3000);
    }
}
