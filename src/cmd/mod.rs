//! The command-line interface. Each subcommand, or group of related subcommands, has a module that defines
//! its arguments and its output.
//!
//! `main` parses a [`Cli`] and calls [`Cli::run`], which dispatches to the subcommand. Client commands build a
//! client from [`options::ClientArgs`] and print through [`output`]. `server`, `master` and `worker` convert
//! their arguments to options and run a node. Exit codes are defined in `main`, and retries are handled by
//! [`crate::client`].
//!
//! All commands follow these rules:
//!
//! - Standard output carries only the requested result. Diagnostics go to standard error, one line per error.
//! - Progress bars and informational messages appear only on a terminal.
//! - Values and tokens are never logged.

mod admin;
mod database_url;
mod exit;
mod help;
mod installed;
mod keys;
mod options;
mod run;
mod terminal;
mod transfer;

pub use exit::main;

use crate::error::{Error, ErrorCode};
use crate::kv;
use admin::{activity, database, init, maintenance, rebalance, settings, status, token, verify};
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use keys::{get, list, put, stat, uploads, usage, watch};
use run::{bench, demo, nodes};
use terminal::logging::LogFormat;
use terminal::{advice, output};
use transfer::{backup, history, import, restore, undo};

const LONG_ABOUT: &str = "\
catstore is a distributed key-value store in a single binary. It speaks HTTP
and the Redis protocol, and replicates data with Raft. Acknowledged writes are
durable, and reads are linearizable unless you request a stale read.";

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(name = "catstore", version, long_about = LONG_ABOUT)]
#[command(about = "A distributed key-value store that speaks Redis and HTTP")]
#[command(arg_required_else_help = true, max_term_width = 110, propagate_version = false)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: CliCommand,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a complete store, alone or as one server of a cluster
    ///
    /// A server is a master and a worker in one process. For a cluster, run the same command with the same --peers on
    /// each of three machines, and then `catstore init` once. A server that has lost its data directory
    /// rejoins when it is started again.
    Server(nodes::ServerArgs),
    /// Run a master, which manages the cluster topology
    Master(nodes::MasterArgs),
    /// Run a worker, which stores keys and values
    Worker(nodes::WorkerArgs),
    /// Open a new cluster of several servers to applications
    ///
    /// Servers with --peers and a token file create their cluster closed, so that they never serve an empty store after
    /// losing their volumes. This command waits for them, opens the cluster, and prints its ID. It changes nothing in a
    /// cluster that is open. `catstore restore` opens a cluster too.
    Init(init::Args),
    /// Store a value under a key (alias: set)
    #[command(visible_alias = "set")]
    Put(put::Args),
    /// Store the contents of a file under a key
    PutFile(put::FileArgs),
    /// Print the value of a key
    ///
    /// A collection is printed with one element per line: a value, a field and its value, a member and its
    /// score, or an entry ID and its fields. Columns are separated by tabs and escaped as in `catstore list`.
    Get(get::Args),
    /// Show the type, size, version and TTL of a key
    Stat(stat::Args),
    /// Delete a key, or all keys with a prefix
    Delete(put::DeleteArgs),
    /// List keys in byte order
    ///
    /// Prints a table if the output is a terminal. Otherwise, prints the key, size, version and type, separated
    /// by tabs. Backslashes, control characters and invalid UTF-8 are escaped as `\\`, `\n` and `\x00`.
    List(list::Args),
    /// Show keys and bytes by prefix, and the largest keys
    ///
    /// Groups the keys of a database at the first `:` or `/` after PREFIX. Together with the unfinished
    /// uploads, the sizes add up to that of the database.
    Du(usage::Args),
    /// List or abort the unfinished uploads of a database
    ///
    /// Their chunks count toward the size limit. An upload also goes with a flush, after an idle hour, and after five
    /// idle seconds if a write needs its room.
    Uploads(uploads::Args),
    /// Print changes to keys as they happen
    ///
    /// Prints the event (put, delete or expire), key, version, type and, with --values, the value, separated by
    /// tabs and escaped as in `catstore list`. With --initial, the existing keys are printed first, followed by
    /// a `synced` event. If the connection is lost, the watch resumes on any available node without missing a
    /// change. If it cannot continue, for example after `catstore clear`, the command fails. With --initial, it
    /// prints `reset` and lists the keys again instead.
    Watch(watch::Args),
    /// Give each application a database with a size limit and tokens
    #[command(subcommand)]
    Database(database::Command),
    /// Delete every key of a database, or of groups
    Clear(maintenance::ClearArgs),
    /// Close a node's store without stopping the process
    Close(maintenance::CloseArgs),
    /// Reopen a closed node
    Open(maintenance::CloseArgs),
    /// Show the state of servers, groups and migrations
    Status(status::Args),
    /// Show the busiest databases, commands, keys and clients
    ///
    /// The figures are estimated from a sample of the last ten seconds. A slow client, a hot key or a slow disk is
    /// named at the top.
    Top(activity::TopArgs),
    /// Show the slowest recent requests, and why they were slow
    ///
    /// EVALUATION is a request's own work. FSYNC and REPLICATION are waits for the leader's disk and for its
    /// followers. QUEUE is the rest: other requests, the network or an election. A request that hits a limit is
    /// recorded however fast it is.
    Slowlog(activity::SlowLogArgs),
    /// Continue from one server after a majority was lost or rolled back
    ///
    /// Restarts its group from that replica, which may lose acknowledged writes. If the masters have lost their quorum
    /// too, the server replaces them. Without --accept-data-loss, only reports what may be lost.
    Promote(maintenance::PromoteArgs),
    /// Show or change the settings of the whole cluster
    Settings(settings::Args),
    /// Distribute the data evenly across groups
    Rebalance(rebalance::Args),
    /// Remove a server, a worker or a group
    Drain(rebalance::DrainArgs),
    /// Check stored data and repair it from other replicas
    Verify(verify::Args),
    /// Write an online backup as a tar archive, or archive every write
    Backup(backup::Args),
    /// Show when keys were created, changed and deleted
    ///
    /// Reads the repository of `catstore backup --follow`. The chart counts each key once for every
    /// transaction that wrote it. Expiry, eviction and migration do not count. The times are valid for
    /// `catstore undo`.
    History(history::Args),
    /// Restore keys from a backup, or as they were at any moment
    Restore(restore::Args),
    /// Revert the writes of a period, and keep later ones
    ///
    /// Compares each selected key before the period, after it and now, shows what it would do, and asks.
    /// Applications can keep writing. A key or an element that has changed again is a conflict, and is left
    /// alone. The exit code is then 1.
    Undo(undo::Args),
    /// Copy the keys of Redis or Valkey, from a server or its files
    ///
    /// Copies a snapshot of every database, and replaces existing keys with the same names. To move without
    /// downtime, run it with --follow, and then run `catstore import cut-over`. Whatever cannot be imported
    /// is reported on standard error. The exit code is then 4.
    Import(import::Args),
    /// Write the keys to an RDB file that Redis and Valkey load
    Export(backup::ExportArgs),
    /// Measure the throughput and latency of a cluster
    ///
    /// Creates temporary keys (see --keys), reads and writes them for the duration set by --seconds, and then
    /// deletes them. Latency is measured from the time a request is scheduled until its response is complete.
    Bench(bench::Args),
    /// Run a temporary cluster with sample data
    Demo(demo::Args),
    /// Create access tokens and TLS certificates
    Token(token::Args),
    /// Print a shell completion script
    Completions {
        /// Shell to generate completions for
        #[arg(value_name = "SHELL")]
        shell: clap_complete::Shell,
    },
    /// Print the version, as --version does
    #[command(hide = true)]
    Version,
    /// Generate man pages
    #[command(hide = true)]
    Manual {
        /// Output directory
        dir: std::path::PathBuf,
    },
    /// Compile scripts for the node that started this process
    #[command(hide = true, name = kv::COMPILER_SUBCOMMAND)]
    ScriptCompiler,
}

