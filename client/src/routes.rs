//! The cached cluster topology, and the order in which nodes are tried for a request.

use crate::Client;
use crate::api::{ClusterView, GroupView, MemberView};
use crate::error::{Error, ErrorCode, Result};
use crate::http::{AttemptError, NodeRequest, NodeResponse};
use parking_lot::MutexGuard;
use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use ureq::http::Method;

/// How long an unresponsive node stays at the end of the candidate list.
const SUSPECT_DURATION: Duration = Duration::from_secs(10);
/// Minimum interval between topology refreshes triggered by a newer epoch.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for requests that a node serves from memory, such as `GET /cluster`.
pub(crate) const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// The client's view of the topology and of which nodes respond.
#[derive(Default)]
pub(crate) struct RoutingTable {
    view: Arc<ClusterView>,
    /// The address that supplied the view. It may be reachable even if the advertised addresses are not.
    contact: String,
    /// Nodes that failed to respond, with the time of the latest failure.
    suspects: Vec<(String, Instant)>,
    /// When a newer epoch last triggered a refresh.
    last_refresh: Option<Instant>,
}

/// The destination of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target<'a> {
    /// The leader of the group that owns a key. Other nodes forward the request.
    Key(&'a [u8]),
    /// Any member of the group that owns a key, for stale reads.
    Replica(&'a [u8]),
    /// The leader of the group with this ID. Other nodes forward the request.
    Group(u32),
    /// Any node.
    Any,
    /// The leader of the masters.
    Masters,
}

/// The nodes to try, in order of preference.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Candidates {
    pub addresses: Vec<String>,
    /// The number of leading entries in `addresses` that are members of the owning group, which may be the masters.
    pub member_count: usize,
}

impl RoutingTable {
    /// Replaces the view with the one that `contact` supplied, unless that is older.
    fn adopt(&mut self, view: ClusterView, contact: String) {
        if view.version() >= self.view.version() {
            self.view = Arc::new(view);
            self.contact = contact;
        }
    }

    fn is_suspect(&self, address: &String) -> bool {
        self.suspects.iter().any(|(suspect, since)| suspect == address && since.elapsed() < SUSPECT_DURATION)
    }

    fn candidates(&self, target: Target<'_>, seeds: &[String]) -> Candidates {
        let view = &self.view;
        let group = match target {
            Target::Key(key) | Target::Replica(key) => view.group_of_key(key),
            Target::Group(group) => view.group(group),
            Target::Any | Target::Masters => None,
        };
        let mut members: Vec<&MemberView> = group.iter().flat_map(|group| &group.members).collect();
        let leader = group.and_then(GroupView::preferred_member).map(|member| member.index);
        members.sort_by_key(|member| {
            let is_leader = leader == Some(member.index);
            let is_seed = seeds.contains(&member.address);
            let preferred = match target {
                // Prefer a seed node, which may be local, then followers, which are less busy than the
                // leader. Learners come last because they may not have the data yet.
                Target::Replica(_) => (!is_seed, !member.voter, is_leader),
                _ => (!is_leader, false, false),
            };
            (self.is_suspect(&member.address), preferred)
        });
        let mut others: Vec<&String> = view.masters.iter().collect();
        if target != Target::Masters {
            let groups =
                view.groups.iter().filter(|other| group.is_none_or(|owner| owner.group != other.group));
            others.extend(groups.flat_map(|group| &group.members).map(|member| &member.address));
            others.extend(Some(&self.contact).filter(|contact| !contact.is_empty()));
        }
        others.sort_by_key(|address| self.is_suspect(address));
        let count = if target == Target::Masters { others.len() } else { members.len() };
        let members = members.into_iter().map(|member| &member.address);
        Candidates { addresses: members.chain(others).cloned().collect(), member_count: count }
    }
}

impl Client {
    /// Fetches the topology from the first node that responds before `deadline`. The cached topology is never
    /// replaced by an older one.
    ///
    /// # Errors
    ///
    /// Returns the first error response, for example from a node that is still starting, or
    /// [`ErrorCode::Unreachable`] if no node responded. On error, the cached topology is left unchanged.
    pub(crate) fn refresh_routes(&self, deadline: Instant) -> Result<()> {
        let mut nodes = self.candidates(Target::Any).addresses;
        nodes.extend_from_slice(&self.seeds);
        let mut failures = Vec::new();
        for node in nodes {
            let timeout = deadline.saturating_duration_since(Instant::now()).min(METADATA_TIMEOUT);
            if timeout.is_zero() {
                break;
            }
            match self.fetch_view(&node, timeout) {
                Ok(view) => {
                    self.routes().adopt(view, node);
                    return Ok(());
                }
                Err(failure) if failure.is_unresolved && !self.seeds.contains(&node) => {}
                Err(failure) => failures.push(failure),
            }
        }
        Err(self.no_routes_error(failures))
    }

