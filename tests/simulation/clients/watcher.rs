//! Simulated watchers. This module stands in for the router's asynchronous watch code, and drives the production
//! feed and merge logic.
//!
//! A watcher lists the keys, follows their changes, and often reconnects to another node using only its
//! cursor. It reads each group's changes from random members, and some batches arrive late or twice.
//! `change_history` checks every event.
//!
//! Watchers only read, and have their own random number generator, so they do not affect the rest of a run.

use crate::checks::change_history::{Mirror, Offsets};
use crate::cluster::instrumented::Instrumented;
use crate::cluster::node::Nodes;
use crate::cluster::watch_feed::{self, Feed};
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, SECOND, System};
use crate::world::World;
use catstore::internals::cluster::topology::Secret;
use catstore::internals::kv::changes::{
    ChangeKind, CursorKey, Cut, Event, EventKind, FeedRecord, Filter, InitialListing, MAX_VALUE_BYTES, Merge,
    Need, Query, ReadOutcome, RecordPage, ResetReason, WatchCursor,
};
use catstore::internals::kv::{Head, KeyspaceCommand, ListQuery, Page, Reply};
use catstore::internals::store::doubles::SeededRng;
use catstore_client::api::slots::database_slots;
use catstore_client::error::ErrorCode;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

const CLUSTER: &str = "c";
static KEY: LazyLock<CursorKey> = LazyLock::new(|| CursorKey::new(&Secret::default()));
/// The prefix of each watcher.
const PREFIXES: [&str; 3] = ["", "", "{b}"];
/// The number of steps within which a watcher must catch up with a quiescent cluster. A step reads only a few
/// entries, and a watcher can be more than a thousand entries behind.
const FINAL_STEPS: usize = 3000;

type Checked<T = ()> = Result<T, String>;

/// A request to all groups. They reply one after another, so slots can move in between.
#[derive(Default)]
struct Gather {
    pending: Vec<u32>,
    /// Each group's reply, and the log index at which it was read.
    replies: BTreeMap<u32, (Reply, u64)>,
    /// The changes that were committed before the first request.
    earlier: Offsets,
}

enum Phase {
    /// Collecting the groups' log heads until two consecutive cuts agree.
    Starting(Option<Cut>),
    Listing(Merge, InitialListing),
    /// Collecting the cut that marks the end of the initial listing.
    Syncing(Merge),
    Following(Merge),
}

/// A client, and the state of the node that serves it.
pub struct Watcher {
    number: usize,
    random: SeededRng,
    filter: Filter,
    mirror: Mirror,
    /// The changes that must be delivered before the `synced` event. Cleared when that event arrives.
    awaited: Option<Offsets>,
    /// The cursors of the last two events that the client received, in their text form.
    cursors: [Option<String>; 2],
    /// The serving node.
    node: u64,
    phase: Phase,
    gather: Option<Gather>,
    /// Batches by arrival time and group.
    in_flight: BTreeMap<(u64, u32), RecordPage>,
    /// The time until which each group's replies are delayed.
    stalled_until: BTreeMap<u32, u64>,
    /// The members that have already truncated a requested entry, by group and log index.
    truncated: BTreeMap<(u32, u64), BTreeSet<u64>>,
}

impl World {
    /// Starts the watchers, and derives their random number generators from `seed`.
    pub fn start_watchers(&mut self, seed: u64) {
        if !watch_feed::has_watchers(self.sys.bug) {
            return;
        }
        for (number, prefix) in PREFIXES.into_iter().enumerate() {
            self.watchers.push(Watcher {
                number,
                random: SeededRng::new(!seed ^ (number as u64) << 40),
                filter: Filter::prefix(prefix.as_bytes().to_vec()),
                mirror: Mirror::new(prefix.as_bytes(), Offsets::new()),
                awaited: None,
                cursors: [None, None],
                node: 0,
                phase: Phase::Starting(None),
                gather: None,
                in_flight: BTreeMap::new(),
                stalled_until: BTreeMap::new(),
                truncated: BTreeMap::new(),
            });
            self.sys.after(2 * SECOND, move |world| world.run_watcher(number));
        }
    }

    fn run_watcher(&mut self, number: usize) {
        let watcher = &mut self.watchers[number];
        let sys = &mut self.sys;
        let pause = watcher.inject_faults(sys, &self.workers).and_then(|pause| {
            watcher.step(sys, &mut self.workers, false)?;
            Ok(pause)
        });
        match pause {
            Ok(pause) => sys.after(pause, move |world| world.run_watcher(number)),
            Err(reason) => sys.fail(format!("watcher {number} {reason}")),
        }
    }

