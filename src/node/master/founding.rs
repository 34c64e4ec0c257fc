//! Decides whether a master with an empty data directory and no `--join` may create a cluster.
//!
//! Such a master is a *candidate*. It asks every address in `--master`, and creates a cluster only if none of them
//! belongs to one or is another candidate. A candidate answers as such before it starts to ask, and until it has a
//! cluster ID, so of two candidates that can reach each other, at least one sees the other. The one with the higher
//! instance ID then withdraws, and joins the cluster of the other.

use crate::api::ClusterView;
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::node::Node;
use crate::node::config::address;
use crate::node::peers::endpoints::{Identification, Standing};
use crate::parallel::parallel_map;
use crate::store::identity::NodeKind;
use std::error::Error as _;
use std::io;
use std::time::Duration;

const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for nodes that are starting.
const DECISION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NEW_CLUSTER_HINT: &str = "to create a separate cluster, omit --master and unset CATSTORE_MASTER";

/// What a candidate does after a round of answers.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Create,
    /// Join through these masters.
    Join(Vec<String>),
    /// Ask again, because the node at this address is starting or does not respond.
    Wait(String),
    /// Leave the creation to the candidate at this address.
    Withdraw(String),
}

/// Returns the masters to join, or no addresses if this master may create a cluster. Blocks.
pub fn masters_to_join(node: &Node, addresses: &[String]) -> Result<Vec<String>> {
    let instance_id = node.info().map_or(0, |info| info.instance_id);
    let (mut backoff, mut creator) = (Backoff::up_to(POLL_INTERVAL).within(DECISION_TIMEOUT), None);
    loop {
        let replies = parallel_map(addresses, |address| {
            node.peers.identify(NodeKind::Master, address, IDENTIFY_TIMEOUT)
        });
        let answers: Vec<_> = addresses.iter().map(String::as_str).zip(replies).collect();
        let awaited = match decide(node.address(), instance_id, &answers)? {
            Decision::Join(masters) => return Ok(masters),
            Decision::Create => match &creator {
                None => {
                    for error in answers.iter().filter_map(|(_, answer)| answer.as_ref().err()) {
                        log::warn!("creating a new cluster, although a node did not answer: {error}");
                    }
                    return Ok(Vec::new());
                }
                Some(creator) => String::clone(creator),
            },
            Decision::Wait(address) => address,
            Decision::Withdraw(address) => {
                *node.standing.lock() = Standing::Joining;
                creator.insert(address).clone()
            }
        };
        if node.is_stopping() || !backoff.sleep() {
            let detail =
                format!("cannot tell whether a cluster exists: {awaited} is starting or does not respond");
            return Err(Error::new(ErrorCode::Unreachable, detail).hint("check that node, then retry"));
        }
    }
}

/// Decides for the candidate with `instance_id` at `own_address`.
fn decide(
    own_address: &str,
    instance_id: u64,
    answers: &[(&str, Result<Identification>)],
) -> Result<Decision> {
    let (mut members, mut decision, mut unidentified) = (Vec::new(), Decision::Create, None);
    let mut is_listed = answers.iter().any(|(address, _)| *address == own_address);
    for (address, answer) in answers.iter().filter(|(address, _)| *address != own_address) {
        let Identification { view, info, standing, .. } = match answer {
            Ok(identification) => identification,
            Err(error) => {
                match error.source().and_then(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind)
                {
                    // A process accepts connections there, but is paused or overloaded.
                    Some(io::ErrorKind::TimedOut) if decision == Decision::Create => {
                        decision = Decision::Wait((*address).to_owned());
                    }
                    // Only a failure of the connection itself means that nothing answers at the address.
                    Some(_) => {}
                    None => unidentified = Some((address, error)),
                }
                continue;
            }
        };
        let other_id = info.as_ref().map(|info| info.instance_id);
        match standing {
            _ if other_id == Some(instance_id) => is_listed = true,
            Standing::Joining => {}
            Standing::Member if !view.cluster.is_empty() => members.push((*address, view)),
            Standing::Candidate if other_id.is_some_and(|other| other < instance_id) => {
                decision = Decision::Withdraw((*address).to_owned());
            }
            Standing::Opening | Standing::Candidate | Standing::Member => {
                if decision == Decision::Create {
                    decision = Decision::Wait((*address).to_owned());
                }
            }
        }
    }
    if let Some((address, view)) = members.iter().max_by_key(|(_, view)| view.version()) {
        if let Some((other, _)) = members.iter().find(|(_, other)| other.cluster != view.cluster) {
            let detail = format!("{address} and {other} belong to different clusters");
            return Err(Error::new(ErrorCode::Conflict, detail)
                .hint("pass the address of a master of the right cluster to --join"));
        }
        return rejoin(own_address, is_listed, address, view).map(Decision::Join);
    }
    match unidentified {
        None => Ok(decision),
        Some((address, error)) => {
            let detail = format!("not creating a cluster, because {address} may belong to one: {error}");
            Err(Error::new(ErrorCode::Conflict, detail).hint(NEW_CLUSTER_HINT))
        }
    }
}

