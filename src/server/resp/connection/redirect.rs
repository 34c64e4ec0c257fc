//! Decides which requests on the cluster port get `MOVED` or `CROSSSLOT`. The router serves or forwards the others.
//!
//! A client sends a redirected command again later, so no command that it has pipelined behind it may be
//! executed in the same slot. All requests of a *burst*, which lasts until the input is used up, are
//! therefore decided by one map.
//!
//! A command or a transaction has one slot, as in Redis Cluster. Several would work while there is one group, and would
//! mark database 0 as whole, so that it never spread.

use super::Client;
use crate::access::Role;
use crate::cluster::shards::{SETTLE_TIME, Shard, ShardMap};
use crate::kv::CommandError;
use crate::server::resp::commands::{self, CROSS_SLOT, Control, Handler, Spec};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How long a burst that has had a redirect keeps its map. A client whose input never ends must get a new one
/// at some point.
const MAX_HOLD: Duration = Duration::from_secs(30);

/// Requests that a client may have sent without waiting for a reply.
pub(super) struct Burst {
    map: Arc<ShardMap>,
    has_redirected: bool,
}

impl Burst {
    fn new(map: Arc<ShardMap>) -> Burst {
        Burst { map, has_redirected: false }
    }

    /// Starts over with the `latest` map if the burst has lasted too long.
    fn renew(&mut self, latest: Arc<ShardMap>) {
        let lifetime = if self.has_redirected { MAX_HOLD } else { SETTLE_TIME };
        if latest.time >= self.map.time + lifetime {
            *self = Burst::new(latest);
        }
    }

    /// Returns the shard to which a request for `slot` is redirected, if any.
    fn redirect(&mut self, slot: u16, accepts_replica: bool) -> Option<&Shard> {
        let shard = self.map.redirect(slot)?;
        if accepts_replica && !self.has_redirected && shard.contains(self.map.own_index) {
            return None;
        }
        self.has_redirected = true;
        Some(shard)
    }
}

impl Client {
    /// Checks that a request on the cluster port is executed here. If not, its transaction will fail too.
    #[inline(never)]
    pub(super) fn check_slot(&mut self, spec: &Spec, arguments: &[Bytes]) -> Result<(), CommandError> {
        let Client { session, transaction, pipeline, burst, .. } = self;
        let is_in_transaction =
            transaction.is_open() || matches!(spec.handler, Handler::Control(Control::Watch));
        let slot =
            commands::slot_of(session, spec, arguments).inspect_err(|_| transaction.reject(&arguments[0]))?;
        let Some(slot) = slot else { return Ok(()) };

        // A transaction stays where it has begun. Clients would repeat it elsewhere without its `WATCH`.
        if transaction.slot == Some(slot) {
            return Ok(());
        }
        if is_in_transaction && transaction.slot.is_some() {
            transaction.reject(&arguments[0]);
            return Err(CROSS_SLOT);
        }

        // Time passes only between pipelines.
        if let Some(burst) = burst
            && pipeline.is_empty()
        {
            burst.renew(session.node.shards());
        }
        let burst = burst.get_or_insert_with(|| Burst::new(session.node.shards()));
        if let Some(shard) = burst.redirect(slot, session.reads_from_replica && spec.role == Role::Read) {
            session.node.request_primary_probes();
            // After a redirected `WATCH`, the client may use this connection for an unrelated transaction.
            if transaction.is_open() {
                transaction.reject(&arguments[0]);
            }
            return Err(commands::moved(slot, shard));
        }
        if is_in_transaction {
            transaction.slot = Some(slot);
        }
        Ok(())
    }

    /// Called when all complete requests have been executed. Returns whether more input has arrived, and otherwise ends
    /// the burst unless it has stopped within a request or a transaction.
    #[inline(never)]
    pub(super) fn continue_burst(&mut self) -> bool {
        if !self.transport.parser.buffer.is_empty() || self.transaction.is_open() {
            return false;
        }
        // The last read may have filled the buffer exactly at the end of a request.
        let has_redirected = self.burst.as_ref().is_some_and(|burst| burst.has_redirected);
        if has_redirected && self.session.caller.is_some() && self.transport.read_now() {
            return true;
        }
        self.burst = None;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::slots::SlotTable;
    use crate::api::{ClusterView, GroupView, MemberView, SlotSet};

    /// Returns the next map of worker 1.
    fn led_by(leader: u32, before: &ShardMap, elapsed: Duration) -> Arc<ShardMap> {
        let member = |index| MemberView {
            index,
            alive: Some(true),
            cluster_port: Some(7379),
            ..MemberView::default()
        };
        let groups = vec![GroupView::new(0, Some(leader), vec![member(0), member(1)])];
        let view = ClusterView { groups, slots: SlotTable::with_single_owner(0), ..ClusterView::default() };
        Arc::new(before.next(&view, Some(1), &SlotSet::all(), before.time + elapsed))
    }

    #[test]
    fn nothing_overtakes_a_redirected_request() {
        let unsettled = led_by(0, &ShardMap::default(), Duration::ZERO);
        let settled = led_by(0, &unsettled, SETTLE_TIME);
        let elected = led_by(1, &settled, SETTLE_TIME);
        let much_later = led_by(1, &elected, MAX_HOLD);

        let mut burst = Burst::new(unsettled);
        assert!(burst.redirect(7, false).is_none());
        burst.renew(settled);
        assert!(burst.redirect(7, true).is_none());
        assert!(burst.redirect(7, false).is_some());
        assert!(burst.redirect(7, true).is_some());
        burst.renew(elected);
        assert!(burst.redirect(7, false).is_some());
        burst.renew(much_later);
        assert!(burst.redirect(7, false).is_none());
    }
}