/// Lets the advice of a client command name the cluster as its command line does.
fn aim_advice(matches: &clap::ArgMatches) {
    const GROUP: &str = "ClientArgs";
    fn is_client(command: &clap::Command) -> bool {
        command.get_groups().any(|group| group.get_id() == GROUP) || command.get_subcommands().any(is_client)
    }
    let innermost = std::iter::successors(Some(matches), |matches| Some(matches.subcommand()?.1)).last();
    let is_given = |matches: &&clap::ArgMatches| {
        let ids = matches.ids().filter(|id| ["master", "token_file", "ca"].contains(&id.as_str()));
        ids.into_iter()
            .any(|id| matches.value_source(id.as_str()) == Some(clap::parser::ValueSource::CommandLine))
    };
    let Some(innermost) = innermost.filter(is_given) else { return };
    let command = Cli::command();
    let clients = command.get_subcommands().filter(|command| is_client(command));
    let subcommands: Vec<String> = clients.map(|command| command.get_name().to_owned()).collect();
    if subcommands.iter().any(|name| Some(&name[..]) == matches.subcommand_name())
        && innermost.try_contains_id("master").is_ok()
        && let Ok(client) = options::ClientArgs::from_arg_matches(innermost)
    {
        advice::AIM.get_or_init(|| advice::Aim { subcommands, settings: client.settings() });
    }
}

