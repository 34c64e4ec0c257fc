//! How a node finds its own name, and then its cluster. All functions block.

use super::name::known_members;
use crate::api::is_name_of;
use crate::cluster::founding::{Answer, DirectoryState, errors_in, members};
use crate::cluster::topology::Topology;
use crate::cluster::waiting::{Cause, Wait, is_refusal};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::address::{self, check_same_scope, host_of};
use crate::node::config::{Mode, NodeOptions};
use crate::node::shared::Shared;
use crate::node::shared::founding::{Found, Wanted, ask, is_own, search};
use crate::node::shared::registration::{Waiter, union};
use crate::store::data_dir::DataDir;
use crate::store::identity;
use std::net::IpAddr;
use std::time::Duration;

const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A name that does not answer may be this server's own, while DNS has yet to learn its new IP address. After
/// this long, the server assumes that it is not.
const NAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the address to advertise. `previous` is the one that the data directory was last used with.
pub fn find_own_address(shared: &Shared, port: u16, previous: Option<&str>) -> Result<String> {
    let options = &shared.options;
    if shared.is_server() {
        return find_among_peers(shared, port, previous);
    }
    let address = options.advertised_address(port, options.peers.first().map(String::as_str));
    if options.worker.is_some() {
        for master in &options.peers {
            check_same_scope(&address, master)?;
        }
    }
    Ok(address)
}

/// Returns the address of a server: the peer that answers as this process, if there is one.
fn find_among_peers(shared: &Shared, port: u16, previous: Option<&str>) -> Result<String> {
    let options = &shared.options;
    let peers = &options.peers;
    let is_covered = |address: &str| shared.check_certificate(address, 0).is_ok();
    let host_name = crate::system::host_name();
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let mut waiter = Waiter::new(shared);
    while options.advertise.is_none() {
        let answers = ask(shared, peers);
        match answers.iter().filter(|answer| is_own(shared, answer)).collect::<Vec<_>>()[..] {
            [] => {}
            [(address, _)] => return Ok(address.clone()),
            [(first, _), (second, _), ..] => {
                let detail = format!("the peers {first} and {second} are both this server");
                return Err(Error::new(ErrorCode::Usage, detail).hint("list each server once in --peers"));
            }
        }
        let mut silent =
            answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().err()?)));
        let may_be_own = |address: &String| {
            let host = host_of(address);
            let is_likely = first_label(host) == first_label(&host_name) || previous == Some(address);
            let is_possible = host.parse::<IpAddr>().is_err()
                && !address::is_loopback(host)
                && previous.is_none()
                && !replaced(options).is_some_and(|lost| is_name_of(lost, address));
            let has_members = members(&answers).next().is_some();
            address::split(address).1 == Some(port)
                && (is_likely && !address::is_loopback(host) && host.parse::<IpAddr>().is_err()
                    || is_possible
                        && is_covered(address)
                        && (!has_members || waiter.elapsed() < NAME_TIMEOUT))
        };
        let Some((address, error)) = silent.find(|(address, _)| may_be_own(address)) else { break };
        let mut wait =
            Wait::for_peers(&format!("this server must find out whether it is {address}"), &[error]);
        if wait.cause == Cause::Peers {
            wait = wait.remedy(
                "start that peer, or give this server its name with --advertise (CATSTORE_ADVERTISE)",
            );
        }
        waiter.wait(wait)?;
    }
    let route =
        peers.iter().map(String::as_str).find(|peer| options.advertise.is_none() && address::resolves(peer));
    let address = options.advertised_address(port, route);
    if options.advertise.is_none()
        && !is_covered(&address)
        && let Some(name) = options.tls.as_ref().and_then(|tls| tls.first_name())
    {
        return Ok(address::join(&name, port));
    }
    Ok(address)
}

/// Returns the name or index of the worker that this node replaces.
fn replaced(options: &NodeOptions) -> Option<&str> {
    options.worker.as_ref()?.replace.as_deref()
}

