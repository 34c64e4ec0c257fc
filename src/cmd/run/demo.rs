//! `catstore demo`: runs servers in a temporary directory, with sample data of every type, and databases for a shop,
//! a queue and a cache. The servers and an archiver are child processes that exit with the demo. A server that the user
//! kills is started again.

use crate::api::{Eviction, GroupState, MasterStatus, NewDatabase, WorkerReport};
use crate::backoff::Backoff;
use crate::client::{Client, PutOptions};
use crate::cmd::admin::{database_table, status};
use crate::cmd::terminal::{output, signals};
use crate::encoding::text::shell_quote;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::redis::connection::Connection;
use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The value of key `B`.
const SAMPLE_IMAGE: &[u8] = include_bytes!("../../../examples/cat.jpg");
/// The commands that create the other samples, one key each.
const SAMPLE_COMMANDS: [&str; 10] = [
    "INCRBY visits 41",
    "SET session:felix signed-in EX 86400",
    "HSET cat:felix name Felix color black lives 9",
    "RPUSH chores feed brush play",
    "SADD toys ball box string",
    "ZADD naps 16 Felix 14 Luna 19 Garfield",
    "XADD sightings * cat Luna place garden",
    "SETBIT fed 6 1",
    "PFADD visitors Felix Luna Garfield",
    "GEOADD homes 13.405 52.52 Felix 2.352 48.857 Luna",
];
/// The scripts that fill the databases `shop` and `jobs`.
const SHOP_SCRIPT: &str = "for i = 1, 30 do
    redis.call('HSET', 'product:' .. i, 'name', 'Toy ' .. i, 'price', i % 20 + 3, 'text', ('Purr. '):rep(i * 7 % 150))
    redis.call('ZADD', 'bestsellers', i * 37 % 100, 'product:' .. i)
    redis.call('HSET', 'customer:' .. i % 12 .. ':profile', 'name', 'Cat ' .. i % 12)
    redis.call('SADD', 'customer:' .. i % 12 .. ':cart', 'product:' .. i)
    redis.call('XADD', 'orders', '*', 'customer', i % 12, 'product', i)
end";
const JOBS_SCRIPT: &str = "for i = 1, 60 do
    local queue = i % 4 == 0 and 'queue:thumbnails:' or 'queue:mail:'
    redis.call('HSET', queue .. i, 'customer', i % 12, 'attempts', 0)
    redis.call('RPUSH', queue .. 'wait', i)
end";
const SHOP_LIMIT: u64 = 100 << 20;
/// The cache starts with more pictures than fit, and then gets another in each interval.
const CACHE_LIMIT: u64 = 1 << 20;
const CACHED_PICTURES: u64 = 40;
const CACHE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server that was killed stays down.
const RESTART_DELAY: Duration = Duration::from_secs(20);
/// The environment variable that makes a node exit when its parent process exits.
const EXIT_WITH_PARENT_ENV: &str = "CATSTORE_EXIT_WITH_PARENT";
/// Maximum time to wait for heartbeats to report the voters and keys to the master.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments of `catstore demo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of servers, all in one replica group
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    servers: u16,
    /// Exit after the demonstration instead of waiting for Ctrl-C
    #[arg(long)]
    exit: bool,
}

/// If this process was started by a demo, arranges for it to receive SIGTERM when the demo exits.
pub fn exit_with_parent() {
    if std::env::var_os(EXIT_WITH_PARENT_ENV).is_some()
        && let Err(error) = crate::system::exit_with_parent()
    {
        log::warn!("this process may outlive the demo that started it: {error}");
    }
}