    /// Lets the watchers catch up, and checks that they hold exactly the store's contents.
    pub fn check_watchers(&mut self) -> Checked {
        let records = watch_feed::stored_records(&self.workers)?;
        for watcher in &mut self.watchers {
            let mut check = || {
                (0..FINAL_STEPS).try_for_each(|step| match watcher.is_complete(&self.sys) {
                    Ok(()) => Ok(()),
                    Err(reason) if step + 1 == FINAL_STEPS => Err(reason),
                    Err(_) => watcher.step(&mut self.sys, &mut self.workers, true),
                })?;
                watcher.mirror.check_contents(&records)
            };
            check().map_err(|reason| format!("watcher {} {reason}", watcher.number))?;
        }
        Ok(())
    }
}

impl Watcher {
    fn one_in(&mut self, times: usize) -> bool {
        self.random.up_to(times - 1) == 0
    }

    fn up_to(&mut self, limit: u64) -> u64 {
        self.random.up_to(limit as usize) as u64
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        from.get(self.random.up_to(from.len().saturating_sub(1))).copied()
    }

    fn is_synced(&self) -> bool {
        matches!(self.phase, Phase::Following(_)) && self.awaited.is_none()
    }

    fn is_complete(&self, sys: &System) -> Checked {
        if !self.is_synced() {
            return Err("is not synced at the end".into());
        }
        let history = &sys.journal.lock().changes;
        self.mirror.check_reached(history, &history.now())
    }

    /// Reconnects if the serving node is down, and injects random faults. Returns the time until the next step.
    fn inject_faults(&mut self, sys: &mut System, workers: &Nodes<Instrumented>) -> Checked<u64> {
        if workers.process(self.node).is_none() || (self.is_synced() && self.one_in(30)) {
            let nodes: Vec<u64> =
                workers.0.keys().copied().filter(|id| workers.process(*id).is_some()).collect();
            self.node = self.pick(&nodes).unwrap_or(0);
            self.reconnect(sys)?;
        }
        // The second watcher keeps starting over, so that listings race with writes and migrations.
        if self.number == 1 && sys.faults_enabled && self.is_synced() && self.one_in(12) {
            self.start_over();
        }
        if sys.faults_enabled
            && self.one_in(15)
            && let Some(group) = self.pick(&workers.groups())
        {
            let until = sys.now + self.up_to(6 * SECOND);
            self.stalled_until.insert(group, until);
        }
        let is_following = matches!(self.phase, Phase::Following(_));
        Ok(match self.up_to(39) {
            0 if sys.faults_enabled => self.up_to(4 * SECOND),
            chance if is_following || chance < 10 => self.up_to(400 * MS),
            _ => self.up_to(20 * MS),
        })
    }

    /// Discards the state of the serving node, and resumes from the client's cursor.
    fn reconnect(&mut self, sys: &mut System) -> Checked {
        let repeats = sys.bug == Bug::WatchResumeRepeats && self.is_synced() && self.cursors[0].is_some();
        let Some(text) = &self.cursors[usize::from(!repeats)] else {
            self.start_over();
            return Ok(());
        };
        let cursor = WatchCursor::decode(text, CLUSTER, &KEY)
            .map_err(|error| format!("cannot parse its cursor: {error}"))?;
        match (Merge::resume(CLUSTER, cursor), self.is_synced()) {
            (Ok(merge), true) => {
                sys.count("watch resumed");
                self.phase = Phase::Following(merge);
                self.in_flight.clear();
                self.truncated.clear();
            }
            (Err(error), false) if error.code() == ErrorCode::CursorExpired => self.start_over(),
            (resumed, is_synced) => return Err(format!("resumed with {resumed:?}; synced: {is_synced}")),
        }
        Ok(())
    }

    fn start_over(&mut self) {
        self.phase = Phase::Starting(None);
        self.gather = None;
        self.awaited = None;
        self.cursors = [None, None];
        self.in_flight.clear();
        self.truncated.clear();
    }

    /// Runs one step on the serving node and delivers the resulting events. If `is_final` is set, virtual time no
    /// longer advances, so delays are ignored.
    fn step(&mut self, sys: &mut System, workers: &mut Nodes<Instrumented>, is_final: bool) -> Checked {
        let mut feed = Feed { sys, workers, reader: Endpoint::Worker(self.node), is_final };
        let mut events = Vec::new();
        let is_listing = matches!(self.phase, Phase::Listing(..));
        self.phase = match std::mem::replace(&mut self.phase, Phase::Starting(None)) {
            Phase::Starting(earlier) => self.start(&mut feed, earlier)?,
            Phase::Listing(merge, mut listing) => match listing.query() {
                Some(query) => {
                    let page = self.list(&mut feed, query)?;
                    let keys = page.map_or(Vec::new(), |page| feed.filter_page(&mut listing, page));
                    events.extend(keys.into_iter().map(|key| merge.event(EventKind::Change(key))));
                    Phase::Listing(merge, listing)
                }
                None => Phase::Syncing(merge),
            },
            Phase::Syncing(mut merge) => match self.collect_cut(&mut feed)? {
                Some((cut, offsets)) => {
                    self.awaited = Some(offsets);
                    merge.sync_at(&cut, &mut events);
                    Phase::Following(merge)
                }
                None => Phase::Syncing(merge),
            },
            Phase::Following(mut merge) => {
                self.follow(&mut feed, &mut merge, &mut events)?;
                if events.is_empty() && self.one_in(10) {
                    events.push(merge.event(EventKind::Progress));
                }
                Phase::Following(merge)
            }
        };
        let last = events.len().saturating_sub(1);
        for (position, event) in events.into_iter().enumerate() {
            self.receive(sys, event, is_listing)?;
            // The connection breaks between two events, which may belong to the same entry.
            if position < last && !is_final && self.is_synced() && self.one_in(25) {
                sys.count("watch interrupted within a batch");
                return self.reconnect(sys);
            }
        }
        Ok(())
    }

