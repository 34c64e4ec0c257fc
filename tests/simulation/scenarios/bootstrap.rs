//! Servers that race to create a cluster, with the production [`decide`] in place of `node::founding`.
//!
//! Each step lets one server ask one peer, or act on a complete round of answers, so the answers of a round are from
//! different moments. Servers crash, lose their directories and fail to answer. At least one server keeps the
//! directory of a cluster that exists, because nothing can tell that a cluster existed once every copy of it
//! is gone.

use crate::runner::on_all_cores;
use catstore::internals::cluster::founding::{Announcement, Answer, Decision, DirectoryState, decide};
use catstore_client::error::{Error, ErrorCode};
use catstore_harness::Rng;
use std::collections::BTreeSet;

const FAULTY_STEPS: usize = 600;
const QUIET_STEPS: usize = 5000;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    SilenceIsEmpty,
}

#[derive(Default)]
struct Server {
    /// The UUID of the directory.
    uuid: u64,
    /// The cluster that the directory belongs to.
    cluster: Option<String>,
    process: Option<Process>,
}

#[derive(Default)]
struct Process {
    has_opened: bool,
    promise: Option<String>,
    answers: Vec<Answer>,
    /// The decision to create a cluster, or the masters' permission to join one, which is not on disk yet.
    pending: Option<String>,
}

impl Server {
    fn announce(&self, peers: &[String]) -> Option<Announcement> {
        let process = self.process.as_ref()?;
        let state = if !process.has_opened {
            DirectoryState::Unknown
        } else if let Some(cluster) = &self.cluster {
            DirectoryState::Member { cluster: cluster.clone(), masters: Vec::new(), origin: None }
        } else {
            DirectoryState::Empty {
                uuid: self.uuid.to_string(),
                promise: process.promise.clone(),
                is_quiet: true,
                copy_of: None,
            }
        };
        Some(Announcement { instance_id: 0, peers: peers.to_vec(), state })
    }
}

fn clusters(servers: &[Server]) -> BTreeSet<&String> {
    let pending = servers.iter().filter_map(|server| server.process.as_ref()?.pending.as_ref());
    servers.iter().filter_map(|server| server.cluster.as_ref()).chain(pending).collect()
}

fn simulate(seed: u64, bug: Bug) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let peers: Vec<String> = (0..3 + 2 * rng.below(2)).map(|number| number.to_string()).collect();
    // The last server is not in the list.
    let mut servers: Vec<_> =
        (0..=peers.len()).map(|_| Server { uuid: rng.next_u64(), ..Server::default() }).collect();
    let calm = 20 + rng.below(200);
    for step in 0..FAULTY_STEPS + QUIET_STEPS {
        let index = rng.below(servers.len() as u64) as usize;
        let [is_silent, crashes, loses_disk] =
            [calm / 8, calm, 2].map(|times| step < FAULTY_STEPS && rng.below(times) == 0);
        if crashes {
            let has_other_copy =
                (0..peers.len()).any(|other| other != index && servers[other].cluster.is_some());
            let server = &mut servers[index];
            server.process = None;
            if loses_disk && (server.cluster.is_none() || has_other_copy) {
                *server = Server { uuid: rng.next_u64(), ..Server::default() };
            }
        } else if servers[index].process.is_some() || step >= FAULTY_STEPS || rng.below(10) == 0 {
            advance(&mut servers, index, &peers, is_silent, bug);
        }
        if clusters(&servers).len() > 1 {
            return Err(format!("seed {seed}: there are two clusters after step {step}"));
        }
        if step >= FAULTY_STEPS && servers.iter().all(|server| server.cluster.is_some()) {
            return Ok(());
        }
    }
    Err(format!("seed {seed}: not every server has joined a cluster"))
}

/// Lets server `index` take one step.
fn advance(servers: &mut [Server], index: usize, peers: &[String], is_silent: bool, bug: Bug) {
    let next = servers[index].process.as_ref().map_or(0, |process| process.answers.len());
    let answer = if is_silent && next != index { None } else { servers[next].announce(peers) };
    let server = &mut servers[index];
    let Some(process) = &mut server.process else {
        server.process = Some(Process::default());
        return;
    };
    if !std::mem::replace(&mut process.has_opened, true) || server.cluster.is_some() {
        return;
    }
    if let Some(cluster) = process.pending.take() {
        return server.cluster = Some(cluster);
    }
    if let Some(peer) = peers.get(next) {
        return process
            .answers
            .push((peer.clone(), answer.ok_or_else(|| Error::new(ErrorCode::Unreachable, "no answer"))));
    }
    let mut answers = std::mem::take(&mut process.answers);
    if bug == Bug::SilenceIsEmpty {
        answers.retain(|(_, answer)| answer.is_ok());
    }
    match decide(&index.to_string(), peers, &answers) {
        Decision::Create(cluster) | Decision::Join { cluster, .. } => process.pending = Some(cluster),
        Decision::Promise(cluster) => process.promise = Some(cluster),
        Decision::Wait(_) | Decision::Refuse(_) => {}
    }
}

#[test]
#[ignore = "make test-all"]
fn servers_form_exactly_one_cluster() {
    on_all_cores(0..20_000, |seed| simulate(seed, Bug::None).unwrap());
}

#[test]
#[ignore = "make test-all"]
fn treating_silence_as_empty_is_detected() {
    let failure = (0..20_000).find_map(|seed| simulate(seed, Bug::SilenceIsEmpty).err());
    assert!(failure.is_some_and(|failure| failure.contains("two clusters")));
}
