//! Starts this machine's agent through systemd, on machines that run systemd.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};

use okapifs_config::find::NODE_DIR;
use okapifs_config::node_dir::make_dir;
use okapifs_runtime::system::files::{EXECUTABLE, PUBLIC, write_atomic};
use okapifs_text::print;

/// The unit file from the repository.
pub const UNIT: &str = include_str!("../../mount-helpers/okapifs-agent.service");
pub const NAME: &str = "okapifs-agent.service";
const PLUGIN: &str = "okapifs-plugin.service";
/// The generator that orders fstab mounts after the unit: its path within a systemd directory, and
/// its script.
pub const GENERATOR: (&str, &str) =
    ("system-generators/okapifs-generator", include_str!("../../mount-helpers/okapifs-generator"));
/// The administrator's directory for units and generators.
const OWN: &str = "/etc/systemd";
/// This directory exists if systemd is running (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";

/// Enables and starts the agent of the node in `dir`, or prints how to start it. This never fails,
/// because the node has been created either way.
pub fn start_or_say(dir: &Path, wanted: bool) {
    let by_hand = || print::line(format_args!("next: okapifs agent {}", dir.display()));
    // The unit only runs the default node directory.
    if !wanted || dir != Path::new(NODE_DIR) || !is_booted() {
        return by_hand();
    }
    match start() {
        Ok(()) => print::line(format_args!(
            "systemd runs it, now and after each boot: see systemctl status okapifs-agent"
        )),
        Err(error) => {
            print::note(format_args!("systemd does not run it: {error:#}"));
            by_hand();
        }
    }
}

fn is_booted() -> bool {
    Path::new(BOOTED).exists()
}

/// Returns true if systemd is shutting the machine down.
pub fn is_stopping() -> bool {
    // With the agent's socket, systemctl would report its own exit status to systemd.
    match Command::new("systemctl").arg("is-system-running").env_remove("NOTIFY_SOCKET").output() {
        Ok(output) => output.stdout == b"stopping\n",
        Err(error) => {
            if is_booted() {
                log::warn!("cannot ask systemctl whether the machine is shutting down: {error}");
            }
            false
        }
    }
}

/// Reloads systemd's units, if systemd is running.
pub fn reload() -> anyhow::Result<()> {
    if is_booted() { systemctl(&["daemon-reload"]).map(drop) } else { Ok(()) }
}

fn start() -> anyhow::Result<()> {
    reload()?;
    // Keep an existing unit. A package or `okapifs setup` upgrades its own, and an administrator's
    // changes must be preserved.
    if systemctl(&["show", "--property=FragmentPath", "--value", NAME])?.trim().is_empty() {
        let program = std::env::current_exe().context("/proc is not mounted")?;
        let program = program.to_string_lossy();
        if program.contains(|c: char| c.is_whitespace() || "\"'%$\\".contains(c)) {
            bail!(
                "a systemd unit cannot use the path {program}: install the program with `okapifs setup`"
            );
        }
        let own = Path::new(OWN);
        make_dir(&own.join("system-generators"), EXECUTABLE)?;
        write_atomic(&own.join(GENERATOR.0), GENERATOR.1.as_bytes(), EXECUTABLE)?;
        write_atomic(&own.join("system").join(NAME), unit(&program).as_bytes(), PUBLIC)?;
    }
    systemctl(&["enable", "--now", NAME]).map(drop)
}

/// Restarts the agent that [`stop`] stopped, and returns once it is ready.
pub fn resume() -> anyhow::Result<()> {
    systemctl(&["start", NAME]).map(drop)
}

/// Restarts the volume plugin if its process is outdated. Returns true if it did.
pub(crate) fn restart_plugin(is_outdated: fn(u32) -> bool) -> anyhow::Result<bool> {
    let pid = || systemctl(&["show", "--property=MainPID", "--value", PLUGIN]);
    if !is_booted() || !pid()?.trim().parse().is_ok_and(is_outdated) {
        return Ok(false);
    }
    systemctl(&["try-restart", PLUGIN]).map(|_| true)
}

/// Stops the agent with this process ID through systemd, which would otherwise restart it at once.
/// Returns false if systemd does not run the agent.
pub(crate) fn stop(agent: u32) -> anyhow::Result<bool> {
    let is_in_unit = |process: &str| {
        let groups = std::fs::read_to_string(format!("/proc/{process}/cgroup"));
        groups.is_ok_and(|groups| groups.lines().any(|group| group.ends_with(&format!("/{NAME}"))))
    };
    // The unit itself calls `okapifs down` at shutdown, and must not wait for itself to stop.
    if !is_in_unit(&agent.to_string()) || is_in_unit("self") {
        return Ok(false);
    }
    systemctl(&["stop", NAME])?;
    Ok(true)
}

/// Returns the unit file for the binary at this path.
fn unit(program: &str) -> String {
    UNIT.replace("ExecStart=okapifs ", &format!("ExecStart={program} "))
        .replace("exec okapifs down", &format!("exec {program} down"))
}

/// Runs systemctl and returns its standard output.
fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.context("systemctl cannot be run")?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        bail!("systemctl {}: {said}", arguments.join(" "));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_runs_this_very_program() {
        let unit = unit("/opt/okapifs");
        assert!(unit.contains("ExecStart=/opt/okapifs agent /var/lib/okapifs\n"), "{unit}");
        assert!(unit.contains("exec /opt/okapifs down /var/lib/okapifs'"), "{unit}");
    }
}