impl Args {
    /// Runs the demo.
    pub fn run(self) -> Result<()> {
        let stop = signals::shutdown_flag()?;
        let dir = tempfile::Builder::new()
            .prefix("catstore-demo-")
            .tempdir()
            .map_err(|error| Error::new(ErrorCode::Io, "cannot create a temporary directory").cause(error))?;
        output::write(format!("Starting a cluster in {}\n", dir.path().display()).as_bytes())?;
        let ports = free_ports(self.servers)?;
        // Two servers cannot found a cluster, so the second one joins the first.
        let peers = join_ports(if ports.len() < 3 { &ports[..1] } else { &ports });
        let start = |port: &u16| DemoServer::start(*port, &peers, dir.path());
        let mut servers = ports.iter().map(start).collect::<Result<Vec<_>>>()?;
        while servers.iter().any(|server| server.state != State::Ready) {
            if !supervise(&mut servers, &stop)? {
                return Ok(());
            }
            if let Some(server) = servers.iter().find(|server| matches!(server.state, State::DownSince(_))) {
                // The log is about to be deleted with the directory.
                let log = fs::read_to_string(&server.log).map_err(spawn_error)?;
                let detail = format!("a server exited during startup:\n{}", log.trim_end());
                return Err(Error::new(ErrorCode::Io, detail));
            }
        }

        let nodes = join_ports(&ports);
        let client = Client::connect(&nodes)?;
        let _archiver = DemoArchiver::start(&nodes, dir.path())?;
        store_samples(&client, ports[0])?;
        let cache = create_databases(&client, ports[0])?;
        print_databases(&client, servers.len())?;
        if !self.exit {
            print_invitation(&client, &servers, &nodes)?;
            std::thread::spawn(move || {
                for number in CACHED_PICTURES..u64::MAX {
                    std::thread::sleep(CACHE_INTERVAL);
                    // The user may have killed too many servers.
                    let _ = cache_picture(&cache, number);
                }
            });
            while supervise(&mut servers, &stop)? {}
        }
        Ok(())
    }
}

fn join_ports(ports: &[u16]) -> String {
    ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",")
}

/// Waits briefly, and attends to the servers. Returns `false` if the demo should end.
fn supervise(servers: &mut [DemoServer], stop: &AtomicBool) -> Result<bool> {
    std::thread::sleep(POLL_INTERVAL);
    if stop.load(Ordering::Relaxed) {
        return Ok(false);
    }
    servers.iter_mut().try_for_each(DemoServer::poll)?;
    Ok(true)
}

fn store_samples(client: &Client, port: u16) -> Result<()> {
    for (key, value, content_type) in
        [("A", &b"happy"[..], "text/plain; charset=utf-8"), ("B", SAMPLE_IMAGE, "image/jpeg")]
    {
        client.put_with(
            key,
            value,
            PutOptions { content_type: Some(content_type.to_owned()), ..PutOptions::default() },
        )?;
    }
    run_commands(port, &SAMPLE_COMMANDS.map(|line| line.split(' ').collect::<Vec<_>>()))
}

/// Creates and fills the sample databases. Returns a client of the cache.
fn create_databases(client: &Client, port: u16) -> Result<Client> {
    let create = |name: &str, max_size, evict| {
        let database = NewDatabase { name: name.to_owned(), max_size, evict, ..NewDatabase::default() };
        client.create_database(&database).map(|created| created.number)
    };
    for (name, max_size, script) in [("shop", Some(SHOP_LIMIT), SHOP_SCRIPT), ("jobs", None, JOBS_SCRIPT)] {
        let number = create(name, max_size, Eviction::Off)?.to_string();
        run_commands(port, &[vec!["SELECT", &number], vec!["EVAL", script, "0"]])?;
    }
    let cache = client.database(create("cache", Some(CACHE_LIMIT), Eviction::AllKeys)?)?;
    for number in 0..CACHED_PICTURES {
        cache_picture(&cache, number)?;
    }
    Ok(cache)
}

fn cache_picture(cache: &Client, number: u64) -> Result<()> {
    let options = PutOptions { content_type: Some("image/jpeg".to_owned()), ..PutOptions::default() };
    cache.put_with(format!("pictures/{number}.jpg"), SAMPLE_IMAGE, options).map(drop)
}

fn run_commands(port: u16, commands: &[Vec<&str>]) -> Result<()> {
    let failed = |error| Error::new(ErrorCode::Io, "cannot store the sample data").cause(error);
    let mut connection = Connection::open(&format!("127.0.0.1:{port}"), None).map_err(failed)?;
    for command in commands {
        connection.call(command).and_then(|reply| reply.map_err(io::Error::other)).map_err(failed)?;
    }
    Ok(())
}

