//! The top-level help, which groups the commands by task.

/// Every visible command is in exactly one group.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run a cluster", &["up", "down", "join", "init", "setup", "upgrade", "config", "agent"]),
    ("Use the files", &["mount", "umount", "sync", "parked", "md5sum", "suspend", "gui"]),
    (
        "Back up and restore",
        &["restore", "history", "snapshot", "diff", "mirror", "recover", "rescue"],
    ),
    ("Check health and speed", &["status", "events", "metrics", "notify", "check", "bench"]),
    ("See what programs are doing", &["who", "top", "watch"]),
    ("Inspect data", &["du", "why", "where", "shard"]),
    ("Manage hardware", &["machine", "server", "monitor", "safe-to-stop", "simulate-loss", "lend"]),
    ("Serve containers", &["plugin", "csi"]),
    ("Manage volumes, quotas and encryption", &["volume", "quota", "key"]),
    ("Control access", &["token", "client"]),
];

/// Replaces clap's single list of commands with the groups.
pub(super) fn grouped(top: clap::Command) -> clap::Command {
    let style = *top.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{style}{title}:{style:#}\n");
        for command in names.iter().filter_map(|name| top.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {:14} {about}\n", command.get_name());
        }
    }
    top.help_template(format!(
        "{template}\n{style}Options:{style:#}\n{{options}}\n\nRun `okapifs COMMAND --help` for the details of a command.\n"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Arguments;

    #[test]
    fn the_help_lists_every_visible_command_once() {
        let top = Arguments::command();
        let help = grouped(top.clone()).render_help().to_string();
        let visible: Vec<_> = top.get_subcommands().filter(|it| !it.is_hide_set()).collect();
        for name in visible.iter().map(|command| command.get_name()) {
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name} in {help}");
        }
        assert_eq!(GROUPS.iter().map(|(_, names)| names.len()).sum::<usize>(), visible.len());
    }
}
