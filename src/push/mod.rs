//! What a node sends to its clients without being asked: changes, messages and invalidations.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `watch` | Follows the changes of all groups |
//! | `pubsub` | Delivers messages to the subscribers of all nodes, and asks all nodes about their subscribers and scripts |
//! | `tracking` | Invalidates the caches of Redis clients |
//! | `notifier` | Feeds `pubsub` and `tracking` from a watch |

mod notifier;
mod pubsub;
mod tracking;
mod watch;

pub use pubsub::lookout;
pub use pubsub::{Delivery, PubSub, Subscriber, Topic};
pub use tracking::{ClientId, INVALIDATION_CHANNEL, Inbox, Invalidation, Tracker, TrackerOptions};
pub use watch::{WatchOptions, Watcher};

use crate::router::{Host, Router};
use crate::rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The watchers, subscribers and tracking clients of a node. All of its threads share it.
pub struct Push {
    router: Arc<Router>,
    host: Arc<dyn Host>,
    client: rpc::Client,
    pubsub: Arc<PubSub>,
    watches: watch::Watches,
    notifiers: Mutex<BTreeMap<Option<u8>, Arc<notifier::Notifier>>>,
    tracking: Mutex<BTreeMap<Option<u8>, Arc<tracking::Tracking>>>,
}

impl Push {
    /// `pubsub` is the publisher of `router`.
    pub fn new(router: Arc<Router>, pubsub: Arc<PubSub>) -> Arc<Push> {
        Arc::new(Push {
            router,
            host: Arc::clone(&pubsub.host),
            client: pubsub.client.clone(),
            pubsub,
            watches: watch::Watches::new(),
            notifiers: Mutex::default(),
            tracking: Mutex::default(),
        })
    }

    /// Returns the number of open watches.
    pub fn watchers(&self) -> usize {
        self.watches.count()
    }
}
