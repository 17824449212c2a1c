//! Having systemd run the agent of this machine, where systemd runs.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};

use crate::cli::cluster::find::NODE_DIR;
use crate::cli::text::print;
use crate::env::system::files::{PUBLIC, write_atomic};

/// The unit, as it is in the repository.
pub(crate) const UNIT: &str = include_str!("../../../mount-helpers/okapifs-agent.service");
pub(crate) const NAME: &str = "okapifs-agent.service";
/// Where administrators keep units.
const UNITS: &str = "/etc/systemd/system";
/// The mounts that the node's directory may lie on.
const MOUNTS: [&str; 3] = ["var.mount", "var-lib.mount", "var-lib-okapifs.mount"];
/// What filesystems of the network wait for, and those on disks of the network.
const NETWORK: &str = "remote-fs-pre.target";
/// What there is where systemd runs (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";

/// Starts the agent of the node in `dir` for good, or says how to. A node that was made is made, whatever happens
/// here.
pub(crate) fn start_or_say(dir: &Path, wanted: bool) {
    let by_hand = || print::line(format_args!("next: okapifs agent {}", dir.display()));
    // The unit is for the one directory that a machine has.
    if !wanted || dir != Path::new(NODE_DIR) || !Path::new(BOOTED).exists() {
        return by_hand();
    }
    match start() {
        Ok(()) => print::line(format_args!(
            "systemd runs it, now and after each boot: {UNITS}/{NAME}; see systemctl status okapifs-agent"
        )),
        Err(error) => {
            print::note(format_args!("systemd does not run it: {error:#}"));
            by_hand();
        }
    }
}

fn start() -> anyhow::Result<()> {
    let path = Path::new(UNITS).join(NAME);
    // One that somebody has changed stays as it is.
    if !path.exists() {
        let program = std::env::current_exe().context("/proc is not mounted")?;
        let program = program.to_string_lossy();
        if program.contains(|c: char| c.is_whitespace() || "\"'%$\\".contains(c)) {
            bail!("{program} is no path for a unit: install okapifs in /usr/local/bin");
        }
        let after = systemctl(&[&["show", "--property=After", "--value"], &MOUNTS[..]].concat())?;
        let is_on_network = after.split_whitespace().any(|unit| unit == NETWORK);
        write_atomic(&path, unit(&program, is_on_network).as_bytes(), PUBLIC)?;
        if is_on_network {
            print::note(format_args!(
                "{NODE_DIR} is on a disk of the network: give mounts of this cluster in /etc/fstab the option x-systemd.requires={NAME}, so that they come after it and go before it"
            ));
        }
    }
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", NAME]).map(drop)
}

/// Has systemd run the agent again that [`stop`] has stopped; it works then.
pub(crate) fn resume() -> anyhow::Result<()> {
    systemctl(&["start", NAME]).map(drop)
}

/// Has systemd stop the agent with that process id, if it is what runs it: it would start it again at once. Whether it is.
pub(crate) fn stop(agent: u32) -> anyhow::Result<bool> {
    let is_in_unit = |process: &str| {
        let groups = std::fs::read_to_string(format!("/proc/{process}/cgroup"));
        groups.is_ok_and(|groups| groups.lines().any(|group| group.ends_with(&format!("/{NAME}"))))
    };
    // The unit itself calls `okapifs down` when the machine goes down, and must not wait for its own end.
    if !is_in_unit(&agent.to_string()) || is_in_unit("self") {
        return Ok(false);
    }
    systemctl(&["stop", NAME])?;
    Ok(true)
}

/// The unit for a program at that path. The node's own disk may have to be mounted first, and then it cannot be before all that
/// are of the network.
fn unit(program: &str, is_on_network: bool) -> String {
    let is_wanted =
        |line: &&str| !is_on_network || line.starts_with('#') || !line.ends_with(NETWORK);
    let lines: String =
        UNIT.split_inclusive('\n').filter(|line| is_wanted(&line.trim_end())).collect();
    lines
        .replace("ExecStart=okapifs ", &format!("ExecStart={program} "))
        .replace("exec okapifs down", &format!("exec {program} down"))
}

/// What it prints.
fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.context("systemctl cannot be run")?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        bail!("systemctl {}: {said}", arguments.join(" "));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_runs_this_very_program() {
        let unit = unit("/opt/okapifs", false);
        assert!(unit.contains("ExecStart=/opt/okapifs agent /var/lib/okapifs\n"), "{unit}");
        assert!(unit.contains("exec /opt/okapifs down /var/lib/okapifs'"), "{unit}");
        assert!(unit.contains("\nBefore=remote-fs-pre.target\n"), "{unit}");
    }

    /// Else systemd finds a circle, and leaves something out.
    #[test]
    fn a_node_on_a_disk_of_the_network_is_not_before_that_disk() {
        let unit = unit("/opt/okapifs", true);
        assert!(!unit.lines().any(|line| line.contains("=remote-fs-pre.target")), "{unit}");
        assert!(unit.contains("RequiresMountsFor=/var/lib/okapifs\n"), "{unit}");
    }
}
