//! `catstore master [PORT]` and `catstore worker PORT`: run a node.

use super::options::{NodeArgs, masters_or_default, parse_duration, parse_size};
use super::{demo, output};
use crate::client::parse_address;
use crate::error::{Error, ErrorCode, Result};
use crate::server::{MOST_BYTES, MasterOptions, WorkerOptions, run_master, run_worker, survey};
use std::num::ParseIntError;
use std::path::PathBuf;
use std::time::Duration;

/// Nobody is known to be dead within less than a few heartbeats.
const SHORTEST: Duration = Duration::from_secs(5);

/// Arguments of `catstore master`.
#[derive(Debug, clap::Args)]
pub struct MasterArgs {
    /// The port to listen on; 0 takes a free one
    #[arg(value_name = "PORT", default_value = "3000")]
    port: u16,
    /// Masters to join, several with commas: this one becomes one of them
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', value_parser = parse_address)]
    join: Vec<String>,
    /// The lost master whose place this one takes, at another address and under a new index
    #[arg(long, value_name = "IDX", requires = "join")]
    replace: Option<u32>,
    /// A new worker without --clone joins the first group that has fewer members; of the whole cluster, so say the same on
    /// every master [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// A node that is dead for so long gives its vote to a live learner; of the whole cluster too [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    dead_after: Option<Duration>,
    /// All masters' disks are lost: builds a new topology from what the workers know; names some of them, the others
    /// are found. Says what it found and asks first
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', conflicts_with = "join", value_parser = parse_address)]
    recover: Vec<String>,
    /// With --recover: does not ask
    #[arg(short, long, requires = "recover")]
    yes: bool,
    /// Slots do not move by themselves, only on `catstore rebalance` and `drain`; of the whole cluster too
    #[arg(long)]
    no_rebalance: bool,
    /// How many bytes a second the copy of a migration takes at most, for each group; of the whole cluster too [default: half
    /// of the time that it could]
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    move_rate: Option<usize>,
    #[command(flatten)]
    node: NodeArgs,
}

/// Arguments of `catstore worker`.
#[derive(Debug, clap::Args)]
pub struct WorkerArgs {
    /// The port to listen on; 0 takes a free one
    #[arg(value_name = "PORT")]
    port: u16,
    /// Where the master is, several with commas; else $MASTER [default: 127.0.0.1:3000]
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', env = "CATSTORE_MASTER")]
    master: Vec<String>,
    /// The worker whose keys this one holds too, as a live copy; on a cluster without workers 0 founds worker 0
    #[arg(long, value_name = "IDX", env = "CLONE", value_parser = index)]
    clone: Option<Index>,
    /// The lost worker whose place in its group this one takes, under a new index
    #[arg(long, value_name = "IDX")]
    replace: Option<u32>,
    /// With --replace, also where no copy of the group is left: it begins anew, empty
    #[arg(long, requires = "replace")]
    accept_data_loss: bool,
    /// The folder below which `/put_file` reads [default: the current folder, on loopback]
    #[arg(long, value_name = "DIR")]
    files: Option<PathBuf>,
    /// How the leader of a group makes sure that it still leads before it reads: by a lease, or by asking each time
    #[arg(long, value_name = "lease|quorum", default_value = "lease", value_parser = ["lease", "quorum"])]
    reads: String,
    /// The largest value
    #[arg(long, value_name = "BYTES", default_value = "1TiB", value_parser = parse_size)]
    max_value: usize,
    /// Free bytes of the disk below which nothing is stored
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = parse_size)]
    reserve: usize,
    #[command(flatten)]
    node: NodeArgs,
}

/// None for what an empty environment variable gives.
type Index = Option<u32>;

fn index(text: &str) -> Result<Index, ParseIntError> {
    if text.trim().is_empty() { Ok(None) } else { text.trim().parse().map(Some) }
}

