//! How a server finds itself among its peers, and then its cluster. All functions block.

use super::{Server, announce};
use crate::cluster::founding::{Answer, Decision, DirectoryState, decide, members};
use crate::cluster::messages::RegisterRequest;
use crate::error::{Error, ErrorCode, Result};
use crate::node::Node;
use crate::node::config::address::{self, host_of};
use crate::node::peers::endpoints::Standing;
use crate::node::peers::registration::{Waiter, is_rejection, register, register_request, union};
use crate::node::storage::bootstrap::{bootstrap_master, join_master};
use crate::parallel::parallel_map;
use crate::stderr;
use crate::store::data_dir::DataDir;
use crate::store::identity::NodeKind;
use std::net::IpAddr;
use std::time::{Duration, Instant};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A name that does not answer may be this server's own, while DNS has yet to learn its new IP address. After this long,
/// the server assumes that it is not.
const NAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server with the wrong list of peers keeps answering, so that the others can report the problem too.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// Asks `addresses` for their announcements.
pub fn ask(node: &Node, addresses: &[String]) -> Vec<Answer> {
    let answers = parallel_map(addresses, |address| match address == node.address() {
        true => Ok(announce(node)),
        false => node.peers.announcement(address, ANSWER_TIMEOUT),
    });
    addresses
        .iter()
        .cloned()
        .zip(answers.into_iter().map(|answer| answer.map_err(|error| error.to_string())))
        .collect()
}

/// Returns the address to advertise: the peer that answers as this process, if there is one. `previous` is the address
/// that the data directory was last registered with.
pub fn find_own_address(node: &Node, server: &Server, port: u16, previous: Option<&str>) -> Result<String> {
    let (options, peers) = (&server.options.worker.node, &server.options.peers);
    let is_covered = |address: &str| node.check_certificate(address, 0).is_ok();
    let host_name =
        std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned();
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let mut waiter = Waiter::new(node);
    while options.advertise.is_none() {
        let answers = ask(node, peers);
        let is_own =
            |(_, answer): &&Answer| answer.as_ref().is_ok_and(|own| own.instance_id == server.instance_id);
        match answers.iter().filter(is_own).collect::<Vec<_>>()[..] {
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
            let is_possible =
                host.parse::<IpAddr>().is_err() && !address::is_loopback(host) && previous.is_none();
            let has_members = members(&answers).next().is_some();
            address::split(address).1 == Some(port)
                && (is_likely && !address::is_loopback(host) && host.parse::<IpAddr>().is_err()
                    || is_possible
                        && is_covered(address)
                        && (!has_members || waiter.elapsed() < NAME_TIMEOUT))
        };
        let Some((address, error)) = silent.find(|(address, _)| may_be_own(address)) else { break };
        waiter.wait(&format!(
            "cannot tell whether this server is {address} ({error}); pass --advertise to say what its name is"
        ))?;
    }
    let address = options
        .advertised_address(port, peers.iter().map(String::as_str).find(|peer| address::resolves(peer)));
    let certified = node.tls.as_ref().filter(|_| options.advertise.is_none() && !is_covered(&address));
    Ok(certified.and_then(|tls| tls.first_name()).map_or(address, |name| address::join(&name, port)))
}

/// Initializes the empty directory of `master`, as a member of an existing cluster or else of a new one. Retries until the
/// server stops.
pub fn create_or_join(
    node: &Node,
    server: &Server,
    master: &Node,
    dir: &mut DataDir,
    run_id: u64,
) -> Result<()> {
    let (own_address, cache) = (node.address(), server.options.master.node.cache);
    let peers =
        if server.options.peers.is_empty() { &[own_address.to_owned()][..] } else { &server.options.peers };
    let (mut waiter, mut refused_at) = (Waiter::new(node), None);
    loop {
        let known = union(&node.view().masters, &Vec::from_iter(server.recent_contacts().pop()));
        let mut answers = ask(node, &union(peers, &union(&known, &[own_address.to_owned()])));
        // A server whose worker has a cluster ignores all others.
        if let Some(own) = server.cluster() {
            let is_own = |state: &DirectoryState| matches!(state, DirectoryState::Member { cluster, .. } if *cluster == own);
            answers.retain(|(_, answer)| answer.as_ref().is_ok_and(|answer| is_own(&answer.state)));
        }
        let decision = decide(own_address, peers, &answers);
        refused_at.take_if(|_| !matches!(decision, Decision::Refuse(_)));
        let reason = match decision {
            Decision::Create(cluster) => {
                log::info!("creating cluster {cluster}");
                return bootstrap_master(dir, own_address, Some((cluster, peers.len())), cache);
            }
            Decision::Join { cluster, masters } => {
                *master.standing.lock() = Standing::Joining;
                let request = register_request(master, run_id, dir.identity());
                let request = RegisterRequest { cluster: Some(cluster.clone()), ..request };
                match register(master, NodeKind::Master, &[], &masters, &request, ANSWER_TIMEOUT) {
                    Ok(reply) => {
                        reply.note.iter().for_each(|note| stderr::write(format!("{note}\n")));
                        dir.confirm_start()?;
                        return join_master(dir, &reply, cache);
                    }
                    Err(error) if is_rejection(&error) => error.to_string(),
                    Err(error) => describe_missing_quorum(&cluster, &answers, own_address, &error),
                }
            }
            Decision::Promise(cluster) => {
                if let DirectoryState::Empty { promise, .. } = &mut *server.state.lock() {
                    *promise = Some(cluster);
                }
                continue;
            }
            Decision::Refuse(reason)
                if refused_at.get_or_insert_with(Instant::now).elapsed() > REFUSAL_DELAY =>
            {
                return Err(Error::new(ErrorCode::Usage, reason).hint("give every server the same --peers"));
            }
            Decision::Wait(reason) | Decision::Refuse(reason) => reason,
        };
        waiter.wait(&reason)?;
    }
}

fn describe_missing_quorum(cluster: &str, answers: &[Answer], own_address: &str, error: &Error) -> String {
    let mut others = members(answers).map(|(address, ..)| address.as_str());
    let survivor = others.find(|address| *address != own_address).unwrap_or(own_address);
    format!(
        "cannot join cluster {cluster} without a majority of its masters ({}); start the other servers, or, if a \
         majority has lost its data, restart the server at {survivor} with: catstore server --recover. If the \
         cluster was only just being created, start all servers with empty directories",
        error.detail()
    )
}

/// Fails if the peers belong to another cluster than this server. Returns whether one of them has confirmed the cluster.
pub fn check_peers_agree(node: &Node, server: &Server, own_cluster: &str, known: &[String]) -> Result<bool> {
    let mut answers = ask(node, &server.options.peers);
    answers.retain(|(_, answer)| answer.as_ref().is_ok_and(|other| other.instance_id != server.instance_id));
    let (same, foreign): (Vec<_>, Vec<_>) =
        members(&answers).partition(|(_, cluster, _)| *cluster == own_cluster);
    // A single stranger at the address of a member is more likely to be misplaced than this server is.
    match foreign.first() {
        Some((address, cluster, _)) if same.is_empty() && (foreign.len() > 1 || !known.contains(address)) => {
            let data = server.options.data.display();
            let detail = format!(
                "{data} belongs to cluster {own_cluster}, but {address} belongs to cluster {cluster}"
            );
            Err(Error::new(ErrorCode::Conflict, detail)
                .hint("correct --peers, or join them with an empty --data"))
        }
        _ => Ok(!same.is_empty() || server.options.peers.is_empty()),
    }
}
