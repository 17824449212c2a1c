//! Compares the manual's command lines and settings with the program.

use std::fs;
use std::path::Path;

use clap::CommandFactory;
use clap::error::{ContextKind, ErrorKind};

use super::Arguments;
use okapifs_config::{AgentFile, ClientFile, ConfigFile, MonitorFile, ServerFile};

/// Splits code into words as a shell would, up to the end of the first command.
fn words(code: &str) -> Vec<String> {
    let (mut words, mut quote) = (vec![String::new()], None);
    for char in code.chars() {
        match char {
            _ if quote == Some(char) => quote = None,
            '"' | '\'' if quote.is_none() => quote = Some(char),
            '|' | ';' | '&' | '>' | '<' | '#' | ')' | '…' | '\\' if quote.is_none() => break,
            ' ' | '\n' if quote.is_none() => words.push(String::new()),
            // Brackets mark optional arguments.
            '[' | ']' => {}
            _ => words.last_mut().unwrap().push(char),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

/// Returns the commands in some code.
fn commands(code: &str) -> impl Iterator<Item = Vec<String>> {
    let starts = code.match_indices("okapifs ").filter(|(at, _)| {
        let before = code[..*at].trim_end();
        before.is_empty()
            || ["#", "$", "sudo", "&&", "|", "(", "./"].iter().any(|it| before.ends_with(it))
    });
    starts
        .map(|(at, _)| words(&code[at..]))
        .filter(|words| words.get(1).is_some_and(|it| it != "="))
}

/// Prose may name a command without its arguments, and a value in capitals is a placeholder.
fn is_mistake(error: &clap::Error, is_prose: bool) -> bool {
    let value = error.get(ContextKind::InvalidValue).or(error.get(ContextKind::InvalidSubcommand));
    match (error.kind(), value.map(ToString::to_string)) {
        (ErrorKind::DisplayHelp | ErrorKind::DisplayVersion, _) => false,
        (
            ErrorKind::MissingRequiredArgument
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
            _,
        ) => !is_prose,
        (_, Some(value)) if value.is_empty() => !is_prose,
        (_, Some(value)) => !value.starts_with(char::is_uppercase),
        _ => true,
    }
}

#[test]
fn every_command_line_in_the_manual_parses() {
    let (root, mut parser) =
        (Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")), Arguments::command());
    let dirs =
        ["", "docs", "docs/reference", "docs/internals"].map(|dir| fs::read_dir(root.join(dir)));
    let files = dirs.into_iter().flat_map(Result::unwrap).map(|entry| entry.unwrap().path());
    let (mut count, mut mistakes) = (0, Vec::new());
    for page in files.filter(|file| file.extension().is_some_and(|it| it == "md")) {
        let text = fs::read_to_string(&page).unwrap().replace("\\\n", "");
        let spans =
            text.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
        let lines = text.split("```").skip(1).step_by(2).flat_map(str::lines);
        for (code, is_prose) in spans.map(|it| (it, true)).chain(lines.map(|it| (it, false))) {
            for words in commands(code) {
                count += 1;
                let error = parser.try_get_matches_from_mut(words).err();
                let mistake = error.filter(|error| is_mistake(error, is_prose));
                mistakes
                    .extend(mistake.map(|it| format!("{}: {code}: {}", page.display(), it.kind())));
            }
        }
    }
    assert!(count > 100 && mistakes.is_empty(), "{count} commands:\n{}", mistakes.join("\n"));
}

/// Returns the commands that list or judge something, and have no `--json`.
fn without_json(command: &clap::Command, name: &str) -> Vec<String> {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let is_report = command.get_name() == "list"
        || ["List ", "Show ", "Check ", "Describe "].iter().any(|verb| about.starts_with(verb));
    let has_json = command.get_arguments().any(|it| it.get_long() == Some("json"));
    let own = (is_report && !has_json && !command.has_subcommands()).then(|| name.to_owned());
    let below = command.get_subcommands();
    below.flat_map(|it| without_json(it, &format!("{name} {}", it.get_name()))).chain(own).collect()
}

#[test]
fn every_command_that_lists_or_judges_has_json() {
    assert_eq!(without_json(&Arguments::command(), "okapifs"), [""; 0]);
}

#[test]
fn the_tables_of_settings_match_the_code() {
    fn compare<F: ConfigFile>() {
        let mut sections = include_str!("../../docs/reference/settings.md").split("\n## `");
        let section = sections.find(|section| section.starts_with(F::NAME)).unwrap();
        let table = section.lines().skip_while(|line| !line.starts_with('|'));
        let rows = table.take_while(|line| line.starts_with('|')).skip(2).map(|row| {
            let cells = Vec::from_iter(row.split('|').map(str::trim));
            (cells[1].trim_matches('`'), cells[2])
        });
        let keys = F::KEYS.iter().map(|key| (key.name, key.default.unwrap_or_default()));
        assert_eq!(Vec::from_iter(rows), Vec::from_iter(keys), "{}", F::NAME);
    }
    compare::<MonitorFile>();
    compare::<ServerFile>();
    compare::<ClientFile>();
    compare::<AgentFile>();
}
