//! `okapifs man`: generates the manual pages from the same text as `--help`.

use std::path::PathBuf;

use anyhow::Context;
use clap::CommandFactory;

use okapifs_config::node_dir::make_dir;

/// Write the manual pages into a directory.
#[derive(clap::Args, Debug)]
#[command(hide = true)]
pub(super) struct Arguments {
    /// The output directory. It is created if it does not exist.
    dir: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    make_dir(&arguments.dir, 0o755)?;
    for (name, page) in pages()? {
        std::fs::write(arguments.dir.join(name), page)
            .with_context(|| format!("{} cannot be written to", arguments.dir.display()))?;
    }
    Ok(())
}

/// Returns the file name and content of each command's manual page.
pub(super) fn pages() -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let mut top = super::Arguments::command().disable_help_subcommand(true);
    top.build();
    let (mut commands, mut pages) = (vec![top], Vec::new());
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().filter(|below| !below.is_hide_set()).cloned());
        let (manual, mut page) = (clap_mangen::Man::new(command), Vec::new());
        manual.render(&mut page)?;
        pages.push((manual.get_filename(), page));
    }
    Ok(pages)
}
