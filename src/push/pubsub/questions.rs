//! Questions that concern the clients of every node: their subscriptions, and the scripts that they have loaded.
//!
//! A node that shows life is waited for until the deadline. The answer leaves out a node that is silent.

use super::hub::{Topic, TopicQuery};
use super::link::Contents;
use super::{MAX_SILENCE, PubSub, nodes_of};
use crate::access::{Caller, DatabaseId, Tenant};
use crate::clock::{self, Instant};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{MAX_CHANNEL_LEN, Script, check_channel};
use crate::limits::{blocking, pools};
use crate::push::Push;
use crate::router::{REPLY_MARGIN, script_cache};
use crate::rpc::{self, CallError, Channel, Endpoint, Method};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node that has been silent is still asked, because it may have just returned. It must answer within this time.
const MAX_RENEWED_SILENCE: Duration = Duration::from_millis(100);
/// Maximum length of a listing's filter. This is enough to escape every byte of the longest channel name.
const MAX_FILTER_LEN: usize = 2 * MAX_CHANNEL_LEN;
/// How long a change of the settings waits for a node that does not hear from a master.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Asks another node a [`Question`].
struct Ask;

impl Endpoint for Ask {
    const METHOD: Method = Method::Ask;
    const CHANNEL: Channel = Channel::PubSub;
    type Request = AskRequest;
    type Response = AskResponse;
}