    /// Fetches the first topology from all seeds concurrently. After the first reply, waits up to `cross_check` for
    /// the others.
    ///
    /// # Errors
    ///
    /// As for [`Client::refresh_routes`], and [`ErrorCode::Conflict`] if the seeds belong to different clusters.
    pub(crate) fn discover_routes(&self, deadline: Instant, cross_check: Duration) -> Result<()> {
        if self.seeds.len() == 1 {
            return self.refresh_routes(deadline);
        }
        let (sender, replies) = mpsc::channel();
        for (position, seed) in self.seeds.iter().cloned().enumerate() {
            // The thread is not joined, so that an unresponsive seed delays nothing.
            let probe = self.without_state();
            let sender = sender.clone();
            let fetch = move || drop(sender.send((position, probe.fetch_view(&seed, METADATA_TIMEOUT))));
            let failed = |error| Error::new(ErrorCode::Io, "cannot start a thread").cause(error);
            std::thread::Builder::new().spawn(fetch).map_err(failed)?;
        }
        drop(sender);
        let mut views = BTreeMap::new();
        let mut failures = BTreeMap::new();
        let mut until = deadline;
        while let Ok((position, reply)) =
            replies.recv_timeout(until.saturating_duration_since(Instant::now()))
        {
            match reply {
                Ok(view) => {
                    until = until.min(Instant::now() + cross_check.min(METADATA_TIMEOUT));
                    views.insert(position, view);
                }
                Err(failure) => drop(failures.insert(position, failure)),
            }
        }
        for (position, seed) in self.seeds.iter().enumerate().filter(|(at, _)| !views.contains_key(at)) {
            self.record_attempt(seed, failures.get(&position).is_none_or(|failure| failure.no_response));
        }
        let Some((&first, view)) = views.first_key_value() else {
            return Err(self.no_routes_error(failures.into_values().collect()));
        };
        if let Some((&position, other)) = views.iter().find(|(_, other)| other.cluster != view.cluster) {
            let detail = format!(
                "the addresses belong to two clusters: {} to cluster {}, and {} to cluster {}",
                self.seeds[first], view.cluster, self.seeds[position], other.cluster
            );
            return Err(Error::new(ErrorCode::Conflict, detail).hint(
                "compare them with `catstore status --master ADDR`; stop the nodes of a cluster that was created \
                 by mistake, and restart them with empty data directories",
            ));
        }
        // Of equally recent views, the first seed's is adopted last and prevails.
        for (position, view) in views.into_iter().rev() {
            self.routes().adopt(view, self.seeds[position].clone());
        }
        Ok(())
    }

    /// Returns a client that shares only the connections and the token with this one.
    fn without_state(&self) -> Client {
        Client {
            agent: self.agent.clone(),
            token: self.token.clone(),
            seeds: Vec::new(),
            uses_only_seeds: false,
            timeout: self.timeout,
            on_retry: None,
            routes: Default::default(),
            sessions: Default::default(),
            database_prefix: Vec::new(),
        }
    }

    /// Returns the first error response among `failures`, or else reports that no node responded.
    fn no_routes_error(&self, failures: Vec<AttemptError>) -> Error {
        let mut dns_error = None;
        let mut port_error = None;
        for failure in failures {
            match failure {
                AttemptError { is_unresolved: true, error, .. } => dns_error = Some(error),
                AttemptError { is_not_http: true, error, .. } => port_error = Some(error),
                AttemptError { no_response: true, error, .. } => log::debug!("{error}"),
                AttemptError { error, .. } => return error,
            }
        }
        if let Some(error) = port_error {
            return error;
        }
        let error =
            Error::new(ErrorCode::Unreachable, format!("no node responded at {}", self.seeds.join(", ")));
        if let Some(cause) = dns_error {
            return error.cause(cause).hint("check the host name, and that the node is running");
        }
        error.hint(
            "start the node or select another with --master ADDR; to create a cluster, run `catstore server`",
        )
    }

    /// Makes the first contact without the token, so that a client which lacks the CA does not send it in
    /// plaintext to a node that requires TLS.
    fn check_transport(&self, address: &str, timeout: Duration) -> Result<(), AttemptError> {
        if self.token.is_none() || !self.cached_view().cluster.is_empty() {
            return Ok(());
        }
        let anonymous = Client { token: None, ..self.without_state() };
        let sent = anonymous.send(address, &NodeRequest::idempotent(Method::GET, "/livez"), timeout);
        // Reading the body returns the connection to the pool.
        match sent.and_then(NodeResponse::bytes) {
            Err(failure) if failure.no_response || failure.error.code() == ErrorCode::Forbidden => {
                Err(failure)
            }
            _ => Ok(()),
        }
    }