    /// Sends `command` to the next group. Returns the replies once all groups have responded.
    fn gather(&mut self, feed: &mut Feed<'_>, command: KeyspaceCommand) -> Checked<Option<Gather>> {
        let mut gather = self.gather.take().unwrap_or_else(|| Gather {
            pending: feed.workers.groups(),
            earlier: feed.sys.journal.lock().changes.now(),
            ..Gather::default()
        });
        let Some(group) = self.pick(&gather.pending) else { return Ok(None) };
        if let Some(reply) = feed.read_linearizably(group, command)? {
            gather.replies.insert(group, reply);
        }
        gather.pending.retain(|group| !gather.replies.contains_key(group) && !feed.is_removed(*group));
        if gather.pending.is_empty() {
            return Ok(Some(gather));
        }
        self.gather = Some(gather);
        Ok(None)
    }

    /// Returns a cut, and the changes that it includes.
    fn collect_cut(&mut self, feed: &mut Feed<'_>) -> Checked<Option<(Cut, Offsets)>> {
        let Some(gather) = self.gather(feed, KeyspaceCommand::Head)? else { return Ok(None) };
        let owns_slots =
            |reply: &Reply| matches!(reply, Reply::Head(head) if head.slots.overlaps(&database_slots(0)));
        let owners = gather.replies.iter().filter(|(_, (reply, _))| owns_slots(reply));
        let indexes = owners.map(|(group, (_, index))| (*group, *index)).collect();
        let heads = gather.replies.into_iter().map(|(group, (reply, _))| (group, into_head(reply))).collect();
        let Some(cut) = Cut::new(Some(0), heads) else {
            feed.sys.count("watch cut invalidated by a migration");
            return Ok(None);
        };
        Ok(Some((cut, feed.sys.journal.lock().changes.at(&indexes, &gather.earlier))))
    }

    fn start(&mut self, feed: &mut Feed<'_>, earlier: Option<Cut>) -> Checked<Phase> {
        let Some((cut, offsets)) = self.collect_cut(feed)? else { return Ok(Phase::Starting(earlier)) };
        if !earlier.is_some_and(|earlier| cut.confirms(&earlier)) {
            return Ok(Phase::Starting(Some(cut)));
        }
        self.mirror = Mirror::new(&self.filter.prefix, offsets);
        Ok(Phase::Listing(
            Merge::start(CLUSTER, &cut, true),
            InitialListing::new(cut, self.filter.clone(), true),
        ))
    }

    /// Lists a small page of keys, merged across all groups.
    fn list(&mut self, feed: &mut Feed<'_>, query: ListQuery) -> Checked<Option<Page>> {
        let query = ListQuery { limit: 2 + self.random.up_to(8), ..query };
        let Some(gather) = self.gather(feed, KeyspaceCommand::List(query))? else { return Ok(None) };
        Ok(watch_feed::merge_pages(gather.replies.into_values().map(|(reply, _)| reply)))
    }

