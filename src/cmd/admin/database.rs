//! `catstore database`: gives each application a database with a name, a size limit and tokens of its own.

use super::database_table;
use super::rebalance::find_group;
use crate::access::Databases;
use crate::api::{
    ClusterView, DATABASE_TOKEN_PREFIX, DatabaseChange, DatabaseDeclaration, DatabaseList, DatabaseProgress,
    DatabaseSettings, DatabaseStatus, DeclaredToken, Eviction, IssuedToken, Layout, NewDatabase, NewToken,
    TokenStatus, check_database_name, check_name, split_sub_database, sub_databases,
};
use crate::client::Client;
use crate::cluster::topology::check_settings;
use crate::cmd::database_url::DatabaseUrl;
use crate::cmd::options::{ClientArgs, parse_database, parse_size, read_error};
use crate::cmd::terminal::{output, progress, signals};
use crate::encoding::{duration, text};
use crate::error::{Error, ErrorCode, Result};
use crate::node::{OPENING_HINT, tokens};
use crate::transfer::requests::describe_locks;
use serde::Serialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a move may be impossible, as during an election, before the command stops waiting.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The subcommands of `catstore database`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Give an empty database a name and a token, and print its URL
    Create(CreateArgs),
    /// Create a database or update it, so that it is as the options declare. Safe to run at every deployment
    Apply(ApplyArgs),
    /// Revoke the tokens that `apply` has declared for all databases but these. No key is deleted
    Prune(PruneArgs),
    /// Show the databases that are in use
    List(CommonArgs),
    /// Change some settings of a database, and keep the others
    Set(SetArgs),
    /// List the tokens of a database, or add one
    Token(TokenArgs),
    /// Revoke a token of a database, and close its connections
    Revoke(RevokeArgs),
    /// Revoke the tokens of a database, and delete its keys and settings
    Drop(DropArgs),
}

