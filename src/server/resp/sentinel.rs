//! The discovery commands of Redis Sentinel, with which clients find the leader of a group.
//!
//! They have a port of their own, because clients expect `redis_mode:sentinel` there and trust every message on its
//! channels. The port reveals only addresses, so it needs no token; applications rarely configure one for Sentinel.
//! The addresses are those of [`Port::SentinelData`], where clients find the roles that they were told.
//!
//! Any node can serve a client, so a change of leader alone is no reason to reconnect. `+switch-master` is published
//! only when a former leader has become unusable, also if the database has moved to another group since.
//!
//! Some clients believe the first Sentinel that answers. So a node names the last leader during an election, and closes
//! the connection if it has none to name or is cut off.

use super::Port;
use super::encoder::{Encoder, Step, copy_bulk, write_number};
use super::errors::login_error;
use super::parser::{Arguments, Parser};
use crate::api::slots::{DATABASE_COUNT, database_slot};
use crate::api::{ClusterView, MemberView};
use crate::clock::Instant;
use crate::error::{ErrorCode, Result};
use crate::kv::types::args::{excerpt, wrong_arity};
use crate::kv::types::info::REDIS_VERSION;
use crate::kv::{CommandError, CommandErrorKind, Reply, glob};
use crate::node::{Node, SentinelOptions, address, spawn_thread};
use crate::parallel::parallel_map;
use crate::server::auth;
use crate::server::socket::Socket;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::broadcast;

const SWITCH_CHANNEL: &[u8] = b"+switch-master";
const REFRESH_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A former leader that answers may be unhealthy for this long, as every member is during an election.
const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(3);
/// The databases of a default Redis are always listed as services, and the others once a client has asked for them.
const LISTED_DATABASES: u8 = 16;
/// Limits on the service names that are remembered because a client has asked for them.
const MAX_NAMES: usize = 64;
const MAX_NAME_BYTES: usize = 128;
const MAX_SUBSCRIPTIONS: usize = 64;
const MAX_MATCHING_STEPS: u64 = 10_000;
const READ_BYTES: u64 = 1024;

/// What a node tells Sentinel clients.
pub struct Sentinel {
    node: Arc<Node>,
    /// The listed services: the configured names, those of the databases, and others that clients have asked for.
    names: Mutex<BTreeSet<String>>,
    /// Those others, starting with the one that was asked for least recently.
    learned_names: Mutex<VecDeque<String>>,
    /// A recent [`Node::current_view`].
    view: RwLock<Arc<ClusterView>>,
    /// The [`data_address`] of the last known leader of each group.
    last_leaders: Mutex<BTreeMap<u32, String>>,
    /// The nodes that clients may have been sent to, by their main address.
    named: Mutex<BTreeMap<String, NamedNode>>,
    /// Each element holds the messages for all services of one former leader.
    switches: broadcast::Sender<Arc<Vec<String>>>,
    /// See [`Sentinel::rest_after`].
    owed_rest: Mutex<Duration>,
}

/// A node that has been the leader of some databases.
#[derive(Clone)]
struct NamedNode {
    data_address: String,
    databases: BTreeSet<u8>,
    healthy_at: Instant,
}

impl Sentinel {
    /// Starts tracking the leaders until the node stops.
    pub fn start(node: &Arc<Node>, options: &SentinelOptions) -> Result<Arc<Sentinel>> {
        let databases = (1..LISTED_DATABASES).map(|database| format!("db{database}"));
        let sentinel = Arc::new(Sentinel {
            node: Arc::clone(node),
            names: Mutex::new(options.names.iter().cloned().chain(databases).collect()),
            learned_names: Mutex::default(),
            view: RwLock::default(),
            last_leaders: Mutex::default(),
            named: Mutex::default(),
            switches: broadcast::channel(16).0,
            owed_rest: Mutex::default(),
        });
        let repeat = |name, interval, step: fn(&Sentinel)| {
            let sentinel = Arc::clone(&sentinel);
            spawn_thread(name, move || {
                while !sentinel.node.is_stopping() {
                    step(&sentinel);
                    std::thread::sleep(interval);
                }
            })
        };
        repeat("sentinel", REFRESH_INTERVAL, Sentinel::refresh)?;
        repeat("sentinel-probe", PROBE_INTERVAL, Sentinel::probe_former_leaders)?;
        Ok(sentinel)
    }