/// Prints the databases once the heartbeats have reported the voters, the backup and the samples.
fn print_databases(client: &Client, servers: usize) -> Result<()> {
    let voters = (servers - 1) / 2 * 2 + 1;
    let mut backoff = Backoff::up_to(POLL_INTERVAL).within(STATUS_TIMEOUT);
    while !is_complete(&status::fetch(client)?, voters) && backoff.sleep() {}
    let table = database_table::render_without_placement(&client.databases()?);
    output::write(format!("\nEvery server has a copy of this sample data:\n\n{table}").as_bytes())
}

fn is_complete(status: &MasterStatus, voters: usize) -> bool {
    let are_groups_ready = status.groups.iter().all(|group| {
        let is_archived = group.archive.as_ref().is_some_and(|archive| archive.is_restorable);
        group.voters.len() >= voters && group.state == GroupState::Healthy && is_archived
    });
    are_groups_ready && status.workers.iter().all(|worker| worker.report.as_ref().is_some_and(has_evicted))
}

/// The cache is filled last.
fn has_evicted(report: &WorkerReport) -> bool {
    report.databases.iter().any(|database| database.evicted_keys > 0)
}

fn print_invitation(client: &Client, servers: &[DemoServer], nodes: &str) -> Result<()> {
    let view = client.cluster()?;
    let leader = view
        .groups
        .first()
        .and_then(|group| group.members.iter().find(|member| Some(member.index) == group.leader));
    let leads = |server: &DemoServer| {
        leader.is_some_and(|leader| leader.address.ends_with(&format!(":{}", server.port)))
    };
    let victim = servers.iter().position(leads).unwrap_or(0);
    // The web UI must outlive the victim.
    let port = servers[(victim + 1) % servers.len()].port;
    let program = program();
    let mut text = format!(
        "\nThe cluster runs until you press Ctrl-C. Its console is at http://127.0.0.1:{port}/\n\n\
         In another terminal, try:\n"
    );
    if let Some(directory) = program_directory() {
        text += &format!("  export PATH={}:\"$PATH\"\n", shell_quote(&directory.to_string_lossy()));
    }
    text += &format!(
        "  export CATSTORE_MASTER={nodes}\n  \
         {program} list\n  \
         {program} get cat:felix\n  \
         {program} du --db shop\n  \
         curl http://127.0.0.1:{port}/kv/A\n"
    );
    text += &format!(
        "\nFlush a database by mistake, and undo that with the command that `history` prints:\n  \
         curl -d '{{\"args\":[\"FLUSHDB\"]}}' 'http://127.0.0.1:{port}/command?db=shop'\n  \
         {program} history --db shop\n"
    );
    if servers.len() >= 3 {
        text += &format!(
            "\nThen kill the leader, and see that nothing is lost:\n  \
             {program} put C safe\n  \
             kill -9 {}\n  \
             {program} get C\n  \
             {program} status --watch\n",
            servers[victim].child.id()
        );
    }
    output::write(text.as_bytes())
}

fn invoked_path() -> PathBuf {
    std::env::args_os().next().unwrap_or_else(|| "catstore".into()).into()
}

/// Returns the name of this program, quoted for a shell.
fn program() -> String {
    shell_quote(&invoked_path().file_name().unwrap_or_default().to_string_lossy())
}

/// Returns the directory of this program, unless the shell has found the program on `PATH`.
fn program_directory() -> Option<PathBuf> {
    std::path::absolute(invoked_path().parent()?).ok()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Starting,
    Ready,
    DownSince(Instant),
}

/// A server running as a child process. Dropping it stops the server.
struct DemoServer {
    port: u16,
    command: Command,
    child: Child,
    /// The file that receives its standard output.
    output: PathBuf,
    /// The file that receives its standard error, which has details that a newcomer does not need.
    log: PathBuf,
    state: State,
}

