//! What the client knows of the cluster, and which nodes it asks for a request, in which order.

use super::Client;
use super::http::{AttemptError, NodeRequest};
use crate::cluster::view::{ClusterView, GroupView, MemberView};
use crate::error::{Error, ErrorCode, Result};
use parking_lot::MutexGuard;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::http::Method;

/// A node that gave no answer is asked last for so long.
const SUSPICION: Duration = Duration::from_secs(10);
/// Routes that are old are asked for anew at most once in this time.
const RENEWAL: Duration = Duration::from_millis(200);
/// A node that lives answers `GET /cluster`, and what else it has in memory, within this time.
pub(super) const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// What is known of the cluster.
#[derive(Default)]
pub(super) struct RoutingTable {
    view: Arc<ClusterView>,
    /// The address that led to the view: it may help where the view's addresses do not.
    contact: String,
    /// Nodes that gave no answer, and since when.
    suspects: Vec<(String, Instant)>,
    /// When routes were last asked for.
    renewed: Option<Instant>,
}

/// What a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target<'a> {
    /// The group that owns a key; any other node forwards.
    Key(&'a [u8]),
    /// Any member of the group that owns a key.
    Replica(&'a [u8]),
    /// A group by its id; any other node forwards.
    Group(u32),
    /// Any node.
    Any,
    /// The master that leads.
    Masters,
}

/// The nodes to ask, best first.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Candidates {
    pub addresses: Vec<String>,
    /// How many of them, from the front, are members of the owning group.
    pub member_count: usize,
}

impl RoutingTable {
    fn is_suspect(&self, address: &String) -> bool {
        self.suspects.iter().any(|(suspect, since)| suspect == address && since.elapsed() < SUSPICION)
    }

    fn nodes(&self, target: Target<'_>, seeds: &[String]) -> Candidates {
        let view = &self.view;
        let group = match target {
            Target::Key(key) | Target::Replica(key) => view.group_of_key(key),
            Target::Group(group) => view.group(group),
            Target::Any | Target::Masters => None,
        };
        let mut members: Vec<&MemberView> = group.iter().flat_map(|group| &group.members).collect();
        let leader = group.and_then(GroupView::preferred_member).map(|member| member.index);
        members.sort_by_key(|member| {
            let (leads, is_near) = (leader == Some(member.index), seeds.contains(&member.address));
            let preferred = match target {
                // One that was named may be on the same machine; the others have less to do than the leader.
                Target::Replica(_) => (!is_near, !member.voter, leads),
                _ => (!leads, false, false),
            };
            (self.is_suspect(&member.address), preferred)
        });
        let mut others: Vec<&String> = view.masters.iter().collect();
        if target != Target::Masters {
            let groups = view.groups.iter().filter(|other| group.is_none_or(|own| own.group != other.group));
            others.extend(groups.flat_map(|group| &group.members).map(|member| &member.address));
            others.extend(Some(&self.contact).filter(|contact| !contact.is_empty()));
        }
        others.sort_by_key(|address| self.is_suspect(address));
        let count = members.len();
        let members = members.into_iter().map(|member| &member.address);
        Candidates { addresses: members.chain(others).cloned().collect(), member_count: count }
    }
}

impl Client {
    /// Learns the routes from the first node that answers before `end`.
    ///
    /// Errors: `NoMajority` if that only begins to start, and does not know its cluster yet; `Unreachable`. The routes stay as they are.
    pub(super) fn refresh_routes(&self, end: Instant) -> Result<()> {
        let mut nodes = self.candidates(Target::Any).addresses;
        nodes.extend_from_slice(&self.seeds);
        let mut refused = None;
        for node in nodes {
            let wait = end.saturating_duration_since(Instant::now()).min(METADATA_TIMEOUT);
            if wait.is_zero() {
                break;
            }
            match self.ask(&node, wait) {
                Ok(view) => {
                    let mut routes = self.routes();
                    if view.version() >= routes.view.version() {
                        (routes.view, routes.contact) = (Arc::new(view), node);
                    }
                    return Ok(());
                }
                Err(failure) if failure.no_response => log::debug!("{}", failure.error),
                Err(failure) => refused = refused.or(Some(failure.error)),
            }
        }
        Err(refused.unwrap_or_else(|| {
            let detail = format!("no node answers at {}", self.seeds.join(", "));
            Error::new(ErrorCode::Unreachable, detail).hint(
                "start it again, or name another node with --master ADDR; a new cluster begins with `catstore master 3000`",
            )
        }))
    }