    /// Requests the data that the merge needs from each group, and passes received batches to the merge.
    fn follow(&mut self, feed: &mut Feed<'_>, merge: &mut Merge, events: &mut Vec<Event>) -> Checked {
        let now = if feed.is_final { u64::MAX } else { feed.sys.now };
        for (group, need) in merge.needs() {
            if self.stalled_until.get(&group).is_some_and(|until| *until > now) {
                continue;
            }
            if feed.is_removed(group) {
                feed.sys.count("watched group removed");
                let known = events.len();
                merge.on_removed(group, events);
                let last_index_with_slots =
                    feed.sys.journal.lock().changes.group(group).last_index_with_slots;
                if let Need::Changes { from, .. } = need
                    && from.index > last_index_with_slots
                    && events[known..].iter().any(|event| matches!(event.kind, EventKind::Reset(_)))
                {
                    return Err(format!(
                        "was reset, although it had all changes of the removed group {group}"
                    ));
                }
                continue;
            }
            let Need::Changes { incarnation, from } = need else {
                if let Some((reply, _)) = feed.read_linearizably(group, KeyspaceCommand::Head)? {
                    feed.sys.count("watch found a new group");
                    merge.on_head(group, &into_head(reply), events);
                }
                continue;
            };
            let filter = Some(self.filter.clone());
            let query = Query { incarnation, from, filter, max_value: MAX_VALUE_BYTES };
            let members = feed.workers.member_ids(group);
            let Some(member) = self.pick(&members) else { continue };
            match feed.read_changes(member, &query)? {
                Some(ReadOutcome::Batch(batch)) => {
                    let delay = if self.one_in(10) { self.up_to(SECOND) } else { 0 };
                    self.in_flight.insert((feed.sys.now + delay, group), batch);
                }
                Some(ReadOutcome::Truncated) => {
                    feed.sys.count("watch history missing on a member");
                    let truncated_members = self.truncated.entry((group, from.index)).or_default();
                    truncated_members.insert(member);
                    if members.iter().all(|member| truncated_members.contains(member)) {
                        merge.reset(ResetReason::TooOld, events);
                    }
                }
                Some(ReadOutcome::Promoted) => {
                    return Err(format!("was told that group {group} was promoted"));
                }
                None => {}
            }
        }
        while let Some(arrived) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((_, group), batch) = arrived.remove_entry();
            let reads = |merge: &Merge| merge.needs().iter().any(|(needed, _)| *needed == group);
            let was_read = reads(merge);
            let known = events.len();
            let may_clear = batch.records.iter().any(|(_, record)| matches!(record, FeedRecord::Flushed(_)));
            merge.on_batch(group, batch, events);
            match events[known..].last().map(|event| &event.kind) {
                Some(EventKind::Reset(ResetReason::Cleared)) if may_clear => {}
                // A group that was removed while it appeared to own no slots may have owned some in the meantime.
                Some(EventKind::Reset(ResetReason::GroupRemoved))
                    if feed.workers.0.values().any(|node| feed.is_removed(node.group)) => {}
                // A merge cannot resume from a position before the last time that a group owned no slots.
                Some(EventKind::Reset(ResetReason::TooOld)) if feed.workers.groups().len() > 1 => {
                    feed.sys.count("watch missed a group's earlier ownership period");
                }
                Some(EventKind::Reset(reason)) => {
                    return Err(format!("was reset by group {group}: {reason:?}"));
                }
                _ => {
                    if was_read && !reads(merge) {
                        feed.sys.count("watch waited for a migration's source");
                    }
                }
            }
        }
        Ok(())
    }

    /// Handles an event on the client.
    fn receive(&mut self, sys: &mut System, event: Event, is_listing: bool) -> Checked {
        let previous = self.cursors[1].take();
        self.cursors[0] = if self.is_synced() { previous } else { None };
        self.cursors[1] = Some(event.cursor.encode(&KEY));
        let journal = sys.journal.clone();
        let history = &journal.lock().changes;
        match event.kind {
            EventKind::Change(change) if is_listing => self.mirror.apply_listed(history, &change)?,
            EventKind::Change(change) => {
                if self.mirror.apply_change(history, &change)? {
                    sys.count("watched key changed groups");
                }
                if self.awaited.is_some() {
                    sys.count("watched key changed during the listing");
                } else {
                    sys.count(match change.kind {
                        ChangeKind::Put if change.value.is_some() => "watched put with its value",
                        ChangeKind::Put => "watched put without its value",
                        ChangeKind::Delete => "watched delete",
                        ChangeKind::Expire => "watched expiry",
                        ChangeKind::Evict => "watched eviction",
                    });
                }
            }
            EventKind::Synced => {
                sys.count("watch synced");
                let awaited = self.awaited.take().ok_or("received an unexpected `synced`")?;
                self.mirror.check_reached(history, &awaited)?;
            }
            EventKind::Progress => {}
            EventKind::Notification { .. } | EventKind::Flushed(_) => {
                return Err(format!("received {:?}", event.kind));
            }
            EventKind::Reset(reason) => {
                sys.count(match reason {
                    ResetReason::TooOld => "watch reset: too old",
                    ResetReason::Cleared => "watch reset: cleared",
                    ResetReason::GroupRemoved => "watch reset: group removed",
                    _ => return Err(format!("was reset: {reason:?}")),
                });
                if Merge::resume(CLUSTER, event.cursor).is_ok() {
                    return Err("can resume after a reset".into());
                }
                self.start_over();
            }
        }
        Ok(())
    }
}

fn into_head(reply: Reply) -> Head {
    match reply {
        Reply::Head(head) => *head,
        other => panic!("expected a head: {other:?}"),
    }
}
