//! Asks before a command does something that cannot be undone, such as retiring a healthy member
//! that was named only by its machine.

use std::io::{IsTerminal, stderr, stdin};

use anyhow::{Context, bail, ensure};

use okapifs_text::{print, words};
use okapifs_tools::admin::machines::Chosen;

#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct Consent {
    /// Do not ask for confirmation when a machine name selects a healthy member.
    #[arg(short, long)]
    yes: bool,
}

impl Consent {
    /// Returns an error unless `action`, which names the members, may go ahead.
    pub(crate) fn obtain<T>(self, action: &str, chosen: &Chosen<T>) -> anyhow::Result<()> {
        match chosen.is_healthy && !self.yes && is_interactive() {
            true => confirm(&format!("this would permanently {action}")),
            false => Ok(()),
        }
    }
}

/// Returns an error unless a person agrees to what `warning` announces.
pub(crate) fn confirm(warning: &str) -> anyhow::Result<()> {
    ensure!(is_interactive(), "{warning}: add --yes to go ahead");
    if words::yes_or_no(&ask(&format!("{warning}. Continue? [y/N]"))?) != Ok(true) {
        bail!("nothing was changed");
    }
    Ok(())
}

/// Returns the line that a person types in reply.
pub(crate) fn ask(question: &str) -> anyhow::Result<String> {
    print::note(question);
    let mut answer = String::new();
    stdin().read_line(&mut answer).context("the answer cannot be read: add --yes")?;
    Ok(answer.trim().to_owned())
}

pub(crate) fn is_interactive() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}