    fn ask(&self, address: &str, wait: Duration) -> Result<ClusterView, AttemptError> {
        let sent = self.send(address, &NodeRequest::idempotent(Method::GET, "/cluster"), wait);
        self.record_attempt(address, sent.as_ref().is_err_and(|failure| failure.no_response));
        let view: ClusterView = sent?.json()?;
        if view.cluster.is_empty() {
            return Err(
                Error::new(ErrorCode::NoQuorum, format!("{address} starts, and has no cluster yet")).into()
            );
        }
        Ok(view)
    }

    /// Remembers for a while that a node gave no answer, or forgets it when it gave one.
    pub(super) fn record_attempt(&self, address: &str, is_silent: bool) {
        let suspects = &mut self.routes().suspects;
        suspects.retain(|(suspect, since)| suspect != address && since.elapsed() < SUSPICION);
        if is_silent {
            suspects.push((address.to_owned(), Instant::now()));
        }
    }

    /// True if a node has answered by newer routes than the known ones, and it is time to ask for them.
    pub(super) fn should_refresh_routes(&self, epoch: Option<u64>) -> bool {
        let mut routes = self.routes();
        let is_due = routes.renewed.is_none_or(|at| at.elapsed() >= RENEWAL);
        let is_outdated = epoch.is_some_and(|epoch| epoch > routes.view.epoch) && is_due;
        if is_outdated {
            routes.renewed = Some(Instant::now());
        }
        is_outdated
    }

    pub(super) fn candidates(&self, target: Target<'_>) -> Candidates {
        self.routes().nodes(target, &self.seeds)
    }

    /// The cluster as it was last heard of.
    pub fn cached_view(&self) -> Arc<ClusterView> {
        self.routes().view.clone()
    }

    /// The node that the view is from.
    pub(super) fn contact_address(&self) -> String {
        self.routes().contact.clone()
    }

    /// A poisoned lock only means that another thread panicked: routes are a cache and always whole.
    fn routes(&self) -> MutexGuard<'_, RoutingTable> {
        self.routes.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::slots::SlotTable;

    fn member(index: u32) -> MemberView {
        MemberView {
            index,
            address: format!("w{index}:1"),
            voter: true,
            vote_eligible: true,
            data: String::new(),
        }
    }

    fn routes() -> RoutingTable {
        let view = ClusterView {
            masters: vec!["m:1".into()],
            groups: vec![
                GroupView::new(0, Some(2), vec![member(0), member(2)]),
                GroupView::new(1, None, vec![member(1)]),
            ],
            slots: SlotTable::with_single_owner(0),
            ..ClusterView::default()
        };
        RoutingTable { view: Arc::new(view), contact: "s:1".into(), ..RoutingTable::default() }
    }

    #[test]
    fn the_owner_is_asked_first_then_whoever_forwards() {
        let routes = routes();
        let nodes = |target| routes.nodes(target, &[]);
        let found = nodes(Target::Key(b"A"));
        assert_eq!(
            (found.member_count, found.addresses),
            (2, ["w2:1", "w0:1", "m:1", "w1:1", "s:1"].map(str::to_owned).to_vec())
        );
        assert_eq!(nodes(Target::Group(1)).addresses, ["w1:1", "m:1", "w0:1", "w2:1", "s:1"]);
        assert_eq!(nodes(Target::Any).addresses, ["m:1", "w0:1", "w2:1", "w1:1", "s:1"]);
        assert_eq!(nodes(Target::Masters).addresses, ["m:1"]);
    }

    #[test]
    fn a_stale_read_begins_where_the_user_is() {
        let mut routes = routes();
        let group = &mut Arc::make_mut(&mut routes.view).groups[0];
        group.members.extend([MemberView { voter: false, ..member(3) }, member(4)]);
        let stale = |named: &[String]| routes.nodes(Target::Replica(b"A"), named).addresses;
        assert_eq!(stale(&[])[..4], ["w0:1", "w4:1", "w2:1", "w3:1"], "learners may lack all");
        assert_eq!(stale(&["w3:1".to_owned()])[..2], ["w3:1", "w0:1"]);
    }

    #[test]
    fn nodes_that_gave_no_answer_are_asked_last() {
        let mut routes = routes();
        routes.suspects = ["w2:1", "m:1"].map(|address| (address.to_owned(), Instant::now())).to_vec();
        let found = routes.nodes(Target::Key(b"A"), &[]);
        assert_eq!(found.addresses, ["w0:1", "w2:1", "w1:1", "s:1", "m:1"]);
    }
}