impl Cli {
    /// Parses the process's arguments and environment.
    ///
    /// # Errors
    ///
    /// Returns clap's error for invalid usage, and for `--help` and `--version`.
    pub fn parse_args() -> Result<Cli, clap::Error> {
        reject_carriage_returns()?;
        match ignore_unset_env(Cli::command()).try_get_matches() {
            Ok(matches) => {
                reject_late_verb(&matches)?;
                aim_advice(&matches);
                Cli::from_arg_matches(&matches)
            }
            // Parse again with all of the help, which also lists the environment variables that were ignored above.
            Err(error) if help::is_requested(&error) => {
                Cli::from_arg_matches(&help::command().try_get_matches()?)
            }
            Err(error) => Err(help::tips::improve(error)),
        }
    }

    /// Runs the subcommand.
    ///
    /// # Errors
    ///
    /// The error is a [`crate::error::Error`] unless it comes directly from another library.
    pub fn run(self) -> anyhow::Result<()> {
        if self.log_format().is_some() || matches!(self.command, CliCommand::Demo(_)) {
            crate::system::keep_new_files_private();
        }
        match self.command {
            CliCommand::Server(args) => args.run(),
            CliCommand::Master(args) => args.run(),
            CliCommand::Worker(args) => args.run(),
            CliCommand::Init(args) => args.run(),
            CliCommand::Put(args) => args.run(),
            CliCommand::PutFile(args) => args.run(),
            CliCommand::Get(args) => args.run(),
            CliCommand::Stat(args) => args.run(),
            CliCommand::Delete(args) => args.run(),
            CliCommand::List(args) => args.run(),
            CliCommand::Du(args) => args.run(),
            CliCommand::Uploads(args) => args.run(),
            CliCommand::Watch(args) => args.run(),
            CliCommand::Database(command) => command.run(),
            CliCommand::Clear(args) => args.run(),
            CliCommand::Close(args) => args.run(true),
            CliCommand::Open(args) => args.run(false),
            CliCommand::Status(args) => args.run(),
            CliCommand::Top(args) => args.run(),
            CliCommand::Slowlog(args) => args.run(),
            CliCommand::Promote(args) => args.run(),
            CliCommand::Settings(args) => args.run(),
            CliCommand::Rebalance(args) => args.run(),
            CliCommand::Drain(args) => args.run(),
            CliCommand::Verify(args) => args.run(),
            CliCommand::History(args) => args.run(),
            CliCommand::Backup(args) => args.run(),
            CliCommand::Restore(args) => args.run(),
            CliCommand::Undo(args) => args.run(),
            CliCommand::Import(args) => args.run(),
            CliCommand::Export(args) => args.run(),
            CliCommand::Bench(args) => args.run(),
            CliCommand::Demo(args) => args.run(),
            CliCommand::Token(args) => args.run(),
            CliCommand::Version => output::write(Cli::command().render_version().as_bytes()),
            CliCommand::Manual { dir } => help::write_man_pages(&dir).map_err(get::write_error(&dir)),
            CliCommand::ScriptCompiler => kv::run_compiler()
                .map_err(|error| Error::new(ErrorCode::Io, "cannot run the script compiler").cause(error)),
            CliCommand::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Cli::command(), "catstore", &mut script);
                output::write(&script)
            }
        }?;
        Ok(())
    }

    /// Returns the log format if the command runs a node, or `None` for client commands.
    pub fn log_format(&self) -> Option<LogFormat> {
        match &self.command {
            CliCommand::Server(args) => Some(args.node.log_format),
            CliCommand::Master(args) => Some(args.node.log_format),
            CliCommand::Worker(args) => Some(args.node.log_format),
            _ => None,
        }
    }

    /// Returns true if standard output must be a single JSON document, even on failure.
    pub fn wants_json(&self) -> bool {
        match &self.command {
            CliCommand::List(args) => args.json,
            CliCommand::Du(args) => args.json,
            CliCommand::Uploads(args) => args.json,
            CliCommand::History(args) => args.json,
            CliCommand::Stat(args) => args.json,
            CliCommand::Status(args) => args.json,
            CliCommand::Top(args) => args.json,
            CliCommand::Slowlog(args) => args.json,
            CliCommand::Promote(args) => args.json,
            CliCommand::Settings(args) => args.json,
            CliCommand::Verify(args) => args.json,
            CliCommand::Undo(args) => args.json,
            CliCommand::Bench(args) => args.json,
            CliCommand::Database(command) => command.common().json,
            _ => false,
        }
    }
}

