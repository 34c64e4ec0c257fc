//! The command line: one file for each subcommand, or a few that belong together: arguments, and what is printed.
//!
//! The way of a command: `main` parses [`Cli`] and calls [`Cli::run`], which hands over to the subcommand's `run`. It
//! makes its client from [`options::ClientArgs`], asks it, and prints by way of [`output`]. `master` and `worker` turn
//! their arguments into the options of the server and run it.
//!
//! Invariants: standard output carries what was asked for and nothing else; remarks and errors go to standard error,
//! an error as one line; values and tokens are never logged; what is text for people (tables, progress, remarks) shows
//! up on terminals only.
//!
//! Left out: exit codes (`main`), how requests travel and when they are repeated (`client`), what nodes do (`server`).

mod archive;
pub mod backup;
pub mod bench;
pub mod demo;
pub mod get;
pub mod list;
pub mod maintenance;
pub mod nodes;
pub mod options;
pub mod output;
pub mod progress;
pub mod put;
pub mod rebalance;
pub mod signals;
pub mod status;
pub mod text;
pub mod token;
pub mod verify;

use clap::{CommandFactory, Parser, Subcommand};

const LONG_ABOUT: &str = "\
catstore is a simple distributed key-value store: one binary, values over plain HTTP, LevelDB on every worker, a \
master that knows who holds what. An acknowledged write is on disk, and a read is never stale unless you ask for it.";

const MANUAL: &str = include_str!("manual.txt");

/// The command line of catstore.
#[derive(Debug, Parser)]
#[command(name = "catstore", version, about = "A simple distributed key-value store", long_about = LONG_ABOUT)]
#[command(after_long_help = MANUAL, after_help = "`catstore help` shows examples, and where things are.")]
#[command(arg_required_else_help = true, max_term_width = 110, propagate_version = false)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: CliCommand,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Runs a master: it keeps the topology of workers, groups and slots
    Master(nodes::MasterArgs),
    /// Runs a worker: it keeps keys
    Worker(nodes::WorkerArgs),
    /// Stores a value under a key
    Put(put::Args),
    /// Stores the contents of a file under a key
    PutFile(put::FileArgs),
    /// Prints the value of a key
    Get(get::Args),
    /// Removes a key
    Delete(put::DeleteArgs),
    /// Lists keys in byte order
    List(list::Args),
    /// Removes every key of a group, or of all groups
    Clear(maintenance::ClearArgs),
    /// Closes the store of a worker, or a master; the process stays
    Close(maintenance::CloseArgs),
    /// Opens what `close` closed
    Open(maintenance::CloseArgs),
    /// Shows nodes, groups, and what each group may lose
    Status(status::Args),
    /// Revives a group whose majority is gone from one member's copy, after saying what may be missing
    Promote(maintenance::PromoteArgs),
    /// Moves slots until every group has its share
    Rebalance(rebalance::Args),
    /// Takes a worker out of its group, or a group out of the cluster: its slots go to the others first
    Drain(rebalance::DrainArgs),
    /// Has a worker read and check everything that it holds, and mend it from the others; --data reads a folder
    Verify(verify::Args),
    /// Writes all keys to an archive that `tar` can read, while everybody reads and writes
    Backup(backup::Args),
    /// Puts the keys of an archive into a cluster
    Restore(backup::RestoreArgs),
    /// Puts load on a running cluster and says how fast it was
    Bench(bench::Args),
    /// Runs a cluster in a temporary folder until Ctrl-C, with a value and a picture in it
    Demo(demo::Args),
    /// Makes tokens and certificates for nodes that listen beyond this machine
    Token(token::Args),
    /// Prints completions for a shell
    Completions {
        /// The shell
        #[arg(value_name = "SHELL")]
        shell: clap_complete::Shell,
    },
    /// Writes the man pages into a folder
    #[command(hide = true)]
    Manual {
        /// The folder
        folder: std::path::PathBuf,
    },
}

impl Cli {
    /// Does what was asked for. What it gives up with is a [`crate::error::Error`], unless a library's own error comes
    /// through.
    pub fn run(self) -> anyhow::Result<()> {
        match self.command {
            CliCommand::Master(args) => args.run(),
            CliCommand::Worker(args) => args.run(),
            CliCommand::Put(args) => args.run(),
            CliCommand::PutFile(args) => args.run(),
            CliCommand::Get(args) => args.run(),
            CliCommand::Delete(args) => args.run(),
            CliCommand::List(args) => args.run(),
            CliCommand::Clear(args) => args.run(),
            CliCommand::Close(args) => args.run(true),
            CliCommand::Open(args) => args.run(false),
            CliCommand::Status(args) => args.run(),
            CliCommand::Promote(args) => args.run(),
            CliCommand::Rebalance(args) => args.run(),
            CliCommand::Drain(args) => args.run(),
            CliCommand::Verify(args) => args.run(),
            CliCommand::Backup(args) => args.run(),
            CliCommand::Restore(args) => args.run(),
            CliCommand::Bench(args) => args.run(),
            CliCommand::Demo(args) => args.run(),
            CliCommand::Token(args) => args.run(),
            CliCommand::Manual { folder } => {
                clap_mangen::generate_to(Cli::command(), &folder).map_err(get::write_error(&folder))
            }
            CliCommand::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Cli::command(), "catstore", &mut script);
                output::write(&script)
            }
        }?;
        Ok(())
    }

    /// True for commands that run a node: they log what they do.
    pub fn is_node(&self) -> bool {
        matches!(self.command, CliCommand::Master(_) | CliCommand::Worker(_))
    }

    /// True if standard output is to carry one JSON document, whatever happens.
    pub fn wants_json(&self) -> bool {
        match &self.command {
            CliCommand::List(args) => args.json,
            CliCommand::Status(args) => args.json,
            CliCommand::Promote(args) => args.json,
            CliCommand::Verify(args) => args.json,
            CliCommand::Bench(args) => args.json,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }
}