/// Returns the cluster that a node without one joins or creates, or `None` if it simply registers with its peers.
///
/// `empty_dir` is that of the node's master. `original` is the topology of the cluster to copy, if this node has it.
pub fn find_cluster(
    shared: &Shared,
    empty_dir: Option<&DataDir>,
    original: Option<&Topology>,
) -> Result<Option<Found>> {
    let options = &shared.options;
    let wanted = match (&options.cluster_id, &options.from_cluster) {
        (Some(lost), None) if options.awaits_restore => Wanted::SuccessorOf(lost.clone()),
        (Some(cluster), _) => Wanted::Cluster(cluster.clone()),
        (None, Some(original)) => Wanted::CopyOf(original.clone()),
        (None, None) if !shared.is_server() && !options.peers.is_empty() => {
            shared.founding.set_state(DirectoryState::Joining);
            return Ok(None);
        }
        (None, None) => Wanted::Any,
    };
    if options.master.is_none() {
        shared.founding.set_state(DirectoryState::Joining);
    } else if !matches!(wanted, Wanted::Cluster(_)) {
        // Two copies of the same snapshots must not arrive at the same ID.
        let uuid = match empty_dir {
            Some(dir) => dir.identity().uuid.clone(),
            None => identity::random_id()?,
        };
        let version = original.map(Topology::version).unwrap_or_default();
        shared.founding.set_empty(uuid, options.from_cluster.clone().map(|cluster| (cluster, version)));
    }
    let found = match options.mode() {
        Mode::Server => search_as_server(shared, &wanted)?,
        Mode::Master => search_as_master(shared, &wanted, original)?,
        Mode::Worker => search(shared, shared.address(), &options.peers, &wanted, &mut Waiter::new(shared))?,
    };
    // `--cluster-id` may name any cluster, but the directory can pass only to a copy of its own.
    if let Found::Cluster { cluster, answers, .. } = &found
        && let Some(original) = original
        && !has_copy_of(answers, &original.cluster)
    {
        let detail = format!("cluster {cluster} is not a copy of {}", original.cluster);
        return Err(Error::new(ErrorCode::Conflict, detail).hint("correct or omit --cluster-id"));
    }
    // The node will not help to create another cluster, even if this one falls silent.
    shared.founding.set_state(DirectoryState::Unknown);
    Ok(Some(found))
}

/// Returns whether one of `answers` is from a member of a copy of `cluster`.
fn has_copy_of(answers: &[Answer], cluster: &str) -> bool {
    let mut states = answers.iter().flat_map(|(_, answer)| answer).map(|announcement| &announcement.state);
    states.any(
        |state| matches!(state, DirectoryState::Member { origin: Some(origin), .. } if origin == cluster),
    )
}

fn search_as_server(shared: &Shared, wanted: &Wanted) -> Result<Found> {
    let alone = [shared.address().to_owned()];
    let founders = if shared.options.peers.is_empty() { &alone[..] } else { &shared.options.peers };
    let found = search(shared, shared.address(), founders, wanted, &mut Waiter::new(shared))?;
    if let Found::Cluster { masters, .. } = &found
        && let Some(name) = replaced(&shared.options)
    {
        check_replaceable(shared, name, &union(masters, founders), masters)?;
    }
    Ok(found)
}

/// Asks the nodes in `--join` or `--master`. If this master is one of them, a new cluster needs all of them.
/// Otherwise, it needs none of those in `--master`, because the variable may just be set for client commands.
fn search_as_master(shared: &Shared, wanted: &Wanted, original: Option<&Topology>) -> Result<Found> {
    let listed = &shared.founding.peers;
    let own_answer = ask(shared, listed).into_iter().find(|answer| is_own(shared, answer));
    let is_listed = own_answer.is_some();
    let own_address = own_answer.map_or_else(|| shared.address().to_owned(), |(address, _)| address);
    let is_invited = is_listed || !shared.options.peers.is_empty();
    // Only founders compare their snapshots, and the others give up theirs.
    if !is_invited && original.is_some_and(|original| original.masters.len() > 1) {
        let detail = "the original has other masters, whose directories may be newer";
        let hint =
            format!("give every master of the copy the same --join, which lists them all, {own_address} too");
        return Err(Error::new(ErrorCode::Usage, detail).hint(hint));
    }
    let founders = if is_invited { listed } else { std::slice::from_ref(&own_address) };
    let mut waiter = Waiter::new(shared);
    loop {
        let found = search(shared, &own_address, founders, wanted, &mut waiter)?;
        match &found {
            Found::Cluster { answers, .. } if !may_rejoin(shared.address(), is_invited, answers)? => {
                waiter.wait(Wait::new(Cause::Startup, "the members are starting"))?
            }
            Found::Cluster { .. } | Found::Nothing(_) => return Ok(found),
        }
    }
}

/// Returns whether the members among `answers` know their masters yet. Fails unless there are other masters,
/// and this one was told to join or has been one of them.
fn may_rejoin(own_address: &str, is_invited: bool, answers: &[Answer]) -> Result<bool> {
    let known = members(answers)
        .filter(|(.., masters)| !masters.is_empty())
        .max_by_key(|(.., masters)| masters.len());
    let Some((member, cluster, masters)) = known else { return Ok(false) };
    let hint = if masters == &[own_address] {
        let port = address::split(own_address).1.unwrap_or_default();
        format!(
            "restore the data directory of its only master, or run: catstore master {port} --recover {member}"
        )
    } else if !is_invited && !masters.iter().any(|master| master == own_address) {
        format!("to add this master to it, pass --join {}", masters.join(","))
    } else {
        return Ok(true);
    };
    Err(Error::new(
        ErrorCode::Conflict,
        format!("the data directory is empty, but {member} belongs to cluster {cluster}"),
    )
    .hint(format!(
        "{hint}; to create a separate cluster, stop that node, or use another port without CATSTORE_MASTER"
    )))
}