/// A shell that reads a file with Windows line endings leaves a carriage return in every variable. In `CATSTORE_DATA`,
/// that names another directory. Either of the two may hold the data, so dropping it would be a guess.
fn reject_carriage_returns() -> Result<(), clap::Error> {
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CATSTORE_")
            && name != "CATSTORE_MASTER"
            && value.as_encoded_bytes().ends_with(b"\r")
        {
            let message =
                format!("{name} ends with a carriage return; save its file without Windows line endings");
            return Err(Cli::command().error(ErrorKind::InvalidValue, message));
        }
    }
    Ok(())
}

fn ignore_unset_env(command: clap::Command) -> clap::Command {
    command.mut_args(options::ignore_unset_env).mut_subcommands(ignore_unset_env)
}

/// Fails if a subcommand was taken for an argument. `catstore backup --master 3000 end` must not write the file `end`.
fn reject_late_verb(matches: &clap::ArgMatches) -> Result<(), clap::Error> {
    let Some((name, arguments)) = matches.subcommand() else { return Ok(()) };
    let mut cli = Cli::command();
    let Some(command) = cli.find_subcommand(name) else { return Ok(()) };
    let positionals = command.get_positionals().filter_map(|arg| arguments.get_raw(arg.get_id().as_str()));
    let Some(verb) = positionals.flatten().find(|word| command.find_subcommand(word).is_some()) else {
        return Ok(());
    };
    let message = format!("put the options after `catstore {name} {}`", verb.display());
    Err(cli.error(ErrorKind::InvalidSubcommand, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_node_option_has_an_environment_variable() {
        let cli = Cli::command();
        for role in ["master", "worker"] {
            for arg in cli.find_subcommand(role).unwrap().get_arguments().filter(|arg| !arg.is_hide_set()) {
                let expected = format!("CATSTORE_{}", arg.get_id().as_str().to_uppercase());
                assert_eq!(arg.get_env(), Some(expected.as_ref()), "{role}");
            }
        }
    }
}
