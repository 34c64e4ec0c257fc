//! What the help and the man pages add to the definitions of the arguments: groups of subcommands, and examples.

pub mod tips;

use super::Cli;
use clap::error::ErrorKind;
use clap::{Command, CommandFactory};
use std::io;
use std::path::Path;

/// The headings of `catstore --help`, each with its subcommands.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Set up and run", &["server", "master", "worker", "init", "demo", "database", "token", "completions"]),
    ("Read and write keys", &["put", "put-file", "get", "stat", "list", "watch", "delete", "clear"]),
    ("Monitor", &["status", "top", "slowlog", "du", "uploads", "bench"]),
    ("Back up, undo and move data", &["backup", "restore", "history", "undo", "import", "export"]),
    ("Scale and repair", &["settings", "rebalance", "drain", "verify", "promote", "close", "open"]),
];

const FOOTER: &str = "\
Start with `catstore server`. See `catstore help COMMAND` and `man catstore`.";

/// One example in each paragraph. It appears in the help of the subcommands that it runs.
const EXAMPLES: &str = include_str!("examples.txt");

/// The end of the man page `catstore(1)`.
const MANUAL: &str = include_str!("manual.txt");

/// Returns the definition of the command line with all of its help.
pub fn command() -> Command {
    let command = Cli::command().mut_subcommands(|subcommand| add_examples(subcommand, "catstore"));
    let overview = overview(&command);
    command.override_help(overview)
}

/// Returns true if clap stopped parsing in order to show help.
pub fn is_requested(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
}

/// Writes a man page for the program and for each subcommand to `dir`, which must exist.
pub fn write_man_pages(dir: &Path) -> io::Result<()> {
    clap_mangen::generate_to(command().after_help(MANUAL), dir)
}

/// Returns the text of `catstore --help`, because clap cannot group subcommands. It removes the styles unless the
/// output is a terminal.
fn overview(command: &Command) -> String {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let about = |command: &Command| command.get_about().map(ToString::to_string).unwrap_or_default();
    let usage = format!("{header}Usage:{header:#} catstore <COMMAND | --help | --version>");
    let mut lines = vec![about(command), usage];
    for (heading, names) in GROUPS {
        lines.push(format!("{header}{heading}:{header:#}"));
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            lines.push(format!("  {literal}{:<13}{literal:#}{}", subcommand.get_name(), about(subcommand)));
        }
        lines.push(String::new());
    }
    lines.push(FOOTER.to_owned());
    lines.join("\n")
}

/// Adds the examples to `command` and its subcommands. `parent` holds the words that precede its name.
fn add_examples(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let runs_command = |line: &str| format!("{line} ").contains(&format!("{path} "));
    let examples: Vec<_> =
        EXAMPLES.split("\n\n").filter(|example| example.lines().any(runs_command)).collect();
    if examples.is_empty() {
        return command;
    }
    let header = command.get_styles().get_header();
    let text = format!("{header}Examples:{header:#}\n{}", examples.join("\n\n"));
    command.after_help(text).mut_subcommands(|subcommand| add_examples(subcommand, &path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
        command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
    }

    /// Splits a command at spaces outside single quotes.
    fn words(line: &str) -> Vec<&str> {
        let mut words = Vec::new();
        for (index, part) in line.split('\'').enumerate() {
            match index % 2 {
                0 => words.extend(part.split_whitespace()),
                _ => words.push(part),
            }
        }
        words
    }

    #[test]
    fn every_subcommand_is_in_one_group() {
        let command = command();
        let mut defined: Vec<_> = visible_subcommands(&command).map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn every_subcommand_has_an_example() {
        let command = command();
        let mut remaining: Vec<_> = visible_subcommands(&command).collect();
        while let Some(subcommand) = remaining.pop() {
            assert!(subcommand.get_after_help().is_some(), "{}", subcommand.get_name());
            remaining.extend(visible_subcommands(subcommand));
        }
    }

    #[test]
    fn examples_parse() {
        let mut command = command();
        let parts = EXAMPLES.split(['\n', '|', '>']).chain(MANUAL.lines());
        for line in parts.filter(|line| line.trim_start().starts_with("catstore ")) {
            if let Err(error) = command.try_get_matches_from_mut(words(line)) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn man_pages_fit_in_80_columns() {
        // `man` indents by seven columns, and leaves two empty.
        for line in EXAMPLES.lines().chain(MANUAL.lines()) {
            assert!(line.chars().count() <= 71, "{line}");
        }
    }
}
