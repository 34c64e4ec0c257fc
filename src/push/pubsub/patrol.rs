//! Makes the rounds of the [`Lookout`], for as long as this node has subscribers.

use super::hub::Recipients;
use super::lookout::{Lookout, MAX_ABSENCE, Report, Sighting};
use super::{PubSub, nodes_of};
use crate::clock::Instant;
use crate::error::Result;
use crate::push::Push;
use crate::rpc::{self, CallError, Channel, Endpoint, Method};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// The rounds go on for this long without a subscriber, because some clients subscribe for each of their requests.
const LINGER: Duration = Duration::from_secs(60);

/// Asks a node for its [`Report`]. The request is the address of the sender.
struct Survey;

impl Endpoint for Survey {
    const METHOD: Method = Method::Survey;
    const CHANNEL: Channel = Channel::PubSub;
    type Request = String;
    type Response = Report;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patrol {
    Stopped,
    FirstRound,
    Running,
}

impl PubSub {
    /// Waits until the loss of a later message would be noticed. The caller's mailbox must exist already.
    pub(super) async fn await_patrol(self: &Arc<Self>) {
        let starts = self.patrol.send_if_modified(|patrol| {
            let starts = *patrol == Patrol::Stopped;
            if starts {
                *patrol = Patrol::FirstRound;
            }
            starts
        });
        if starts {
            self.client.spawn(Arc::clone(self).patrol());
        }
        let _ = self.patrol.subscribe().wait_for(|patrol| *patrol == Patrol::Running).await;
    }

    async fn patrol(self: Arc<Self>) {
        let mut lookout = Lookout::new(self.id);
        let mut needed_at = Instant::now();
        loop {
            if self.has_witnesses() {
                let round = self.make_round(&lookout).await;
                let received = self.received.lock().await.clone();
                if lookout.review(self.started.elapsed(), &round, &received) {
                    log::info!(
                        "disconnecting subscribers, because a node that is lost may owe them messages"
                    );
                    self.hub.disconnect(Recipients::all());
                }
            }
            // The lock keeps a new subscriber from relying on a patrol that is about to end.
            let mut ends = false;
            self.patrol.send_modify(|patrol| {
                if self.hub.has_subscribers() {
                    needed_at = Instant::now();
                }
                ends = *patrol == Patrol::Running && needed_at.elapsed() > LINGER;
                *patrol = if ends { Patrol::Stopped } else { Patrol::Running };
            });
            if ends {
                return;
            }
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }

    async fn make_round(self: &Arc<Self>, lookout: &Lookout) -> BTreeMap<String, Sighting> {
        let view = self.host.newest_view();
        let own = self.host.address().to_owned();
        let mut addresses: BTreeSet<&String> = nodes_of(&view).collect();
        addresses.extend(lookout.present(self.started.elapsed()));
        addresses.remove(&own);
        let calls = addresses.iter().map(|address| self.call::<Survey>(address, &own, ROUND_TIMEOUT));
        let sightings = join_all(calls).await.into_iter().map(|result| match result {
            Ok(report) => Sighting::Answered(report),
            Err(CallError::NotSent(error)) if is_refused(&error) => Sighting::Gone,
            Err(_) => Sighting::Silent,
        });
        addresses.into_iter().cloned().zip(sightings).collect()
    }

    /// Returns the addresses of all other nodes, including those with subscribers that the view does not have.
    pub(super) fn other_nodes(&self) -> BTreeSet<String> {
        let mut addresses: BTreeSet<String> = nodes_of(&self.host.newest_view()).cloned().collect();
        let mut guests = self.guests.lock();
        guests.retain(|_, asked_at| asked_at.elapsed() < 2 * MAX_ABSENCE);
        addresses.extend(guests.keys().cloned());
        addresses.remove(self.host.address());
        addresses
    }
}

fn is_refused(error: &dyn std::error::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

impl Push {
    pub async fn serve_survey(&self, request: rpc::RpcRequest) -> Result<rpc::RpcReply> {
        let pubsub = &self.pubsub;
        let asker = request.decode::<Survey>()?;
        if !nodes_of(&self.host.newest_view()).any(|address| *address == asker) {
            pubsub.guests.lock().insert(asker, Instant::now());
        }
        let mut marks = pubsub.received.lock().await.clone();
        marks.insert(pubsub.id, *pubsub.sent.lock());
        let report = Report {
            process: pubsub.id,
            uptime: pubsub.started.elapsed(),
            may_act_alone: pubsub.may_act_alone(),
            marks,
        };
        Ok(rpc::RpcReply::new::<Survey>(&report))
    }
}