impl MasterArgs {
    /// Runs the master until a signal stops it.
    pub fn run(self) -> Result<()> {
        let usage = |detail: &str| Err(Error::new(ErrorCode::Usage, detail));
        if self.dead_after.is_some_and(|after| after < SHORTEST) {
            return usage(&format!("--dead-after is at least {SHORTEST:?}"));
        }
        if self.move_rate == Some(0) {
            return usage("--move-rate is at least 1; --no-rebalance keeps slots where they are");
        }
        let mut options = MasterOptions {
            node: self.node.node_options("master", self.port)?,
            join: self.join,
            replace: self.replace,
            recover: self.recover,
            recovered: None,
            replicas: self.replicas,
            dead_after: self.dead_after,
            rebalance: self.no_rebalance.then_some(false),
            move_rate: self.move_rate.map(|rate| rate as u64),
        };
        demo::exit_with_parent();
        if !options.recover.is_empty() {
            let recovered = survey(&options)?;
            recovered.notes.iter().for_each(output::eprint_line);
            if !self.yes {
                const QUESTION: &str = "Begin with this topology, and never follow the former masters again?";
                output::confirm("--recover", QUESTION)?;
            }
            options.recovered = Some(recovered);
        }
        run_master(options)
    }
}

impl WorkerArgs {
    /// Runs the worker until a signal stops it.
    pub fn run(self) -> Result<()> {
        let options = self.options(std::env::var("MASTER").ok())?;
        demo::exit_with_parent();
        run_worker(options)
    }

    fn options(self, older_name: Option<String>) -> Result<WorkerOptions> {
        if self.max_value as u64 > MOST_BYTES {
            let detail = format!("--max-value {} is more than {MOST_BYTES}", self.max_value);
            return Err(Error::new(ErrorCode::Usage, detail).hint("the largest value has 64TiB"));
        }
        let mut named = self.master.clone();
        named.retain(|text| !text.trim().is_empty());
        if named.is_empty() {
            named.extend(older_name.iter().flat_map(|list| list.split(',')).map(str::to_owned));
        }
        Ok(WorkerOptions {
            node: self.node.node_options("worker", self.port)?,
            masters: masters_or_default(&named)
                .iter()
                .map(|text| parse_address(text))
                .collect::<Result<_>>()?,
            clone: self.clone.flatten(),
            replace: self.replace,
            accept_data_loss: self.accept_data_loss,
            files: self.files,
            max_value: self.max_value as u64,
            reserve: self.reserve as u64,
            quorum_reads: self.reads == "quorum",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::{Cli, CliCommand};
    use clap::Parser;

    fn options(line: &str, older_name: Option<&str>) -> Result<WorkerOptions> {
        let words = ["catstore", "worker"].into_iter().chain(line.split(' '));
        let CliCommand::Worker(args) = Cli::try_parse_from(words).unwrap().command else {
            panic!("not a worker")
        };
        args.options(older_name.map(str::to_owned))
    }

    #[test]
    fn masters_come_from_the_option_then_the_older_name_then_the_default() {
        let masters = |line, older| options(line, older).unwrap().masters;
        assert_eq!(masters("3001 --data /x", None), ["127.0.0.1:3000"]);
        assert_eq!(masters("3001 --data /x", Some("3005,b:1")), ["127.0.0.1:3005", "b:1"]);
        assert_eq!(masters("3001 --data /x --master 3006,c:2", Some("3005")), ["127.0.0.1:3006", "c:2"]);
        assert_eq!(options("3001 --data /x --master x", None).unwrap_err().code(), ErrorCode::Usage);
    }

    #[test]
    fn limits_and_folders() {
        assert_eq!(options("3001 --data /x --max-value 65t", None).unwrap_err().code(), ErrorCode::Usage);
        let worker = options("3001 --data x --max-value 1m --clone 0 --cache 1m --threads 2", None).unwrap();
        assert_eq!((worker.max_value, worker.clone, worker.node.cache), (1 << 20, Some(0), 1 << 20));
        assert!(worker.node.data.is_absolute() && !worker.quorum_reads);
        assert!(options("3001 --data /x --reads quorum", None).unwrap().quorum_reads);
        assert_eq!((index(""), index(" 3 ")), (Ok(None), Ok(Some(3))));
        assert!(index("-1").is_err());
    }
}