/// The options of every subcommand.
#[derive(Debug, clap::Args)]
pub struct CommonArgs {
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore database create`.
#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    /// Name of the database, such as that of its application. NAME/1 to NAME/15 are further numbers for the
    /// tokens of NAME
    #[arg(value_name = "NAME", value_parser = parse_database_name)]
    name: String,
    /// Reject writes once the keys and values have this size, such as 10GiB
    #[arg(long, value_name = "BYTES", value_parser = parse_limit)]
    max_size: Option<Limit>,
    /// At the limit, delete the least recently used keys instead: any (allkeys-lru, the default), or those
    /// with a TTL (volatile-lru)
    #[arg(long, requires = "max_size", value_name = "POLICY", value_parser = parse_eviction)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "allkeys-lru")]
    evict: Option<Eviction>,
    /// Keep it in this group
    #[arg(long, value_name = "NAME|IDX")]
    group: Option<String>,
    /// Return without waiting for it to reach the group
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `catstore database prune`.
#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    /// The databases that are still declared
    #[arg(value_name = "NAME", value_parser = parse_database_name)]
    names: Vec<String>,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `catstore database apply`.
#[derive(Debug, clap::Args)]
pub struct ApplyArgs {
    /// Name of the database. NAME/1 to NAME/15 are further numbers for the tokens of NAME
    #[arg(value_name = "NAME", value_parser = parse_database_name)]
    name: String,
    /// File of its tokens: one on each line, optionally after `read`. A token that has left the file is
    /// revoked [default: no token changes]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// Reject writes once the keys and values have this size, such as 10GiB [default: none]
    #[arg(long, value_name = "BYTES", value_parser = parse_limit)]
    max_size: Option<Limit>,
    /// At the limit, delete the least recently used keys instead: any (allkeys-lru, the default), or those
    /// with a TTL (volatile-lru)
    #[arg(long, requires = "max_size", value_name = "POLICY", value_parser = parse_eviction)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "allkeys-lru")]
    evict: Option<Eviction>,
    /// Stop its transactions and scripts after this long [default: as the servers do]
    #[arg(long, value_name = "DURATION", value_parser = parse_time_limit)]
    max_transaction_time: Option<Limit>,
    /// Move it to this group in the background, and keep it there [default: it stays as it is]
    #[arg(long, value_name = "NAME|IDX")]
    group: Option<String>,
    /// Change nothing, and exit with status 4 if the command would ask
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask before lowering a limit or turning eviction on
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `catstore database set`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("setting").required(true).multiple(true))]
pub struct SetArgs {
    /// Name or number of the database
    #[arg(value_name = "DATABASE", value_parser = parse_database)]
    database: String,
    /// Give it this name
    #[arg(long, value_name = "NAME", value_parser = parse_name, group = "setting")]
    name: Option<String>,
    /// Limit the size of its keys and values, or remove the limit
    #[arg(long, value_name = "BYTES|none", value_parser = parse_limit, group = "setting")]
    max_size: Option<Limit>,
    /// At the limit, delete the least recently used keys: any (allkeys-lru, the default), or those with a TTL
    /// (volatile-lru)
    #[arg(long, group = "setting", value_name = "POLICY", value_parser = parse_eviction)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "allkeys-lru")]
    evict: Option<Eviction>,
    /// At the limit, reject writes
    #[arg(long, conflicts_with = "evict", group = "setting")]
    no_evict: bool,
    /// Stop its transactions and scripts after this long, because the other writes of its group wait for them
    #[arg(long, value_name = "DURATION|none", value_parser = parse_time_limit, group = "setting")]
    max_transaction_time: Option<Limit>,
    /// Move it to this group, and keep it there
    #[arg(long, value_name = "NAME|IDX", group = "setting")]
    group: Option<String>,
    /// Let rebalancing move it again
    #[arg(long, conflicts_with = "group", group = "setting")]
    unpin: bool,
    /// Gather database 0 in one group, so that any transaction works
    #[arg(long, group = "setting")]
    whole: bool,
    /// Spread database 0 over the groups, even if transactions and scripts then fail
    #[arg(long, conflicts_with = "whole", group = "setting")]
    spread: bool,
    /// Return without waiting for it to move
    #[arg(long)]
    no_wait: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `catstore database token`.
#[derive(Debug, clap::Args)]
pub struct TokenArgs {
    /// Name or number of the database
    #[arg(value_name = "DATABASE", value_parser = parse_database)]
    database: String,
    /// Add a token with this name, and print its URL
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    name: Option<String>,
    /// Let the new token only read
    #[arg(long, requires = "name")]
    read_only: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `catstore database revoke`.
#[derive(Debug, clap::Args)]
pub struct RevokeArgs {
    /// Name or number of the database
    #[arg(value_name = "DATABASE", value_parser = parse_database)]
    database: String,
    /// Name of the token
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `catstore database drop`.
#[derive(Debug, clap::Args)]
pub struct DropArgs {
    /// Name or number of the database
    #[arg(value_name = "DATABASE", value_parser = parse_database)]
    database: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// A size in bytes or a time in milliseconds, or no limit.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u64>);

/// Requires a unit, because `10` would reject every write, or evict every key.
fn parse_limit(text: &str) -> Result<Limit, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(Limit(None));
    }
    let bytes = parse_size(text).map_err(|_| "expected a size such as 500MiB or 10GiB")?;
    if bytes > 0 && !text.contains(char::is_alphabetic) {
        return Err(format!("add a unit, as in {text}GiB, {text}MiB or {text}B"));
    }
    Ok(Limit(Some(bytes as u64)))
}

fn parse_time_limit(text: &str) -> Result<Limit, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(Limit(None));
    }
    let time = duration::parse(text)?;
    Ok(Limit(Some(time.as_millis().try_into().unwrap_or(u64::MAX))))
}

fn parse_name(text: &str) -> Result<String> {
    check_name(text).map(|()| text.to_owned())
}

fn parse_database_name(text: &str) -> Result<String> {
    check_database_name(text).map(|()| text.to_owned())
}

fn parse_eviction(text: &str) -> Result<Eviction, &'static str> {
    let found = [Eviction::AllKeys, Eviction::Volatile].into_iter().find(|policy| policy.as_str() == text);
    found.ok_or("expected allkeys-lru or volatile-lru")
}

impl Command {
    /// Runs the subcommand.
    pub fn run(self) -> Result<()> {
        let cluster = self.common().client.clone();
        match self {
            Command::Create(args) => args.run(&cluster.connect()?),
            Command::Apply(args) => args.run(),
            Command::Prune(args) => args.run(&cluster.connect()?),
            Command::List(common) => {
                let list = DatabaseList { databases: cluster.connect()?.databases()? };
                common.print(&list, &database_table::render(&list.databases))
            }
            Command::Set(args) => args.run(&cluster.connect()?),
            Command::Token(args) => args.run(&cluster.connect()?),
            Command::Revoke(args) => args.run(&cluster.connect()?),
            Command::Drop(args) => args.run(&cluster.connect()?),
        }
    }

    pub fn common(&self) -> &CommonArgs {
        match self {
            Command::Create(CreateArgs { common, .. })
            | Command::Apply(ApplyArgs { common, .. })
            | Command::Prune(PruneArgs { common, .. })
            | Command::List(common)
            | Command::Set(SetArgs { common, .. })
            | Command::Token(TokenArgs { common, .. })
            | Command::Revoke(RevokeArgs { common, .. })
            | Command::Drop(DropArgs { common, .. }) => common,
        }
    }
}

impl CommonArgs {
    fn print(&self, document: &impl Serialize, lines: &str) -> Result<()> {
        if self.json { output::write_json(document) } else { output::write_advice(lines) }
    }

    /// `contact` is the address through which the command has found the cluster.
    fn print_token(&self, client: &Client, contact: String, mut issued: IssuedToken) -> Result<()> {
        if !issued.is_address_shared {
            // The request went to a master, whichever address the operator gave.
            let mut address = DatabaseUrl::parse(&issued.url)?.address;
            if self.client.has_address() {
                issued.url = issued.url.replace(&format!("@{address}"), &format!("@{contact}"));
                address = contact;
            }
            warn_of_single_address(&client.cached_view(), &address);
        }
        if !issued.has_token_file {
            output::eprint_line(
                "warning: the cluster has no token file, so a client without a token is an admin of every \
                 database; see \
                 `catstore token --help`",
            );
        }
        warn_of_unconfirmed(&issued.unconfirmed, "reject the token");
        output::eprint_if_terminal(format!(
            "this URL contains the token `{}`, which is not shown again:",
            issued.token_name
        ));
        output::restrict_redirected_stdout();
        self.print(&issued, &format!("{}\n", issued.url))
    }
}

/// Says that an application would depend on one node, in a cluster that can survive the loss of that node.
fn warn_of_single_address(view: &ClusterView, address: &str) {
    if view.groups.iter().all(|group| group.members.len() < 2) {
        return;
    }
    let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
    let is_node = view.masters.iter().chain(workers).any(|known| known == address);
    let problem = if is_node {
        format!(
            "{address} is one server of several, and an application with this URL stops when that server does"
        )
    } else {
        format!("if {address} is one server, an application with this URL stops when that server does")
    };
    output::eprint_line(format!(
        "warning: {problem}; put the address of a load balancer into the URL, and start the servers with \
         --shared-address ADDR to have it printed"
    ));
}

fn warn_of_unconfirmed(addresses: &[String], consequence: &str) {
    for address in addresses {
        output::eprint_line(format!(
            "warning: {address} has not confirmed, and may {consequence} until it hears from a master"
        ));
    }
}

impl CreateArgs {
    fn run(self, client: &Client) -> Result<()> {
        let contact = client.contact_address();
        let database = NewDatabase {
            name: self.name,
            max_size: self.max_size.and_then(|limit| limit.0),
            evict: self.evict.unwrap_or_default(),
            pinned_to: self.group.as_deref().map(|group| find_group(client, group)).transpose()?,
            secret: None,
        };
        if let Some((parent, number)) = split_sub_database(&database.name) {
            let mut progress = client.create_sub_database(&database)?;
            warn_of_unconfirmed(&progress.unconfirmed, &format!("refuse SELECT {number}"));
            if progress.is_moving && !self.no_wait {
                progress = wait_until_settled(client, progress.database.number)?;
            }
            let line =
                format!("created {}: the tokens of {parent} reach it as database {number}\n", database.name);
            return self.common.print(&progress, &line);
        }
        let issued = client.create_database(&database)?;
        let number = issued.number;
        self.common.print_token(client, contact, issued)?;
        if self.group.is_some() && !self.no_wait {
            wait_until_settled(client, number)?;
        }
        Ok(())
    }
}

impl ApplyArgs {
    fn run(self) -> Result<()> {
        // Mistakes are reported before the cluster is waited for.
        let declaration = DatabaseDeclaration {
            max_size: self.max_size.and_then(|limit| limit.0),
            evict: self.evict.unwrap_or_default(),
            max_transaction_ms: self.max_transaction_time.and_then(|limit| limit.0),
            tokens: self.tokens.as_deref().map(read_tokens).transpose()?,
            ..DatabaseDeclaration::default()
        };
        check_settings(1, &declaration.change(&self.name).applied_to(DatabaseSettings::default()))?;

        if self.dry_run {
            return self.preview(&declaration);
        }
        signals::exit_on_signal()?;
        let progress = progress::wait_for_cluster(|| self.apply(declaration.clone()))?;
        warn_of_unconfirmed(&progress.unconfirmed, "use the earlier tokens");
        self.common.print(&progress, &database_table::render(std::slice::from_ref(&progress.database)))
    }

    fn preview(&self, declaration: &DatabaseDeclaration) -> Result<()> {
        let client = self.common.client.connect_promptly()?;
        let Some(database) = self.current(&client)? else { return Ok(()) };
        let settings = declaration.change(&self.name).applied_to(database.settings.clone());
        let risks = describe_risks(&database, &settings);
        if risks.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Conflict, risks.join("; ")))
    }

    /// Returns the database, if it exists.
    fn current(&self, client: &Client) -> Result<Option<DatabaseStatus>> {
        match client.describe_database(&self.name) {
            Ok(progress) => Ok(Some(progress.database)),
            Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn apply(&self, mut declaration: DatabaseDeclaration) -> Result<DatabaseProgress> {
        let client = self.common.client.connect_promptly()?;
        if client.cached_view().awaits_restore {
            return Err(Error::new(ErrorCode::Starting, "the cluster has not been opened").hint(OPENING_HINT));
        }
        declaration.pinned_to = self.group.as_deref().map(|group| find_group(&client, group)).transpose()?;

        // Whatever is confirmed here holds only for this revision.
        let current = self.current(&client)?;
        let revision = current.as_ref().map(|database| database.settings.policy.revision);
        declaration.if_revision = Some(revision.unwrap_or_default());
        if let Some(database) = current
            && !self.yes
        {
            confirm_risks(&database, &declaration.change(&self.name).applied_to(database.settings.clone()))?;
        }

        match client.apply_database(&self.name, &declaration) {
            // Repeating the declaration does no harm, and settles the outcome.
            Err(error) if error.code() == ErrorCode::UnknownOutcome => {
                Err(Error::new(ErrorCode::NoQuorum, error.detail()))
            }
            result => result,
        }
    }
}

fn read_tokens(path: &Path) -> Result<Vec<DeclaredToken>> {
    // The error would print the token.
    if path.to_string_lossy().contains(DATABASE_TOKEN_PREFIX) && !path.exists() {
        return Err(Error::new(ErrorCode::Usage, "--tokens takes the name of a file, not a token")
            .hint("put the token into a file, or pipe it to --tokens /dev/stdin"));
    }
    let text = crate::reload::read_text(path).map_err(|error| read_error(path, error))?;
    tokens::parse_declared(&text).map_err(|error| error.context(&path.to_string_lossy()))
}

impl SetArgs {
    fn run(self, client: &Client) -> Result<()> {
        let database = client.describe_database(&self.database)?.database;
        let group = self.group.as_deref().map(|group| find_group(client, group)).transpose()?;
        let change = DatabaseChange {
            name: self.name,
            max_size: self.max_size.map(|limit| limit.0),
            evict: self.evict.or(self.no_evict.then_some(Eviction::Off)),
            max_transaction_ms: self.max_transaction_time.map(|limit| limit.0),
            pinned_to: (group.is_some() || self.unpin).then_some(group),
            temporary_pin: false,
            layout: self.whole.then_some(Layout::Whole).or(self.spread.then_some(Layout::Spread)),
            if_revision: Some(database.settings.policy.revision),
        };
        let settings = change.applied_to(database.settings.clone());
        check_settings(database.number, &settings)?;
        if !self.yes {
            confirm_risks(&database, &settings)?;
        }
        let mut progress = client.set_database(database.number, &change)?;
        if progress.is_moving && change.places() && !self.no_wait {
            progress = wait_for_database(client, database.number, is_handing_over)?;
        }
        if self.spread {
            output::eprint_line("database 0 spreads in the background; `catstore status` shows the progress");
        }
        self.common.print(&progress, &database_table::render(std::slice::from_ref(&progress.database)))
    }
}

fn describe_contents(database: &DatabaseStatus) -> String {
    let label = database.label();
    let Some((keys, bytes)) = database.keys.zip(database.bytes) else {
        return format!("the size of database {label} is unknown at the moment");
    };
    let rate = text::pluralize(database.requests_per_second, "request");
    format!(
        "database {label} has {} of {}, and {rate} a second",
        text::pluralize(keys, "key"),
        text::format_bytes(bytes)
    )
}

/// Asks, if the applications of `database` may lose something with these `settings`.
fn confirm_risks(database: &DatabaseStatus, settings: &DatabaseSettings) -> Result<()> {
    let risks = describe_risks(database, settings);
    if risks.is_empty() {
        return Ok(());
    }
    output::eprint_line(risks.join("\n"));
    output::confirm("this change", "Continue?")
}

/// Says what the applications of `database` may lose with these `settings`, if anything.
fn describe_risks(database: &DatabaseStatus, settings: &DatabaseSettings) -> Vec<String> {
    let old = database.settings.policy;
    let new = settings.policy;
    let mut lines = Vec::new();
    if let Some(limit) = new.max_size
        && (old.max_size.is_none_or(|before| limit < before) || new.evict.is_on() && new.evict != old.evict)
    {
        let excess = database.bytes.unwrap_or(0).saturating_sub(limit);
        let limit = text::format_bytes(limit);
        lines.push(describe_contents(database));
        lines.push(match (new.evict, excess) {
            (Eviction::AllKeys, 0) => format!("at {limit}, any key may be deleted, even one without a TTL"),
            (Eviction::AllKeys, _) => {
                format!("{} will be deleted now, and any key may be later", text::format_bytes(excess))
            }
            (Eviction::Volatile, 0) => format!("at {limit}, any key with a TTL may be deleted"),
            (Eviction::Volatile, _) => {
                format!(
                    "up to {} of keys with a TTL will be deleted now; if there are fewer, writes will \
                    fail with OOM",
                    text::format_bytes(excess)
                )
            }
            (Eviction::Off, 0) => format!("at {limit}, writes will fail with OOM"),
            (Eviction::Off, _) => {
                format!("writes will fail with OOM until {} are deleted", text::format_bytes(excess))
            }
        });
    }
    if new.layout == Layout::Spread && old.layout != Layout::Spread {
        lines.push(
            "commands on keys without a common {hash tag} will fail with CROSSSLOT, or lose their atomicity"
                .to_owned(),
        );
        lines.extend(database.whole_uses.iter().map(|example| format!("  for example: {example}")));
    }
    lines
}

/// Shows the progress of a database until it has moved or has been dropped, and its policy is in effect.
///
/// # Errors
///
/// [`ErrorCode::UnknownOutcome`] if that stays impossible. The cluster still continues when it can.
pub fn wait_until_settled(client: &Client, number: u8) -> Result<DatabaseProgress> {
    wait_for_database(client, number, |progress| progress.is_moving)
}

/// Returns whether a database that moves has yet to be served where it belongs. Its old group deletes its copy
/// afterwards.
fn is_handing_over(progress: &DatabaseProgress) -> bool {
    let DatabaseStatus { groups, settings, .. } = &progress.database;
    let has_arrived = matches!(groups[..], [only] if settings.pinned_to.is_none_or(|pinned| pinned == only))
        && !progress.migrations.is_empty()
        && progress.migrations.iter().all(|migration| migration.task.switched);
    progress.is_moving && !has_arrived
}

/// Like [`wait_until_settled`], but a move counts only while `is_moving` says so.
fn wait_for_database(
    client: &Client,
    number: u8,
    is_moving: fn(&DatabaseProgress) -> bool,
) -> Result<DatabaseProgress> {
    let mut current = DatabaseProgress::default();
    let mut unhindered_at = Instant::now();
    progress::poll_until_done(|| {
        current = client.describe_database(&number.to_string())?;
        current.is_moving = is_moving(&current);
        current.obstacle.take_if(|_| !current.is_moving);
        let label = current.database.label();
        let mut lines: Vec<String> = current.migrations.iter().map(progress::format_migration).collect();
        if current.database.settings.policy.dropping {
            lines.push(format!(
                "dropping database {label}: {} keys left",
                text::or_dash(current.database.keys)
            ));
        } else if current.is_moving {
            lines.push(current.obstacle.clone().unwrap_or_else(|| format!("moving database {label}")));
        } else if current.pending_groups.is_empty() {
            return Ok(None);
        }
        if current.obstacle.is_none() && current.pending_groups.is_empty() {
            unhindered_at = Instant::now();
        }
        Ok((unhindered_at.elapsed() < OBSTACLE_TIMEOUT).then_some(lines))
    })
    .map_err(|error| {
        Error::new(ErrorCode::UnknownOutcome, format!("the change is saved, but may be pending: {error}"))
    })?;
    current.check_applied()?;
    if let Some(obstacle) = &current.obstacle {
        return Err(Error::new(
            ErrorCode::UnknownOutcome,
            format!("the change is saved, but the move is pending: {obstacle}"),
        ));
    }
    // The operator may stop the previous group next. A node that misses this learns of the move a moment later.
    let _ = client.await_database(number);
    Ok(current)
}

impl TokenArgs {
    fn run(self, client: &Client) -> Result<()> {
        let contact = client.contact_address();
        let number = client.describe_database(&self.database)?.database.number;
        if let Some(name) = self.name {
            let issued =
                client.create_token(number, &NewToken { name, read_only: self.read_only, secret: None })?;
            return self.common.print_token(client, contact, issued);
        }
        let list = client.tokens(number)?;
        for address in &list.unreachable {
            output::eprint_line(format!("warning: {address} did not answer, so its uses are missing"));
        }
        let rows = list.tokens.iter().map(|TokenStatus { name, read_only, last_used_ms, .. }| {
            let unused = || format!("none since {}", text::format_time(list.since_ms));
            let role = if *read_only { "read" } else { "write" };
            format!("{name}\t{role}\t{}", last_used_ms.map_or_else(unused, text::format_time))
        });
        self.common.print(&list, &text::format_table("TOKEN\tROLE\tLAST USE", &[], rows))
    }
}

impl PruneArgs {
    fn run(self, client: &Client) -> Result<()> {
        if client.cached_view().awaits_restore {
            return Err(Error::new(ErrorCode::Starting, "the cluster has not been opened").hint(OPENING_HINT));
        }
        let mut stale = Vec::new();
        for DatabaseStatus { number, settings, .. } in client.databases()? {
            if let Some(database) =
                settings.name.filter(|name| settings.policy.parent.is_none() && !self.names.contains(name))
            {
                let declared = client.tokens(number)?.tokens.into_iter().filter(|token| token.is_declared);
                stale.extend(declared.map(|token| (number, database.clone(), token.name)));
            }
        }
        let labels: Vec<String> =
            stale.iter().map(|(_, database, name)| format!("token {name} of database {database}")).collect();
        if !self.yes && !stale.is_empty() {
            output::confirm("database prune", &format!("Revoke {}?", labels.join(", ")))?;
        }
        for (number, _, name) in &stale {
            warn_of_unconfirmed(&client.revoke_token(*number, name)?, "accept the token");
        }
        let revoked: Vec<_> =
            stale.iter().map(|(number, _, name)| json!({ "number": number, "name": name })).collect();
        let lines: String = labels.iter().map(|label| format!("revoked {label}\n")).collect();
        self.common.print(&json!({ "revoked": revoked }), &lines)
    }
}

impl RevokeArgs {
    fn run(self, client: &Client) -> Result<()> {
        let RevokeArgs { database, name, common } = self;
        let number = client.describe_database(&database)?.database.number;
        // A failure to list the tokens must not keep one from being revoked.
        let tokens = client.tokens(number).unwrap_or_default().tokens;
        let token = tokens.iter().find(|token| token.name == name);
        let unconfirmed = match client.revoke_token(number, &name) {
            // An earlier attempt has removed the token, but its reply was lost.
            Err(error) if error.code() == ErrorCode::NotFound && token.is_some() => {
                client.await_database(number)?.unconfirmed
            }
            result => result?,
        };
        if token.is_some_and(|token| token.is_declared) {
            output::eprint_line(
                "warning: remove the token from its file too, or the next `catstore database apply` enables it again",
            );
        }
        warn_of_unconfirmed(&unconfirmed, "accept the token");
        let document = json!({ "number": number, "revoked": name, "unconfirmed": unconfirmed });
        common.print(&document, &format!("revoked token {name} of database {database}\n"))
    }
}

impl DropArgs {
    fn run(self, client: &Client) -> Result<()> {
        let database = client.describe_database(&self.database)?.database;
        let number = database.number;
        let label = database.label();
        let mut unconfirmed = Vec::new();
        if !database.settings.policy.dropping {
            let mut family = vec![database.clone()];
            for (sub, _) in sub_databases(&client.cached_view().databases, number) {
                family.push(client.describe_database(&sub.to_string())?.database);
            }
            let locks = describe_locks(client, Databases::only(number))?.held;
            if let Some(lock) =
                locks.iter().find(|lock| family.iter().any(|part| lock.databases.contains(part.number)))
            {
                return Err(lock.error());
            }
            if !self.yes {
                for part in &family {
                    output::eprint_line(describe_contents(part));
                }
                let labels: Vec<String> = family.iter().map(DatabaseStatus::label).collect();
                let tokens =
                    if database.settings.policy.parent.is_none() { ", and revoke its tokens" } else { "" };
                output::confirm(
                    "database drop",
                    &format!("Delete every key of {}{tokens}?", labels.join(" and ")),
                )?;
            }
            unconfirmed = client.drop_database(number, database.settings.policy.revision)?.unconfirmed;
            warn_of_unconfirmed(&unconfirmed, "accept the tokens");
        }
        wait_until_settled(client, number)?;
        let document =
            json!({ "number": number, "name": database.settings.name, "unconfirmed": unconfirmed });
        self.common.print(&document, &format!("dropped database {label}\n"))
    }
}