/// Returns the other masters of the cluster in `view`, which the node at `member` supplied. A master joins unasked
/// only if that cluster or its own `--master` names it: the variable may just be set for client commands.
fn rejoin(own_address: &str, is_listed: bool, member: &str, view: &ClusterView) -> Result<Vec<String>> {
    let others: Vec<String> = view.masters.iter().filter(|master| *master != own_address).cloned().collect();
    let refuse = |hint: String| {
        let detail = format!("the data directory is empty, but {member} belongs to cluster {}", view.cluster);
        Err(Error::new(ErrorCode::Conflict, detail).hint(format!("{hint}; {NEW_CLUSTER_HINT}")))
    };
    if others.is_empty() {
        let port = address::split(own_address).1.unwrap_or_default();
        return refuse(format!(
            "restore the data directory of its only master, or run: catstore master {port} --recover {member}"
        ));
    }
    if !is_listed && others.len() == view.masters.len() {
        return refuse(format!("to add this master to it, pass --join {}", others.join(",")));
    }
    Ok(others)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::NodeInfo;

    fn answer(
        standing: Standing,
        instance_id: u64,
        cluster: &str,
        masters: &[&str],
    ) -> Result<Identification> {
        let masters = masters.iter().map(|master| (*master).to_owned()).collect();
        let info = NodeInfo { address: String::new(), data: "/d".into(), uuid: "u".into(), instance_id };
        let view = ClusterView { cluster: cluster.into(), masters, ..ClusterView::default() };
        Ok(Identification {
            view,
            info: Some(info),
            standing,
            kind: NodeKind::Master,
            is_half: false,
            has_leader: false,
        })
    }

    #[test]
    fn cluster_is_created_only_if_no_address_may_belong_to_one() {
        let decide = |answers: Vec<Result<Identification>>| {
            let answers: Vec<_> = ["b:1", "c:1"].into_iter().zip(answers).collect();
            decide("a:1", 5, &answers).map_err(|error| error.to_string())
        };
        let empty = |standing, instance_id| answer(standing, instance_id, "", &[]);
        let member = |cluster, masters| answer(Standing::Member, 9, cluster, masters);
        let silent =
            || Err(Error::new(ErrorCode::Unreachable, "down").cause(std::io::Error::other("refused")));
        let rejected = || Err(Error::new(ErrorCode::Unauthorized, "wrong token"));
        let (b, itself) = (|| "b:1".to_owned(), || empty(Standing::Candidate, 5));

        assert_eq!(decide(vec![silent(), itself()]), Ok(Decision::Create));
        let paused =
            Error::new(ErrorCode::Unreachable, "slow").cause(io::Error::from(io::ErrorKind::TimedOut));
        assert_eq!(decide(vec![Err(paused), silent()]), Ok(Decision::Wait(b())));
        assert_eq!(decide(vec![empty(Standing::Joining, 1)]), Ok(Decision::Create));
        assert_eq!(decide(vec![empty(Standing::Candidate, 1)]), Ok(Decision::Withdraw(b())));
        for standing in [Standing::Opening, Standing::Candidate, Standing::Member] {
            assert_eq!(decide(vec![empty(standing, 9)]), Ok(Decision::Wait(b())));
        }
        assert_eq!(decide(vec![member("x", &["a:1", "b:1"]), rejected()]), Ok(Decision::Join(vec![b()])));
        assert_eq!(decide(vec![member("x", &["b:1"]), itself()]), Ok(Decision::Join(vec![b()])));
        for (answers, expected) in [
            (vec![member("x", &["b:1"])], "--join b:1"),
            (vec![member("x", &["a:1"])], "--recover b:1"),
            (vec![member("x", &["a:1", "b:1"]), member("y", &["c:1"])], "different clusters"),
            (vec![rejected(), silent()], "wrong token"),
        ] {
            let message = decide(answers).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }
}