#[derive(Debug, Serialize, Deserialize)]
struct AskRequest {
    /// Identifies the sending process.
    sender: u64,
    view_version: (u64, u64),
    question: Question,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct AskResponse {
    answer: Answer,
    /// The addresses of all nodes, if the sender's view is out of date.
    nodes: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Question {
    CountSubscribers(Option<DatabaseId>, Topic, Vec<Blob>),
    List(TopicQuery),
    /// Waits until the node has this version of the topology, and has applied its notification settings.
    AwaitSettings((u64, u64)),
    /// Counts the scripts with each of these digests.
    FindScripts(Tenant, Vec<Blob>),
    /// Returns the source of a script.
    FetchScript(Tenant, Blob),
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    /// A number for each channel or digest.
    counts: Vec<u64>,
    /// The listed channels or patterns, or the source of a script.
    names: Vec<Blob>,
}

impl Push {
    /// Returns the number of subscribers of each channel on all reachable nodes.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`check_channel`].
    pub async fn count_subscribers(
        &self,
        caller: &Caller,
        topic: Topic,
        channels: Vec<Blob>,
        timeout: Duration,
    ) -> Result<Vec<u64>> {
        channels.iter().try_for_each(|channel| check_channel(channel))?;
        self.router.check_routes()?;
        let length = channels.len();
        let question = Question::CountSubscribers(caller.database_id(), topic, channels);
        Ok(self.ask_and_sum(length, question, timeout).await)
    }

    /// Like [`Push::count_subscribers`], for this node only.
    pub fn count_local_subscribers(
        &self,
        caller: &Caller,
        topic: Topic,
        channels: &[Blob],
    ) -> Result<Vec<u64>> {
        channels.iter().try_for_each(|channel| check_channel(channel))?;
        Ok(self.pubsub.hub.count_subscribers(caller.database_id(), topic, channels))
    }

    /// Returns the number of patterns on this node that the caller may use. Fails like [`Push::list_topics`].
    pub async fn count_local_patterns(&self, caller: &Caller, timeout: Duration) -> Result<usize> {
        let listing = TopicQuery::new(caller, Topic::Pattern, None);
        let patterns = self.list_local_topics(&listing, Instant::now() + timeout).await?;
        Ok(patterns.len())
    }

    /// Returns the channels or patterns that have a subscriber on a reachable node and match `filter`.
    ///
    /// # Errors
    ///
    /// Returns `RequestTooLarge` if there are too many results, or if the filter is too long or too
    /// expensive. Returns `Overloaded` if a node is busy with other listings.
    pub async fn list_topics(
        &self,
        caller: &Caller,
        topic: Topic,
        filter: Option<Blob>,
        timeout: Duration,
    ) -> Result<BTreeSet<Blob>> {
        self.router.check_routes()?;
        if filter.as_ref().is_some_and(|filter| filter.len() > MAX_FILTER_LEN) {
            let detail = format!("the pattern exceeds {MAX_FILTER_LEN} bytes");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use a shorter pattern"));
        }
        let listing = TopicQuery::new(caller, topic, filter);
        let mut names = BTreeSet::new();
        for answer in self.ask_all(Question::List(listing), timeout).await.into_values() {
            names.extend(answer?.names);
        }
        Ok(names)
    }

    /// Returns once the reachable nodes act on the settings in this `version` of the topology. The others follow when
    /// they next hear from a master, and then disconnect the subscribers that may have missed a notification.
    pub async fn spread_settings(&self, version: (u64, u64)) {
        let answers = self.ask_all(Question::AwaitSettings(version), SETTINGS_TIMEOUT).await;
        let late = self
            .pubsub
            .other_nodes()
            .into_iter()
            .filter(|node| !answers.get(node).is_some_and(Result::is_ok));
        let late: Vec<String> = late.collect();
        if !late.is_empty() && self.pubsub.has_witnesses() {
            self.pubsub.post_to_all(Contents::MissedSettings(version, late));
        }
    }

    /// Returns for each digest whether a reachable node has the script.
    pub async fn find_scripts(&self, tenant: Tenant, digests: Vec<Blob>, timeout: Duration) -> Vec<bool> {
        let is_cached = |digest: &Blob| script_cache::get(tenant, digest).is_some();
        if digests.iter().all(is_cached) {
            return vec![true; digests.len()];
        }
        let valid =
            |digest: Blob| if digest.len() == script_cache::DIGEST_LEN { digest } else { Blob::default() };
        let digests: Vec<Blob> = digests.into_iter().map(valid).collect();
        let counts = self.ask_and_sum(digests.len(), Question::FindScripts(tenant, digests), timeout).await;
        counts.into_iter().map(|count| count > 0).collect()
    }

    /// Copies a script into this node's cache, if a reachable node has it.
    pub async fn fetch_script(&self, tenant: Tenant, digest: Blob, timeout: Duration) {
        if digest.len() != script_cache::DIGEST_LEN {
            return;
        }
        let answers = self.ask_all(Question::FetchScript(tenant, digest), timeout).await;
        let mut sources = answers.into_values().flatten().flat_map(|answer| answer.names);
        if let Some(script) = sources.find_map(|source| Script::new(&source).ok()) {
            script_cache::insert(tenant, &script);
        }
    }

    pub async fn serve_question(&self, request: rpc::RpcRequest) -> Result<rpc::RpcReply> {
        let deadline = request.deadline - REPLY_MARGIN;
        let request = request.decode::<Ask>()?;
        let mut response = AskResponse::default();
        // A node may send a request to itself, because it does not know all of its own addresses.
        if request.sender != self.pubsub.id {
            response.answer = self.answer(&request.question, deadline).await?;
        }
        response.nodes = self.pubsub.nodes_if_newer_than(request.view_version);
        Ok(rpc::RpcReply::new::<Ask>(&response))
    }

    /// Answers `question` for this node.
    async fn answer(&self, question: &Question, deadline: Instant) -> Result<Answer> {
        let mut answer = Answer::default();
        match question {
            Question::CountSubscribers(database, topic, channels) => {
                answer.counts = self.pubsub.hub.count_subscribers(*database, *topic, channels);
            }
            Question::List(listing) => {
                answer.names = Box::pin(self.list_local_topics(listing, deadline)).await?
            }
            Question::AwaitSettings(version) => Box::pin(self.await_settings(*version, deadline)).await,
            Question::FindScripts(tenant, digests) => {
                let count = |digest: &Blob| u64::from(script_cache::get(*tenant, digest).is_some());
                answer.counts = digests.iter().map(count).collect();
            }
            Question::FetchScript(tenant, digest) => {
                answer.names.extend(script_cache::get(*tenant, digest).map(|script| script.source().clone()));
            }
        }
        Ok(answer)
    }

    async fn await_settings(&self, version: (u64, u64), deadline: Instant) {
        if clock::timeout_at(deadline, self.pubsub.await_view(version)).await.is_ok() {
            let _ = clock::timeout_at(deadline, self.await_notifiers()).await;
        } else {
            self.client.spawn(Arc::clone(&self.pubsub).adopt_settings_late(version));
        }
    }

    /// Fails rather than answer late, because the sender would then leave out this node's names.
    async fn list_local_topics(&self, listing: &TopicQuery, deadline: Instant) -> Result<Vec<Blob>> {
        let list = async {
            let permit = pools::PAGE_READS.acquire(listing.tenant, 1).await;
            let hub = Arc::clone(&self.pubsub.hub);
            let listing = listing.clone();
            blocking(move || {
                let _permit = permit;
                hub.list(&listing)
            })
            .await
        };
        let busy = |_| Error::new(ErrorCode::Overloaded, "too many listings are in progress");
        clock::timeout_at(deadline, list).await.map_err(busy)?
    }

    /// Adds up the `length` counts that each node returns for `question`.
    async fn ask_and_sum(&self, length: usize, question: Question, timeout: Duration) -> Vec<u64> {
        let mut totals = vec![0; length];
        for answer in self.ask_all(question, timeout).await.into_values().flatten() {
            super::add_counts(&mut totals, &answer.counts);
        }
        totals
    }

    /// Asks every node, and returns the answers of those that replied, by their addresses.
    async fn ask_all(&self, question: Question, timeout: Duration) -> BTreeMap<String, Result<Answer>> {
        let view = self.host.newest_view();
        let own = self.answer(&question, Instant::now() + timeout).await;
        let mut answers = BTreeMap::from([(self.host.address().to_owned(), own)]);
        let request = AskRequest { sender: self.pubsub.id, view_version: view.version(), question };
        let mut asked = BTreeSet::from([self.host.address().to_owned()]);
        let mut addresses: Vec<String> = nodes_of(&view).cloned().collect();
        // A node that has just joined is missing from the view, but the masters include it in their replies.
        while !addresses.is_empty() {
            addresses.retain(|address| asked.insert(address.clone()));
            let responses =
                join_all(addresses.iter().map(|address| self.ask(address, &request, timeout))).await;
            for (address, response) in std::mem::take(&mut addresses).into_iter().zip(responses) {
                let Some(response) = response else { continue };
                let answer = response.map(|response| {
                    addresses.extend(response.nodes);
                    response.answer
                });
                answers.insert(address, answer);
            }
        }
        answers
    }

    /// Asks one node. Returns `None` if it does not reply.
    async fn ask(
        &self,
        address: &str,
        request: &AskRequest,
        timeout: Duration,
    ) -> Option<Result<AskResponse>> {
        match self.pubsub.call::<Ask>(address, request, timeout).await {
            Ok(response) => Some(Ok(response)),
            Err(CallError::Remote(error)) => Some(Err(error)),
            Err(CallError::NotSent(_) | CallError::NoReply(_)) => None,
        }
    }
}

impl PubSub {
    /// Calls another node, and gives up soon on one that has been silent.
    pub(super) async fn call<E: Endpoint>(
        self: &Arc<Self>,
        address: &str,
        request: &E::Request,
        timeout: Duration,
    ) -> Result<E::Response, CallError> {
        let link = self.link(address);
        let max_silence = if link.is_silent() { MAX_RENEWED_SILENCE } else { MAX_SILENCE };
        let result =
            self.client.call_while_alive::<E>(address, request, Instant::now() + timeout, max_silence).await;
        if let Err(CallError::NotSent(_) | CallError::NoReply(_)) = result {
            link.record_silence(self);
        }
        result
    }

    async fn await_view(&self, version: (u64, u64)) {
        while self.host.view().version() < version {
            self.host.request_route_refresh();
            tokio::time::sleep(SETTINGS_POLL_INTERVAL).await;
        }
    }

    /// Disconnects the subscribers that have missed notifications because this node learns of the settings in `version`
    /// only after their command has returned. As a leader, it has not logged those notifications for anybody.
    pub(super) async fn adopt_settings_late(self: Arc<Self>, version: (u64, u64)) {
        self.await_view(version).await;
        // The settings of a database reach the state machine through the log.
        tokio::time::sleep(SETTINGS_TIMEOUT).await;
        if self.leads() {
            self.report_gap();
        }
        self.hub.disconnect_listeners(&|_, _| true);
    }
}