    fn fetch_view(&self, address: &str, timeout: Duration) -> Result<ClusterView, AttemptError> {
        let request = NodeRequest::idempotent(Method::GET, "/cluster");
        let sent =
            self.check_transport(address, timeout).and_then(|()| self.send(address, &request, timeout));
        self.record_attempt(address, sent.as_ref().is_err_and(|failure| failure.no_response));
        let view: ClusterView = match sent {
            // Each node has a reason of its own.
            Err(failure) if failure.error.code() == ErrorCode::Starting => {
                return Err(failure.error.context(&format!("{address} is not serving yet")).into());
            }
            Err(failure) if failure.is_not_http => {
                let detail = format!("{address} accepts connections, but does not answer HTTP requests");
                let error = Error::new(ErrorCode::Unreachable, detail).hint(
                    "if that port is only for Redis or Sentinel clients, use the node's main port, which is 3000 by \
                     default; if it is a load balancer, none of its nodes is ready, so ask one of them directly",
                );
                return Err(AttemptError { error, ..failure });
            }
            sent => sent?.json()?,
        };
        if view.cluster.is_empty() {
            return Err(Error::new(
                ErrorCode::Starting,
                format!("{address} is starting and has not joined a cluster yet"),
            )
            .into());
        }
        Ok(view)
    }

    /// Marks a node as suspect if it did not respond, and clears the mark if it did.
    pub(crate) fn record_attempt(&self, address: &str, no_response: bool) {
        let suspects = &mut self.routes().suspects;
        suspects.retain(|(suspect, since)| suspect != address && since.elapsed() < SUSPECT_DURATION);
        if no_response {
            suspects.push((address.to_owned(), Instant::now()));
        }
    }

    /// Returns whether a response's `epoch` is newer than the cached topology and the rate limit allows a
    /// refresh. Returning `true` starts a new rate-limit interval.
    pub(crate) fn should_refresh_routes(&self, epoch: Option<u64>) -> bool {
        let mut routes = self.routes();
        let is_due = routes.last_refresh.is_none_or(|at| at.elapsed() >= MIN_REFRESH_INTERVAL);
        let should_refresh = epoch.is_some_and(|epoch| epoch > routes.view.epoch) && is_due;
        if should_refresh {
            routes.last_refresh = Some(Instant::now());
        }
        should_refresh
    }

    pub(crate) fn candidates(&self, target: Target<'_>) -> Candidates {
        if self.uses_only_seeds {
            return Candidates { addresses: self.seeds.clone(), member_count: 0 };
        }
        self.routes().candidates(target, &self.seeds)
    }

    /// Returns the cached cluster topology without contacting a node. [`Client::cluster`] refreshes it first.
    #[doc(hidden)]
    pub fn cached_view(&self) -> Arc<ClusterView> {
        self.routes().view.clone()
    }

    /// Returns the address of the node that supplied the cached topology. Right after connecting, that is the
    /// first of the given addresses that has responded.
    #[doc(hidden)]
    pub fn contact_address(&self) -> String {
        self.routes().contact.clone()
    }

    fn routes(&self) -> MutexGuard<'_, RoutingTable> {
        self.routes.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::slots::SlotTable;

    fn member(index: u32) -> MemberView {
        MemberView {
            index,
            address: format!("w{index}:1"),
            voter: true,
            alive: None,
            vote_eligible: true,
            ..MemberView::default()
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
    fn owning_group_is_tried_before_forwarding_nodes() {
        let routes = routes();
        let nodes = |target| routes.candidates(target, &[]);
        let candidates = nodes(Target::Key(b"A"));
        assert_eq!(
            (candidates.member_count, candidates.addresses),
            (2, ["w2:1", "w0:1", "m:1", "w1:1", "s:1"].map(str::to_owned).to_vec())
        );
        assert_eq!(nodes(Target::Group(1)).addresses, ["w1:1", "m:1", "w0:1", "w2:1", "s:1"]);
        assert_eq!(nodes(Target::Any).addresses, ["m:1", "w0:1", "w2:1", "w1:1", "s:1"]);
        assert_eq!(nodes(Target::Masters), Candidates { addresses: vec!["m:1".into()], member_count: 1 });
    }

    #[test]
    fn stale_reads_prefer_seeds_then_followers() {
        let mut routes = routes();
        let group = &mut Arc::make_mut(&mut routes.view).groups[0];
        group.members.extend([MemberView { voter: false, ..member(3) }, member(4)]);
        let stale = |seeds: &[String]| routes.candidates(Target::Replica(b"A"), seeds).addresses;
        assert_eq!(stale(&[])[..4], ["w0:1", "w4:1", "w2:1", "w3:1"], "learners come last");
        assert_eq!(stale(&["w3:1".to_owned()])[..2], ["w3:1", "w0:1"]);
    }

    #[test]
    fn unresponsive_nodes_are_tried_last() {
        let mut routes = routes();
        routes.suspects = ["w2:1", "m:1"].map(|address| (address.to_owned(), Instant::now())).to_vec();
        let candidates = routes.candidates(Target::Key(b"A"), &[]);
        assert_eq!(candidates.addresses, ["w0:1", "w2:1", "w1:1", "s:1", "m:1"]);
    }
}