    fn refresh(&self) {
        let view = self.node.current_view();
        let leaders = view.groups.iter().filter_map(|group| Some((group.group, leader(&view, group.group)?)));
        self.last_leaders.lock().extend(leaders.map(|(group, member)| (group, data_address(member))));
        let databases: BTreeSet<u8> = self.names.lock().iter().map(|name| database_of(name)).collect();
        let healthy_at = Instant::now();
        for database in databases {
            let Some(member) = leader_of_database(&view, database) else { continue };
            let mut named = self.named.lock();
            let node = named.entry(member.address.clone()).or_insert(NamedNode {
                data_address: String::new(),
                databases: BTreeSet::new(),
                healthy_at,
            });
            node.data_address = data_address(member);
            node.databases.insert(database);
            node.healthy_at = healthy_at;
        }
        *self.view.write() = Arc::new(view);
    }

    fn probe_former_leaders(&self) {
        let view = self.view();
        let mut former: Vec<(String, NamedNode)> = self.named.lock().clone().into_iter().collect();
        for (address, node) in &mut former {
            node.databases.retain(|database| {
                leader_of_database(&view, *database).is_some_and(|now| now.address != *address)
            });
        }
        former.retain(|(_, node)| !node.databases.is_empty());
        let probes = parallel_map(&former, |(address, _)| self.node.probe(address, PROBE_TIMEOUT));
        for ((address, succeeded), probe) in former.into_iter().zip(probes) {
            let mut named = self.named.lock();
            let Some(node) = named.get_mut(&address) else { continue };
            match probe.map_err(|error| error.code()) {
                Ok(()) => node.healthy_at = Instant::now(),
                Err(ErrorCode::NoQuorum) if node.healthy_at.elapsed() < UNHEALTHY_TIMEOUT => {}
                Err(_) => {
                    node.databases.retain(|database| !succeeded.databases.contains(database));
                    named.retain(|_, node| !node.databases.is_empty());
                    drop(named);
                    self.publish_switch(&view, &succeeded.databases, &succeeded.data_address);
                }
            }
        }
    }

    fn publish_switch(&self, view: &ClusterView, databases: &BTreeSet<u8>, old: &str) {
        let (old_host, old_port) = split(old);
        let names = self.names.lock();
        let messages = names.iter().filter(|name| databases.contains(&database_of(name))).map(|name| {
            let new = leader_of_database(view, database_of(name)).map(data_address).unwrap_or_default();
            let (host, port) = split(&new);
            format!("{name} {old_host} {old_port} {host} {port}")
        });
        // Sending fails if there are no subscribers.
        let _ = self.switches.send(Arc::new(messages.collect()));
    }

    fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    /// Returns the address of the last known leader for the service `name`, and lists the service from now on.
    fn look_up(&self, name: &str) -> Option<String> {
        let mut names = self.names.lock();
        let mut learned = self.learned_names.lock();
        let is_valid = name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid && (names.insert(name.to_owned()) || learned.iter().any(|other| other == name)) {
            learned.retain(|other| other != name);
            learned.push_back(name.to_owned());
            let excess = learned.len().saturating_sub(MAX_NAMES);
            for oldest in learned.drain(..excess) {
                names.remove(&oldest);
            }
        }
        let group = group_of(&self.view(), name)?;
        self.last_leaders.lock().get(&group).cloned()
    }

    fn has_leader(&self, name: &str) -> bool {
        leader_of_database(&self.view(), database_of(name)).is_some()
    }

    /// Blocks the thread of the Sentinel clients, so that they use at most a quarter of a CPU together.
    fn rest_after(&self, work: Duration) {
        /// What receiving and answering a request is assumed to cost.
        const IO_TIME: Duration = Duration::from_micros(20);
        let mut owed = self.owed_rest.lock();
        *owed += 3 * (work + IO_TIME);
        if *owed >= Duration::from_millis(1) {
            std::thread::sleep(std::mem::take(&mut *owed));
        }
    }

    fn can_answer(&self) -> bool {
        if self.last_leaders.lock().is_empty() {
            self.refresh();
        }
        !self.node.is_cut_off() && !self.last_leaders.lock().is_empty()
    }

    /// Returns the hosts and Sentinel ports of the other nodes that have one, unless they have been down for long.
    fn others(&self) -> Vec<(String, u16, bool)> {
        let view = self.view();
        let members = view.groups.iter().flat_map(|group| &group.members);
        let others = members.filter(|member| Some(member.index) != self.node.index() && member.vote_eligible);
        let describe = |member: &MemberView| {
            Some((split(&member.address).0.to_owned(), member.sentinel_port?, member.alive == Some(false)))
        };
        others.filter_map(describe).collect()
    }