/// Rejects `--replace` with a name that is not among the `known` servers, or whose server runs. Waiting would
/// evict that server at its next restart. The option has no effect once this server is one of the `masters`.
fn check_replaceable(shared: &Shared, name: &str, known: &[String], masters: &[String]) -> Result<()> {
    if name.parse::<u32>().is_ok() || masters.iter().any(|master| master == shared.address()) {
        return Ok(());
    }
    let named: Vec<String> = known.iter().filter(|address| is_name_of(name, address)).cloned().collect();
    let (detail, hint) = match members(&ask(shared, &named)).next() {
        Some(_) => (format!("{name} is running"), "stop it first, or omit --replace and then drain it"),
        None if named.is_empty() => {
            (format!("there is no server {name} to replace"), "correct or omit --replace")
        }
        None => return Ok(()),
    };
    Err(Error::new(ErrorCode::Conflict, detail).hint(hint))
}

/// Fails if the peers belong to another cluster than this node. Returns whether one of them has confirmed the cluster.
/// `cached` is the topology that the node remembers.
///
/// A server waits while most nodes reject it. Either it has no quorum, or they are another cluster that it cannot ask.
pub fn check_peers_agree(shared: &Shared, own_cluster: &str, cached: &Topology) -> Result<bool> {
    let known = known_members(cached);
    // The machine of a former member may have another use by now.
    let has_left = |address: &String| {
        !known.contains(address) && cached.workers.values().any(|entry| entry.address == *address)
    };
    let node_count = union(&known, &shared.options.peers).len();
    let mut waiter = Waiter::new(shared);
    loop {
        let answers = ask(shared, &shared.options.peers);
        let mut current = answers.clone();
        current.retain(|(address, _)| !has_left(address));
        let mut refusals = errors_in(&current);
        refusals.retain(|error| is_refusal(error));
        if !shared.is_server() || 2 * refusals.len() <= node_count {
            return check_answers(shared, own_cluster, &known, answers);
        }
        waiter.wait(Wait::for_peers("this server needs its peers", &refusals))?;
    }
}

/// Judges one round of `answers` for [`check_peers_agree`].
fn check_answers(
    shared: &Shared,
    own_cluster: &str,
    known: &[String],
    mut answers: Vec<Answer>,
) -> Result<bool> {
    let options = &shared.options;
    answers.retain(|answer| !is_own(shared, answer));
    if answers.is_empty() || members(&answers).any(|(_, cluster, _)| cluster == own_cluster) {
        return Ok(true);
    }
    let Some((address, cluster, _)) = members(&answers).next() else { return Ok(false) };
    // A single stranger at the address of a member is more likely to be misplaced than this node is.
    if members(&answers).count() == 1 && known.contains(address) {
        return Ok(false);
    }
    let data = options.data.display();
    let detail =
        format!("{data} belongs to cluster {own_cluster}, but {address} belongs to cluster {cluster}");
    let mut hint = format!("correct {}, or join them with an empty --data", options.mode().peers_option());
    if has_copy_of(&answers, own_cluster) {
        hint = format!("that is a copy; to take part in it, add --from-cluster {own_cluster}");
    } else if shared.is_server() && known.len() == 1 {
        hint = format!(
            "this server was first started without its peers, and has created a cluster of its own; to join theirs \
             without its keys, move {data} away and start it again; to keep its keys, do that on the others instead"
        );
    } else if options.master.is_none() {
        hint += &format!(
            "; if the master has lost its data, start this worker with its previous --master, and then a \
             master at that \
             address with --recover {} --data EMPTY_DIR",
            shared.address()
        );
    }
    Err(Error::new(ErrorCode::Conflict, detail).hint(hint))
}

/// Stops the node if its peers, none of which has answered so far, turn out to belong to another cluster.
pub fn keep_checking_peers(shared: &Shared, known: &[String]) {
    let Some(cluster) = shared.peers.cluster() else { return };
    while !shared.is_stopping() {
        std::thread::sleep(PEER_CHECK_INTERVAL);
        match check_answers(shared, cluster, known, ask(shared, &shared.options.peers)) {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => return shared.fail(error),
        }
    }
}
