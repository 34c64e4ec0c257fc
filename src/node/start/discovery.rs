//! How a server finds itself among its peers, and then its cluster. All functions block.

use crate::api::is_name_of;
use crate::cluster::founding::{Answer, DirectoryState, members};
use crate::cluster::messages::RegisterRequest;
use crate::error::{Error, ErrorCode, Result};
use crate::node::Node;
use crate::node::config::address::{self, host_of};
use crate::node::server::Server;
use crate::node::shared::founding::{ANSWER_TIMEOUT, Found, Wanted, ask, is_own, search};
use crate::node::shared::registration::{Waiter, is_rejection, register, register_request, union};
use crate::node::storage::bootstrap::join_master;
use crate::store::data_dir::DataDir;
use crate::store::identity::NodeKind;
use std::net::IpAddr;
use std::time::Duration;

/// A name that does not answer may be this server's own, while DNS has yet to learn its new IP address. After this long,
/// the server assumes that it is not.
const NAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the address to advertise: the peer that answers as this process, if there is one. `previous` is the address
/// that the data directory was last registered with.
pub fn find_own_address(node: &Node, server: &Server, port: u16, previous: Option<&str>) -> Result<String> {
    let (options, peers) = (&server.options.worker.node, &server.options.peers);
    let is_covered = |address: &str| node.check_certificate(address, 0).is_ok();
    let host_name = crate::system::host_name();
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let mut waiter = Waiter::new(node);
    while options.advertise.is_none() {
        let answers = ask(node, peers);
        match answers.iter().filter(|answer| is_own(answer)).collect::<Vec<_>>()[..] {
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
                && !server.options.worker.replace.as_ref().is_some_and(|lost| is_name_of(lost, address));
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
    let route =
        peers.iter().map(String::as_str).find(|peer| options.advertise.is_none() && address::resolves(peer));
    let address = options.advertised_address(port, route);
    let certified = node.tls.as_ref().filter(|_| options.advertise.is_none() && !is_covered(&address));
    Ok(certified.and_then(|tls| tls.first_name()).map_or(address, |name| address::join(&name, port)))
}

/// Returns the cluster that an empty server joins or creates.
pub fn find_cluster(node: &Node, server: &Server, wanted: &Wanted) -> Result<Found> {
    let alone = [node.address().to_owned()];
    let founders = if server.options.peers.is_empty() { &alone[..] } else { &server.options.peers };
    let found = search(node, node.address(), founders, wanted, &mut Waiter::new(node))?;
    if let (Found::Cluster { masters, .. }, Some(name)) = (&found, &server.options.worker.replace) {
        check_replaceable(node, name, &union(masters, founders), masters)?;
    }
    // The server will not help to create another cluster, even if this one falls silent.
    node.founding.set_state(DirectoryState::Unknown);
    Ok(found)
}

/// Rejects `--replace` with a name that is not among the `known` servers, or whose server runs. Waiting would evict that
/// server at its next restart. The option has no effect once this server is one of the `masters`.
fn check_replaceable(node: &Node, name: &str, known: &[String], masters: &[String]) -> Result<()> {
    if name.parse::<u32>().is_ok() || masters.iter().any(|master| master == node.address()) {
        return Ok(());
    }
    let named: Vec<String> = known.iter().filter(|address| is_name_of(name, address)).cloned().collect();
    let (detail, hint) = match members(&ask(node, &named)).next() {
        Some(_) => (format!("{name} is running"), "stop it first, or omit --replace and then drain it"),
        None if named.is_empty() => {
            (format!("there is no server {name} to replace"), "correct or omit --replace")
        }
        None => return Ok(()),
    };
    Err(Error::new(ErrorCode::Conflict, detail).hint(hint))
}

/// Initializes the empty directory of `master` as a member of `cluster`. Retries until that half stops.
pub fn join(
    node: &Node,
    master: &Node,
    dir: &mut DataDir,
    run_id: u64,
    cluster: &str,
    cache: usize,
) -> Result<()> {
    let mut waiter = Waiter::new(master);
    let wanted = Wanted::Cluster(cluster.to_owned());
    let request = RegisterRequest {
        cluster: Some(cluster.to_owned()),
        ..register_request(master, run_id, dir.identity())
    };
    while let Found::Cluster { masters, answers, .. } =
        search(node, node.address(), &[], &wanted, &mut waiter)?
    {
        let reason = match register(master, NodeKind::Master, &[], &masters, &request, ANSWER_TIMEOUT) {
            Ok(reply) => {
                dir.confirm_start()?;
                return join_master(dir, &reply, cache);
            }
            Err(error)
                if is_rejection(&error)
                    || matches!(error.code(), ErrorCode::NotReady | ErrorCode::DiskFull) =>
            {
                error.to_string()
            }
            Err(error) => describe_missing_quorum(cluster, &answers, node.address(), &error),
        };
        waiter.wait(&reason)?;
    }
    Err(Error::new(ErrorCode::Internal, "a server that wants to join was told to create a cluster"))
}

fn describe_missing_quorum(cluster: &str, answers: &[Answer], own_address: &str, error: &Error) -> String {
    let mut others =
        members(answers).filter(|(.., masters)| !masters.is_empty()).map(|(address, ..)| address.as_str());
    let survivor = others.find(|address| *address != own_address).unwrap_or(own_address);
    format!(
        "cannot join cluster {cluster} without a majority of its masters ({}); start the other servers, or, if a \
         majority has lost its data, run `catstore promote {survivor} --accept-data-loss`. If the \
         cluster was only just being created, start all servers with empty directories",
        error.detail()
    )
}

/// Fails if the peers belong to another cluster than this server. Returns whether one of them has confirmed the cluster.
pub fn check_peers_agree(node: &Node, server: &Server, own_cluster: &str, known: &[String]) -> Result<bool> {
    let mut answers = ask(node, &server.options.peers);
    answers.retain(|answer| !is_own(answer));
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