impl DemoServer {
    /// Starts a server with its data under `dir`.
    fn start(port: u16, peers: &str, dir: &Path) -> Result<DemoServer> {
        let data = dir.join(format!("server-{port}"));
        let mut command = child_command(&["server", &port.to_string(), "--peers", peers], dir)?;
        // Keep the cache small, because many servers may share this machine.
        command.env("CATSTORE_DATA", &data).env("CATSTORE_CACHE", "64MiB");
        let log = data.with_extension("log");
        command.stderr(File::create(&log).map_err(spawn_error)?);
        let output = data.with_extension("out");
        let child = spawn(&mut command, &output)?;
        Ok(DemoServer { port, command, child, output, log, state: State::Starting })
    }

    /// Reports that the server has become ready or has stopped, and starts it again when that is due.
    fn poll(&mut self) -> Result<()> {
        let port = self.port;
        match (self.state, self.child.try_wait().map_err(spawn_error)?) {
            (State::DownSince(since), _) => {
                // The user may have started it by hand.
                if since.elapsed() >= RESTART_DELAY && TcpListener::bind(("127.0.0.1", port)).is_ok() {
                    self.child = spawn(&mut self.command, &self.output)?;
                    self.state = State::Starting;
                }
            }
            (State::Starting | State::Ready, Some(_)) => {
                self.state = State::DownSince(Instant::now());
                let delay = RESTART_DELAY.as_secs();
                output::write(
                    format!("\nThe server on port {port} has stopped. It starts again in {delay} seconds.\n")
                        .as_bytes(),
                )?;
            }
            (State::Starting, None) => {
                let printed = fs::read_to_string(&self.output).map_err(spawn_error)?;
                if printed.lines().any(|line| line.starts_with("ready ")) {
                    self.state = State::Ready;
                    output::write(format!("The server on port {port} is ready.\n").as_bytes())?;
                }
            }
            (State::Ready, None) => {}
        }
        Ok(())
    }
}

/// Prints and prepares a command of this program.
fn child_command(arguments: &[&str], dir: &Path) -> Result<Command> {
    output::write(format!("$ {} {}\n", program(), arguments.join(" ")).as_bytes())?;
    let mut command = Command::new(std::env::current_exe().map_err(spawn_error)?);
    command
        .args(arguments)
        // The user's `CATSTORE_*` variables must not affect the demo.
        .env_clear()
        .env(EXIT_WITH_PARENT_ENV, "1")
        .env("RUST_LOG", "error,audit=off")
        .current_dir(dir)
        .stdin(Stdio::null())
        // Ctrl-C is for the demo, which stops its children itself.
        .process_group(0);
    Ok(command)
}

/// The continuous backup of the demo. Dropping it stops the archiver.
struct DemoArchiver(Child);

impl DemoArchiver {
    fn start(nodes: &str, dir: &Path) -> Result<DemoArchiver> {
        let repository = dir.join("backup");
        let mut command = child_command(&["backup", "--follow", "backup"], dir)?;
        command.env("CATSTORE_MASTER", nodes);
        // `catstore status` shows its problems.
        command.stderr(Stdio::null());
        spawn(&mut command, &repository.with_extension("out")).map(DemoArchiver)
    }
}

impl Drop for DemoArchiver {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn spawn(command: &mut Command, output: &Path) -> Result<Child> {
    File::create(output).and_then(|file| command.stdout(file).spawn()).map_err(spawn_error)
}

fn spawn_error(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot start a server").cause(error)
}

impl Drop for DemoServer {
    fn drop(&mut self) {
        // Its data is about to be deleted, so a handover would only take time.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns `count` free ports, preferring 3000, 3001 and so on.
fn free_ports(count: u16) -> Result<Vec<u16>> {
    // Keep every listener open until the end, so that the ports are distinct.
    let bind = |port| TcpListener::bind(("127.0.0.1", port));
    let listeners = (3000..3000 + count).map(|preferred| bind(preferred).or_else(|_| bind(0)));
    let ports = listeners.collect::<io::Result<Vec<TcpListener>>>().and_then(|listeners| {
        listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect::<io::Result<_>>()
    });
    ports.map_err(|error| Error::new(ErrorCode::Io, "cannot find a free port").cause(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct_and_free() {
        let ports = free_ports(3).unwrap();
        let distinct: std::collections::HashSet<_> = ports.iter().collect();
        assert_eq!(distinct.len(), 3);
    }
}