    /// Describes the voters of a service that have a data port, other than the last known leader.
    fn replicas(&self, name: &str) -> Vec<Reply> {
        let view = self.view();
        let Some((leader, group)) =
            self.look_up(name).zip(group_of(&view, name).and_then(|group| view.group(group)))
        else {
            return Vec::new();
        };
        let (leader_host, leader_port) = split(&leader);
        let describe = |member: &MemberView| {
            let address = Port::SentinelData.address_of(member).filter(|address| *address != leader)?;
            let (host, port) = split(&address);
            let is_down = member.alive == Some(false);
            Some(record(&[
                ("name", &address),
                ("ip", host),
                ("port", &port.to_string()),
                ("runid", &format!("{}-{}", view.cluster, member.index)),
                ("flags", if is_down { "s_down,slave,disconnected" } else { "slave" }),
                ("role-reported", "slave"),
                ("master-link-status", if is_down { "err" } else { "ok" }),
                ("master-host", leader_host),
                ("master-port", &leader_port.to_string()),
                ("slave-priority", "100"),
                ("slave-repl-offset", "0"),
            ]))
        };
        group.members.iter().filter(|member| member.voter).filter_map(describe).collect()
    }

    fn describe_service(&self, name: &str) -> Reply {
        let leader = self.look_up(name);
        let (host, port) = split(leader.as_deref().unwrap_or(self.node.address()));
        record(&[
            ("name", name),
            ("ip", host),
            ("port", &port.to_string()),
            ("runid", self.node.cluster_id().unwrap_or_default()),
            ("flags", if self.has_leader(name) { "master" } else { "s_down,o_down,master" }),
            ("role-reported", "master"),
            ("num-slaves", &self.replicas(name).len().to_string()),
            ("num-other-sentinels", &self.others().len().to_string()),
            ("quorum", "1"),
        ])
    }

    fn execute(&self, subcommand: &str, arguments: &[Bytes]) -> Result<Reply, CommandError> {
        let name = arguments.first().map(|name| String::from_utf8_lossy(name)).unwrap_or_default();
        Ok(match (subcommand, arguments.len()) {
            ("get-master-addr-by-name", 1) => self.look_up(&name).map_or(Reply::NilArray, |leader| {
                let (host, port) = split(&leader);
                Reply::Array(vec![bulk(host), bulk(&port.to_string())])
            }),
            ("master", 1) => self.describe_service(&name),
            ("masters", 0) => {
                let names = self.names.lock().clone();
                Reply::Array(names.iter().map(|name| self.describe_service(name)).collect())
            }
            ("replicas" | "slaves", 1) => Reply::Array(self.replicas(&name)),
            ("sentinels", 1) => {
                let describe = |(host, port, is_down): (String, u16, bool)| {
                    let flags = if is_down { "s_down,sentinel" } else { "sentinel" };
                    let name = address::join(&host, port);
                    record(&[("name", &name), ("ip", &host), ("port", &port.to_string()), ("flags", flags)])
                };
                Reply::Array(self.others().into_iter().map(describe).collect())
            }
            ("get-master-addr-by-name" | "master" | "masters" | "replicas" | "slaves" | "sentinels", _) => {
                return Err(wrong_arity(&format!("sentinel|{subcommand}")));
            }
            _ => {
                return Err(format!(
                    "ERR unknown subcommand '{subcommand}'; catstore supports only discovery"
                )
                .into());
            }
        })
    }

    fn info(&self) -> String {
        let names = self.names.lock().clone();
        let mut text = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\n\r\n# \
             Sentinel\r\nsentinel_masters:{}\r\n",
            names.len()
        );
        for (number, name) in names.iter().enumerate() {
            let leader = self.look_up(name);
            let sentinels = self.others().len() + 1;
            let status = if self.has_leader(name) { "ok" } else { "odown" };
            let address = leader.as_deref().unwrap_or(self.node.address());
            text += &format!(
                "master{number}:name={name},status={status},address={address},slaves={},sentinels={sentinels}\r\n",
                self.replicas(name).len()
            );
        }
        text
    }
}

/// Returns the database of the service `name`: 7 for `db7`, and 0 for any other kind of name.
fn database_of(name: &str) -> u8 {
    let number = name.strip_prefix("db").and_then(|number| number.parse().ok());
    number.filter(|number| *number < DATABASE_COUNT).unwrap_or(0)
}

/// Returns the group that owns the first slot of `database`.
fn owner(view: &ClusterView, database: u8) -> Option<u32> {
    view.slots.owner(database_slot(database).unwrap_or(0))
}

fn group_of(view: &ClusterView, name: &str) -> Option<u32> {
    owner(view, database_of(name))
}

fn leader_of_database(view: &ClusterView, database: u8) -> Option<&MemberView> {
    leader(view, owner(view, database)?)
}

fn leader(view: &ClusterView, group: u32) -> Option<&MemberView> {
    if view.forming {
        return None;
    }
    let group = view.group(group)?;
    group.member(group.leader?)
}

/// Returns the address to which the clients of `leader` are sent.
fn data_address(leader: &MemberView) -> String {
    Port::SentinelData.master_address(leader)
}

fn split(address: &str) -> (&str, u16) {
    (address::host_of(address), address::split(address).1.unwrap_or_default())
}

fn bulk(text: &str) -> Reply {
    Reply::Bytes(text.to_owned().into())
}

fn record(fields: &[(&str, &str)]) -> Reply {
    Reply::Map(fields.iter().map(|(name, value)| (bulk(name), bulk(value))).collect())
}

/// Serves a client until it disconnects. The client has the limits of one that has not authenticated.
pub(in crate::server) async fn serve(sentinel: &Sentinel, socket: Socket) -> io::Result<()> {
    let mut parser = Parser::default();
    let mut arguments = Arguments::new();
    let mut switches = sentinel.switches.subscribe();
    let mut client =
        Client { sentinel, socket, output: Vec::new(), resp3: false, subscriptions: BTreeSet::new() };
    loop {
        loop {
            arguments.clear();
            let started = Instant::now();
            let is_last = match parser.next(true, &mut arguments) {
                Ok(false) => break,
                Ok(true) if !sentinel.can_answer() => return Ok(()),
                Ok(true) => {
                    let name = excerpt(&arguments[0]).to_ascii_lowercase();
                    client
                        .execute(&name, &arguments[1..])
                        .unwrap_or_else(|error| client.write(Reply::Error(error)));
                    name == "quit"
                }
                Err(error) => {
                    client.write(Reply::Error(error));
                    true
                }
            };
            sentinel.rest_after(started.elapsed());
            client.flush().await?;
            if is_last {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
        let mut input = (&mut client.socket).take(READ_BYTES);
        tokio::select! {
            read = input.read_buf(&mut parser.buffer) => if read? == 0 {
                return Ok(());
            },
            // A client that has missed messages is disconnected, and then asks for the leader again.
            messages = switches.recv() => {
                client.deliver(&messages.map_err(io::Error::other)?);
                client.flush().await?;
            }
        }
    }
}

struct Client<'a> {
    sentinel: &'a Sentinel,
    socket: Socket,
    output: Vec<u8>,
    resp3: bool,
    /// Whether each subscription is a pattern, and its name.
    subscriptions: BTreeSet<(bool, Vec<u8>)>,
}

impl Client<'_> {
    fn execute(&mut self, name: &str, arguments: &[Bytes]) -> Result<(), CommandError> {
        let subcommand =
            arguments.first().map(|first| excerpt(first).to_ascii_lowercase()).unwrap_or_default();
        let reply = match (name, arguments) {
            ("sentinel", [_, rest @ ..]) => self.sentinel.execute(&subcommand, rest)?,
            ("subscribe" | "psubscribe", [_, ..]) | ("unsubscribe" | "punsubscribe", _) => {
                return self.change_subscriptions(name, arguments);
            }
            ("ping", [] | [_]) if !self.resp3 && !self.subscriptions.is_empty() => {
                Reply::Array(vec![bulk("pong"), Reply::Bytes(arguments.concat().into())])
            }
            ("ping", []) => Reply::Status("PONG".into()),
            ("ping" | "echo", [message]) => Reply::Bytes(message.clone().into()),
            ("auth", [password] | [_, password]) => self.log_in(password).map(|()| Reply::Ok)?,
            ("hello", _) => self.hello(arguments)?,
            ("client", [_]) if subcommand == "id" => Reply::Integer(self.socket.connection.id as i64),
            ("client", [_]) if subcommand == "getname" => Reply::Nil,
            ("client", [_, _, ..]) if ["setname", "setinfo"].contains(&&*subcommand) => Reply::Ok,
            ("quit", _) => Reply::Ok,
            ("info", _) => bulk(&self.sentinel.info()),
            ("role", []) => {
                let names = self.sentinel.names.lock().iter().map(|name| bulk(name)).collect();
                Reply::Array(vec![bulk("sentinel"), Reply::Array(names)])
            }
            _ => {
                let hint = format!(
                    "this is the Sentinel port; send commands on keys to {}",
                    self.sentinel.node.address()
                );
                return Err(format!("ERR unknown command '{name}', or wrong arguments; {hint}").into());
            }
        };
        self.write(reply);
        Ok(())
    }

    /// Checks a password, although none is needed, so that a misconfigured client is noticed.
    fn log_in(&self, password: &[u8]) -> Result<(), CommandError> {
        let caller = auth::login(&self.sentinel.node, &self.socket.connection, "Sentinel", password);
        caller.map(drop).map_err(|error| login_error(&error))
    }

    fn hello(&mut self, arguments: &[Bytes]) -> Result<Reply, CommandError> {
        let resp3 = match arguments.first().map(|version| &version[..]) {
            None => self.resp3,
            Some(version @ (b"2" | b"3")) => version == b"3",
            Some(_) => return Err(CommandError::new("NOPROTO unsupported protocol version")),
        };
        if let Some([_, _, password]) =
            arguments.windows(3).find(|option| option[0].eq_ignore_ascii_case(b"auth"))
        {
            self.log_in(password)?;
        }
        self.resp3 = resp3;
        Ok(Reply::Map(vec![
            (bulk("server"), bulk("redis")),
            (bulk("version"), bulk(REDIS_VERSION)),
            (bulk("proto"), Reply::Integer(2 + i64::from(resp3))),
            (bulk("id"), Reply::Integer(self.socket.connection.id as i64)),
            (bulk("mode"), bulk("sentinel")),
            (bulk("modules"), Reply::Array(Vec::new())),
        ]))
    }

    fn change_subscriptions(&mut self, command: &str, names: &[Bytes]) -> Result<(), CommandError> {
        let is_pattern = command.starts_with('p');
        let is_removal = command.ends_with("unsubscribe");
        let mut names: Vec<Vec<u8>> = names.iter().map(|name| name.to_vec()).collect();
        let is_too_long = |name: &Vec<u8>| name.len() > MAX_NAME_BYTES;
        if !is_removal
            && (self.subscriptions.len() + names.len() > MAX_SUBSCRIPTIONS || names.iter().any(is_too_long))
        {
            return Err(CommandError::new("ERR too many subscriptions, or a name is too long")
                .with_kind(CommandErrorKind::Limit));
        }
        if names.is_empty() {
            names.extend(
                self.subscriptions
                    .iter()
                    .filter(|(kind, _)| *kind == is_pattern)
                    .map(|(_, name)| name.clone()),
            );
        }
        if names.is_empty() {
            self.push(vec![bulk(command), Reply::Nil, Reply::Integer(self.subscriptions.len() as i64)]);
        }
        for name in names {
            if is_removal {
                self.subscriptions.remove(&(is_pattern, name.clone()))
            } else {
                self.subscriptions.insert((is_pattern, name.clone()))
            };
            self.push(vec![
                bulk(command),
                Reply::Bytes(name.into()),
                Reply::Integer(self.subscriptions.len() as i64),
            ]);
        }
        Ok(())
    }

    fn deliver(&mut self, messages: &[String]) {
        for (is_pattern, name) in self.subscriptions.clone() {
            let header = match is_pattern {
                false if name == SWITCH_CHANNEL => vec![bulk("message")],
                true if glob::limited_to(MAX_MATCHING_STEPS)
                    .matches(&name, SWITCH_CHANNEL)
                    .unwrap_or(false) =>
                {
                    vec![bulk("pmessage"), Reply::Bytes(name.into())]
                }
                _ => continue,
            };
            for message in messages {
                self.push(
                    [&header[..], &[Reply::Bytes(SWITCH_CHANNEL.to_vec().into()), bulk(message)]].concat(),
                );
            }
        }
    }

    fn push(&mut self, elements: Vec<Reply>) {
        write_number(&mut self.output, if self.resp3 { b'>' } else { b'*' }, elements.len() as i64);
        elements.into_iter().for_each(|element| self.write(element));
    }

    fn write(&mut self, reply: Reply) {
        let mut encoder = Encoder::new(reply, self.resp3);
        while let Step::Bulk(bytes) = encoder.encode(&mut self.output, usize::MAX) {
            copy_bulk(&mut self.output, &bytes);
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all(&std::mem::take(&mut self.output)).await?;
        self.socket.flush().await
    }
}
