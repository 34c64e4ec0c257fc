//! Tests of a group whose members exchange messages in memory. The simulator adds random faults.

use super::*;
use crate::api::RaftRole;
use crate::cluster::membership::MembershipChange;
use crate::replica::raft::core::{LEASE_MS, PROMISE_MS, TICK_MS, term_number};
use crate::replica::raft::envelope::Header;
use crate::replica::raft::outputs::Probation;
use crate::replica::raft::snapshot::{self, Fetch, Offer};
use crate::replica::test_machine::{Reply, Request, TestMachine, copy_payload, initial_rows, put};
use crate::store::data_dir::FreeSpace;
use crate::store::doubles::{MemoryBuilder, MemoryGenerations, SimDisk};
use crate::store::gc::{self, GcOptions};
use crate::store::log::SegmentLog;
use crate::store::memtable::RunLimits;
use crate::store::state::GenerationBuilder as _;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Barrier;

type TestMember = Member<TestMachine, SegmentLog, MemoryGenerations>;

/// The recipient, the header and the messages.
type Envelope = (u64, Header, Vec<Message>);

/// All messages, and the same in their envelopes.
#[derive(Default)]
struct Outbox(Vec<Message>, Vec<Envelope>);

impl MemberHost for Outbox {
    fn publish(&mut self, _status: &Status) {}
    fn send(&mut self, to: u64, header: &Header, messages: &[Message]) {
        self.0.extend_from_slice(messages);
        self.1.push((to, *header, messages.to_vec()));
    }
}

struct Group {
    now: u64,
    members: BTreeMap<u64, TestMember>,
    disks: BTreeMap<u64, SimDisk>,
    /// The members that have stopped because of their history.
    quarantined: BTreeMap<u64, ErrorCode>,
    /// The members that are partitioned from all others.
    isolated: BTreeSet<u64>,
    /// Returns whether a message should be dropped.
    lose: fn(&BTreeMap<u64, TestMember>, &Message) -> bool,
    /// How long messages take, in milliseconds, and those on their way: when they arrive, their sender and
    /// their envelope.
    latency: u64,
    delayed: Vec<(u64, (u64, Envelope))>,
    /// The delivered messages, except heartbeats.
    script: Vec<String>,
    offers: BTreeMap<u64, Offer>,
    /// The unfinished transfer of each member, whether transfers are held up, and how many have begun.
    fetches: BTreeMap<u64, Fetch<MemoryBuilder>>,
    holds_fetches: bool,
    fetch_count: usize,
    replies: Vec<(Ticket, Result<Reply>)>,
    reads: Vec<(Ticket, Result<()>)>,
}

impl Group {
    /// Bootstraps member 1 as the only voter, and starts the others empty. `configure` can change their settings.
    fn configured(size: u64, configure: impl Fn(MemberConfig) -> MemberConfig) -> Group {
        let mut group = Group {
            now: 10_000,
            members: BTreeMap::new(),
            disks: BTreeMap::new(),
            quarantined: BTreeMap::new(),
            isolated: BTreeSet::new(),
            lose: |_, _| false,
            latency: 0,
            delayed: Vec::new(),
            script: Vec::new(),
            offers: BTreeMap::new(),
            fetches: BTreeMap::new(),
            holds_fetches: false,
            fetch_count: 0,
            replies: Vec::new(),
            reads: Vec::new(),
        };
        for id in 1..=size {
            let membership = match id {
                1 => ConfState { voters: vec![1], ..ConfState::default() },
                _ => ConfState::default(),
            };
            group.disks.insert(id, SimDisk::new(id, membership, &initial_rows()));
            let (log, generations) = group.disks[&id].open();
            let config = configure(MemberConfig::new(id, 1, id, group.now));
            let mut member = Member::open(config, (), log, generations).unwrap();
            member.set_desired_membership(DesiredMembership {
                members: (1..=size).collect(),
                ..DesiredMembership::default()
            });
            group.members.insert(id, member);
        }
        group.settle();
        group
    }

    /// Returns a group that has reached its desired membership.
    fn converged(size: u64) -> Group {
        Group::converged_with(size, |config| config)
    }

    fn converged_with(size: u64, configure: impl Fn(MemberConfig) -> MemberConfig) -> Group {
        let mut group = Group::configured(size, configure);
        let voters = (size - 1 + size % 2) as usize;
        group.ticks_until(|group| {
            let configuration = group.members[&1].core().membership();
            let copied =
                |member: &TestMember| member.machine().position() == group.members[&1].machine().position();
            group.members.values().all(copied)
                && configuration.voters.len() == voters
                && configuration.voters_outgoing.is_empty()
                && group.lease(1) > group.now
        });
        group
    }

    /// Runs all members until no messages or requests remain.
    fn settle(&mut self) {
        loop {
            let mut has_fetched = false;
            for (id, member) in &mut self.members {
                let mut outbox = Outbox::default();
                member.evaluate(self.now, 1, &mut outbox).unwrap();
                let outputs = member.run(self.now, &mut outbox).unwrap();
                let isolated = &self.isolated;
                let delivered =
                    outbox.1.into_iter().filter(|(to, ..)| !isolated.contains(to) && !isolated.contains(id));
                self.delayed.extend(delivered.map(|envelope| (self.now + self.latency, (*id, envelope))));
                self.replies.extend(outputs.responses);
                self.reads.extend(outputs.reads);
                self.offers.extend(outputs.offers.into_iter().map(|offer| (offer.name.id, offer)));
                outputs.released.iter().for_each(|id| drop(self.offers.remove(id)));
                if let Some(flush) = outputs.flush {
                    flush.state.flush().unwrap();
                    member.flushed(self.now, flush.index).unwrap();
                }
                if let Some(fetch) = outputs.fetch {
                    self.fetch_count += 1;
                    self.fetches.insert(*id, fetch);
                }
                if !self.holds_fetches
                    && let Some(mut fetch) = self.fetches.remove(id)
                {
                    let offer = &self.offers[&fetch.name.id];
                    let chunk = snapshot::encode(offer, &[], snapshot::CHUNK_BYTES, &|| false).unwrap();
                    let chunk = snapshot::decode(&chunk).unwrap();
                    fetch.builder.write(&chunk.rows).unwrap();
                    fetch.builder.finish().unwrap();
                    member.fetched(fetch.name.id, Some(fetch.builder));
                    has_fetched = true;
                }
            }
            let arrived = self.delayed.extract_if(.., |(at, _)| *at <= self.now);
            let in_transit: Vec<_> = arrived.map(|(_, sent)| sent).collect();
            if in_transit.is_empty() && !has_fetched && !self.members.values().any(Member::has_work) {
                return;
            }
            for (from, (to, header, mut messages)) in in_transit {
                messages.retain(|message| !(self.lose)(&self.members, message));
                if let Some(member) = self.members.get_mut(&to) {
                    self.script.extend(messages.iter().filter_map(describe_message));
                    member.receive(self.now, from, &header, messages);
                    if let Some(error) = member.fault.take() {
                        self.quarantined.insert(to, error.code());
                        self.members.remove(&to);
                    }
                }
            }
        }
    }

    /// Restarts a member on `disk`.
    fn restart(&mut self, id: u64, disk: SimDisk) {
        let (log, generations) = disk.open();
        let config = MemberConfig::new(id, 1, self.now + id, self.now);
        self.members.insert(id, Member::open(config, (), log, generations).unwrap());
        self.disks.insert(id, disk);
    }

    /// Commits `count` entries, and lets all reachable members apply them.
    fn commit(&mut self, count: u64) {
        let leader = |group: &Group| group.members.keys().copied().find(|id| group.lease(*id) > group.now);
        self.ticks_until(|group| leader(group).is_some());
        (0..count).for_each(|ticket| self.put(leader(self).unwrap(), ticket));
        (0..30).for_each(|_| self.tick());
    }

    /// Commits writes for `seconds`, while the leadership moves between members 1 and 2 every ten seconds.
    fn write_through_elections(&mut self, seconds: u64) {
        for step in 0..seconds / 10 {
            (0..3).for_each(|_| self.commit(3));
            let successor = 2 - step % 2;
            let leader = self.members.get_mut(&(3 - successor)).unwrap();
            leader.core.change(&MembershipChange::TransferLeader(successor));
            self.ticks_until(|group| group.lease(successor) > group.now);
        }
    }

    fn has_caught_up(&self, id: u64) -> bool {
        self.members[&id].machine().position() == self.members[&1].machine().position()
    }

    fn tick(&mut self) {
        self.now += TICK_MS;
        for member in self.members.values_mut() {
            member.tick(self.now);
        }
        self.settle();
    }

    fn ticks_until(&mut self, done: impl Fn(&Group) -> bool) {
        for _ in 0..200 {
            if done(self) {
                return;
            }
            self.tick();
        }
        let seen: Vec<_> = self
            .members
            .values()
            .map(|m| (m.status(), m.core().membership().clone(), m.core().last_index()))
            .collect();
        panic!("the condition did not hold within 20 s: {} {seen:?}", self.now);
    }

    fn lease(&self, id: u64) -> u64 {
        self.members[&id].status().lease
    }

    fn is_leader(&self, id: u64) -> bool {
        self.members[&id].status().role == RaftRole::Leader
    }

    fn put(&mut self, id: u64, ticket: Ticket) {
        self.submit(id, ticket, put("A"));
    }

    fn submit(&mut self, id: u64, ticket: Ticket, request: Request) {
        let class = TestMachine::classify(&request);
        self.members.get_mut(&id).unwrap().submit(self.now, ticket, request.into(), class, u64::MAX);
        self.settle();
    }

    fn error(&self, ticket: Ticket) -> Option<ErrorCode> {
        self.response(ticket)?.as_ref().err().map(Error::code)
    }

    fn response(&self, ticket: Ticket) -> Option<&Result<Reply>> {
        self.replies.iter().find(|(response, _)| *response == ticket).map(|(_, reply)| reply)
    }
}

#[test]
fn clones_join_and_the_number_of_voters_stays_odd() {
    for (size, voters) in [(2, 1), (3, 3), (4, 3), (5, 5)] {
        let mut group = Group::converged(size);
        assert_eq!(group.members[&1].core().membership().voters.len(), voters);
        group.put(1, 7);
        group.tick();
        group.tick();
        assert!(matches!(group.response(7), Some(Ok(Reply::Stored { .. }))));
        for member in group.members.values() {
            assert_eq!(member.machine().position(), group.members[&1].machine().position());
            assert_eq!(member.machine().publish().keys, 1);
        }
    }
}

/// The simulator covers the rollbacks that a reachable member notices. Here, a majority goes on unnoticed.
#[test]
fn member_with_the_only_copy_of_a_write_stops_when_it_meets_the_other_history() {
    for (elections, lost, added) in
        (0..3).flat_map(|elections| [(elections, 9, 0), (elections, 3, 3), (elections, 2, 9)])
    {
        let mut group = Group::converged(3);
        group.commit(1);
        let snapshots = [1, 2].map(|id| (id, group.disks[&id].snapshot(id)));
        for _ in 0..elections {
            (1..=3).for_each(|id| group.restart(id, group.disks[&id].snapshot(id)));
            group.commit(0);
        }
        group.commit(lost);
        group.members.clear();
        snapshots.into_iter().for_each(|(id, disk)| group.restart(id, disk));
        group.commit(added);
        group.restart(3, group.disks[&3].snapshot(3));
        group.commit(0);
        assert_eq!(group.quarantined, [(3, ErrorCode::Diverged)].into(), "{elections} {lost} {added}");
    }
}

#[test]
fn suspect_member_waits_for_its_witness() {
    let mut group = Group::converged(3);
    group.commit(0);
    let snapshot = group.disks[&2].snapshot(2);
    group.isolated.insert(3);
    group.put(1, 7);
    assert!(matches!(group.response(7), Some(Ok(Reply::Stored { .. }))));

    // Only member 1 has the write now. It keeps crashing before it can be elected.
    group.isolated.clear();
    group.restart(2, snapshot);
    group.members.get_mut(&2).unwrap().suspect();
    for _ in 0..3 {
        group.members.remove(&1);
        for _ in 0..60_000 / TICK_MS {
            group.tick();
            assert!(!group.is_leader(2) && !group.is_leader(3));
        }
        group.restart(1, group.disks[&1].snapshot(1));
        group.ticks_until(|group| group.members[&2].in_contact(group.now).contains(&1));
    }

    group.commit(0);
    assert_eq!(group.members[&2].machine().publish().keys, 1);
    assert!(!group.members[&2].is_suspect());
}

#[test]
fn suspect_member_does_not_follow_a_leader_that_it_has_helped_to_replace() {
    let mut group = Group::converged(3);
    group.commit(0);
    let snapshot = group.disks[&2].snapshot(2);
    let paused = group.members.remove(&1).unwrap();
    group.commit(1);

    // Only member 3 has the new term and the write now, and it is cut off.
    group.isolated.insert(3);
    group.restart(2, snapshot);
    group.members.get_mut(&2).unwrap().suspect();
    group.ticks_until(|group| !group.members[&2].is_on_probation());

    // The old leader wakes up and is given a write.
    group.members.insert(1, paused);
    group.put(1, 7);
    (0..50).for_each(|_| group.tick());
    assert!(!matches!(group.response(7), Some(Ok(_))), "two histories were acknowledged");
}

#[test]
fn old_copy_does_not_lead_after_a_long_replay() {
    let mut group = Group::configured(1, |config| config);
    group.commit(1);
    let (log, generations) = group.disks[&1].snapshot(1).open();
    let config =
        MemberConfig { probation: Probation::among_others(), ..MemberConfig::new(1, 1, 7, group.now) };
    group.members.insert(1, Member::open(config, (), log, generations).unwrap());
    group.now += 60_000;
    group.settle();
    group.tick();
    assert!(group.members[&1].is_on_probation() && !group.is_leader(1));
    group.ticks_until(|group| group.is_leader(1));
}

/// Returns the settings of a member that compacts its log after every entry.
fn compacting(config: MemberConfig) -> MemberConfig {
    MemberConfig { flush_bytes: 1, ..config }
}

fn disk_with(free_bytes: u64) -> DiskAdmission {
    DiskAdmission::new(Some(FreeSpace { bytes: free_bytes, inodes: 1000 }), 1 << 20)
}

#[test]
fn absent_member_returns_without_a_copy_after_elections() {
    let mut group = Group::converged_with(3, compacting);
    group.commit(1);
    let copies = group.fetch_count;
    group.members.remove(&3);
    group.write_through_elections(30);
    let log = group.members[&1].core().log();
    assert!(log.compacted() > log.truncated().index + 20, "a restart would read the whole log");

    group.restart(3, group.disks[&3].clone());
    group.ticks_until(|group| group.has_caught_up(3));
    assert_eq!(group.fetch_count, copies);
    group.commit(0);
    for member in group.members.values() {
        assert_eq!(member.core().log().truncated().index, member.core().log().compacted());
    }
}

#[test]
fn slow_copy_outlasts_elections_and_compactions() {
    let mut group = Group::converged_with(3, compacting);
    let copies = group.fetch_count;
    group.holds_fetches = true;
    group.restart(4, SimDisk::new(4, ConfState::default(), &initial_rows()));
    for member in group.members.values_mut() {
        member.set_desired_membership(DesiredMembership { members: (1..=4).collect(), ..Default::default() });
    }
    group.ticks_until(|group| group.fetch_count > copies);
    group.write_through_elections(90);

    // The new leader does not even hear that the copy has been installed.
    group.holds_fetches = false;
    group.lose = |_, message| message.from == 4 && message.get_msg_type() == MessageType::MsgAppendResponse;
    group.tick();
    group.lose = |_, _| false;
    group.ticks_until(|group| group.has_caught_up(4));
    assert_eq!(group.fetch_count, copies + 1);
}

#[test]
fn copy_waits_until_it_fits_beside_the_old_one() {
    let mut group = Group::converged_with(3, compacting);
    let copies = group.fetch_count;
    // Low space ends the claim of an absent member.
    group.isolated.insert(3);
    group.members.values_mut().for_each(|member| member.set_disk_admission(disk_with(2 << 20)));
    group.write_through_elections(30);
    group.members.values_mut().for_each(|member| member.machine.size = 3 << 20);

    group.isolated.clear();
    (0..10).for_each(|_| group.commit(0));
    assert_eq!(group.fetch_count, copies);
    assert_eq!(group.members[&3].snapshot_shortage(group.now), Some(13 << 17));
    group.members.get_mut(&3).unwrap().set_disk_admission(disk_with(4 << 20));
    group.ticks_until(|group| group.has_caught_up(3));
    assert_eq!(group.members[&3].snapshot_shortage(group.now), None);
}

#[test]
fn flush_releases_no_segment_while_a_task_holds_a_pointer_into_it() {
    let runs = RunLimits { min_bytes: 1, ..RunLimits::default() };
    let mut group = Group::converged_with(1, |config| MemberConfig { runs, ..config });
    // `A` gets a segment to itself.
    for (key, byte) in [("before", 1), ("A", 2), ("after", 3)] {
        group.submit(1, byte.into(), Request::Put(key.into(), vec![byte; 20_000]));
    }
    let now = group.now;
    let member = group.members.get_mut(&1).unwrap();
    let flushed = member.machine().position().index;
    let pause = Arc::new(Barrier::new(2));
    member.machine.pause = Some(pause.clone());
    member.core.propose(Part { number: 1, count: 1 }.encode(), copy_payload("A", "B").into()).unwrap();
    let task = member.run(now, &mut Outbox::default()).unwrap().tasks.remove(0);

    // The task has read the pointer of `A` when a flush moves the value, and a collection follows.
    let task = std::thread::spawn(move || task.run(&|| 0));
    pause.wait();
    let state = member.state();
    state.flush().unwrap();
    member.flushed(now, flushed).unwrap();
    let options = GcOptions {
        first_segment: member.core().log().first_segment(),
        install_count: 0,
        garbage_allowance: 1 << 30,
        force_scan: false,
        low_disk_space: false,
        copy_budget: 0,
    };
    gc::collect(&*state, options, &mut |_| Ok(()), &|| false).unwrap();
    pause.wait();
    task.join().unwrap();

    group.tick();
    state.value_log().delete_unpinned(&|| false);
    assert_eq!(state.record(b"B").unwrap().unwrap().value(), [2; 20_000]);
    assert_eq!(group.members[&1].core().log().truncated().index, flushed);
}

#[test]
fn slow_index_delays_writes_without_blocking_the_member() {
    thread_local! {
        static DRAINS: RefCell<Vec<Box<dyn FnOnce() + Send>>> = RefCell::default();
    }
    for (slow, does_drain) in [(&[1][..], true), (&[2, 3], true), (&[1], false), (&[2, 3], false)] {
        DRAINS.take();
        let mut group = Group::configured(3, |config| {
            if slow.contains(&config.id) {
                MemberConfig {
                    memtable_bytes: 20_000,
                    spawn: |drain| DRAINS.with_borrow_mut(|drains| drains.push(drain)),
                    ..config
                }
            } else {
                config
            }
        });
        group.ticks_until(|group| {
            let membership = group.members[&1].core().membership();
            membership.voters.len() == 3 && membership.voters_outgoing.is_empty()
        });
        let term = group.members[&1].core().term();
        let is_delayed = |ticket: &Ticket| {
            group.submit(1, *ticket, put(&ticket.to_string()));
            group.response(*ticket).is_none()
        };
        let delayed = (1..2000).find(is_delayed).expect("a write should be delayed");

        (1..MAX_THROTTLED_TICKS).for_each(|_| group.tick());
        assert!(group.response(delayed).is_none());
        assert!(group.members[&1].min_deadline() > group.now, "the write waits instead of timing out");
        // The write must complete eventually even if the background task never runs.
        if does_drain {
            DRAINS.take().into_iter().for_each(|drain| drain());
        }
        group.ticks_until(|group| group.response(delayed).is_some());
        assert!(matches!(group.response(delayed), Some(Ok(_))));
        assert_eq!(group.members[&1].core().term(), term);
    }
}

#[test]
fn new_leader_is_elected_only_after_the_promise_expires() {
    let mut group = Group::converged(3);
    let died = group.now;
    group.isolated.insert(1);
    group.ticks_until(|group| group.is_leader(2) || group.is_leader(3));
    assert!(group.now >= died + PROMISE_MS);
    assert!(group.lease(1) <= died + LEASE_MS, "the old lease has expired");
    let leader = if group.is_leader(2) { 2 } else { 3 };
    group.put(leader, 8);
    assert!(matches!(group.response(8), Some(Ok(_))));
    group.isolated.clear();
    group.ticks_until(|group| !group.is_leader(1) && group.members[&1].machine().publish().keys == 1);
}

#[test]
fn restarted_member_does_not_vote_until_the_promise_expires() {
    let mut group = Group::converged(3);
    let Group { members, now, .. } = &mut group;
    let (log, generations) = members.remove(&2).unwrap().into_stores();
    let mut opened: TestMember =
        Member::open(MemberConfig::new(2, 1, 9, *now), (), log, generations).unwrap();
    let mut vote_request = Message {
        from: 3,
        to: 2,
        term: opened.core().term() + 1,
        index: 1000,
        log_term: u64::MAX,
        ..Message::default()
    };
    vote_request.set_msg_type(MessageType::MsgRequestVote);
    let mut outbox = Outbox::default();
    opened.step(*now + PROMISE_MS - 1, vote_request.clone());
    opened.run(*now + PROMISE_MS - 1, &mut outbox).unwrap();
    assert!(outbox.0.is_empty(), "it may have made a promise before the restart");
    opened.step(*now + PROMISE_MS, vote_request.clone());
    opened.run(*now + PROMISE_MS, &mut outbox).unwrap();
    assert_eq!(outbox.0.len(), 1);
    assert!(!outbox.0[0].reject);
    let (log, generations) = opened.into_stores();
    let mut again: TestMember = Member::open(MemberConfig::new(2, 1, 9, *now), (), log, generations).unwrap();
    vote_request.term += 1;
    vote_request.context = b"CampaignTransfer".to_vec().into();
    again.step(*now, vote_request);
    let mut outbox = Outbox::default();
    again.run(*now, &mut outbox).unwrap();
    assert_eq!(outbox.0.len(), 1, "a leadership transfer overrides the promise");
}

#[test]
fn a_leader_without_a_majority_has_no_lease_and_confirms_no_read() {
    let mut group = Group::converged(3);
    assert!(group.lease(1) > group.now && group.lease(1) < u64::MAX);
    group.isolated.extend([2, 3]);
    let isolated = group.now;
    group.members.get_mut(&1).unwrap().read_index(5);
    for _ in 0..30 {
        group.tick();
    }
    assert!(group.lease(1) <= isolated + LEASE_MS);
    assert!(!group.is_leader(1), "a leader without a quorum should step down");
    assert_eq!(group.reads[0].1.as_ref().unwrap_err().code(), ErrorCode::NotLeader);
    assert_eq!(group.reads.len(), 1);
}

#[test]
fn late_answers_confirm_a_read() {
    let mut group = Group::converged(3);
    group.latency = 3 * TICK_MS;
    let started = group.now;
    group.members.get_mut(&1).unwrap().read_index(1);
    group.settle();
    group.ticks_until(|group| !group.reads.is_empty());
    assert!(group.reads[0].1.is_ok());
    assert_eq!(group.now, started + 2 * group.latency);
}

#[test]
fn slow_disk_excuses_silence_until_the_connection_fails() {
    let mut group = Group::converged(3);
    for member in group.members.values_mut() {
        member.handover.health.sync_us = 600_000;
    }
    (0..5).for_each(|_| group.tick());
    group.isolated.insert(1);
    (0..20).for_each(|_| group.tick());
    assert!(group.members.values().all(|member| member.status().leader == 1));
    assert!(group.lease(1) < group.now);

    for follower in [2, 3] {
        group.members.get_mut(&follower).unwrap().peer_unreachable(1);
    }
    group.tick();
    assert!(group.is_leader(2) || group.is_leader(3));
}

#[test]
fn one_round_confirms_all_pending_reads() {
    let mut group = Group::converged(3);
    for ticket in 1..=3 {
        group.members.get_mut(&1).unwrap().read_index(ticket);
    }
    group.settle();
    let tickets: Vec<Ticket> =
        group.reads.iter().map(|(ticket, result)| result.as_ref().map(|()| *ticket).unwrap()).collect();
    assert_eq!(tickets, [1, 2, 3]);
    group.members.get_mut(&2).unwrap().read_index(4);
    group.settle();
    assert_eq!(
        group.reads[3].1.as_ref().unwrap_err().code(),
        ErrorCode::NotLeader,
        "a follower rejects reads"
    );
}

#[test]
fn leadership_transfer_forfeits_the_lease_for_the_term() {
    let mut group = Group::converged(3);
    let now = group.now;
    let term = group.members[&1].status().term;
    // The transfer message is lost.
    group.isolated.insert(1);
    let leader = group.members.get_mut(&1).unwrap();
    leader.leave(now);
    let mut outbox = Outbox::default();
    leader.run(now, &mut outbox).unwrap();
    assert!(outbox.0.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow));
    assert_eq!((leader.status().lease, leader.status().term), (0, term));
    group.isolated.clear();
    for _ in 0..5 {
        group.tick();
        assert!(group.members[&1].status().term > term || group.lease(1) == 0);
    }
}

#[test]
fn shutdown_transfers_leadership_even_to_a_learner() {
    for size in [2, 3] {
        let mut group = Group::converged(size);
        let now = group.now;
        group.members.get_mut(&1).unwrap().leave(now);
        group.settle();
        group.ticks_until(|group| group.members[&1].can_shut_down(group.now) && !group.is_leader(1));
        // The group no longer needs member 1.
        group.isolated.insert(1);
        group.ticks_until(|group| {
            group.members.keys().any(|id| *id != 1 && group.is_leader(*id) && group.lease(*id) > group.now)
        });
        let leader = group.members.keys().copied().find(|id| *id != 1 && group.is_leader(*id)).unwrap();
        group.put(leader, 9);
        // A sole voter first waits for its learner.
        assert_eq!(group.response(9).is_none(), size == 2);
        group.ticks_until(|group| group.members[&leader].core().has_applied_entire_log());
        assert!(matches!(group.response(9), Some(Ok(_))), "{size} members");
    }
}

#[test]
fn deposed_leader_rejects_queued_requests_and_learns_the_outcome_of_its_entry() {
    let mut group = Group::converged(3);
    let last = group.members[&1].core().last_index();
    group.isolated.insert(1);
    group.put(1, 10);
    group.put(1, 11);
    assert_eq!(group.members[&1].core().last_index(), last + 1, "one entry at a time");
    group.ticks_until(|group| !group.is_leader(1));
    assert_eq!((group.error(10), group.error(11)), (None, Some(ErrorCode::NotLeader)));
    group.ticks_until(|group| group.is_leader(2) || group.is_leader(3));
    group.isolated.clear();
    group.ticks_until(|group| group.members[&1].is_idle());
    assert_eq!(group.error(10), Some(ErrorCode::NotLeader));
    assert_eq!(crate::replica::test_machine::RETRACTED.get(), 1, "its messages are owed to nobody");
}

#[test]
fn batch_without_effects_needs_no_entry_but_a_quorum() {
    let mut group = Group::converged(3);
    let start = group.members[&1].core().last_index();
    group.submit(1, 1, Request::Delete("absent".into()));
    assert!(matches!(group.response(1), Some(Ok(Reply::Absent))));

    group.isolated.insert(1);
    group.members.get_mut(&1).unwrap().config.quorum_reads = false;
    group.submit(1, 2, Request::Delete("absent".into()));
    assert!(matches!(group.response(2), Some(Ok(Reply::Absent))), "the lease is trusted");
    group.members.get_mut(&1).unwrap().config.quorum_reads = true;
    group.submit(1, 3, Request::Delete("absent".into()));
    assert!(group.response(3).is_none(), "the response could be stale");
    assert_eq!(group.members[&1].core().last_index(), start);
    group.ticks_until(|group| group.response(3).is_some());
    assert_eq!(group.error(3), Some(ErrorCode::NotLeader));
}

#[test]
fn batch_without_effects_shares_the_fate_of_the_next_entry() {
    let mut group = Group::converged(3);
    // The followers get the entry, but the leader hears nothing until it has been replaced.
    group.lose = |_, message| message.to == 1 || message.from == 1 && message.entries.is_empty();
    group.submit(1, 1, Request::Delete("A".into()));
    group.put(1, 2);
    group.ticks_until(|group| !group.is_leader(1) && (group.is_leader(2) || group.is_leader(3)));
    assert!(group.response(1).is_none(), "its client would repeat it after the later write");
    group.lose = |_, _| false;
    group.ticks_until(|group| group.response(2).is_some());
    assert!(matches!((group.response(1), group.response(2)), (Some(Ok(Reply::Absent)), Some(Ok(_)))));
}

#[test]
fn member_answers_for_its_term_only_once_it_has_caught_up_and_is_not_suspect() {
    let mut group = Group::converged(3);
    group.commit(1);
    let mandate = group.members[&1].mandate().unwrap();
    let answer = |group: &Group| group.members[&2].status().answer(2);
    assert!(mandate.is_confirmed_by(&[answer(&group).unwrap()]) && group.members[&2].mandate().is_none());
    group.members.get_mut(&2).unwrap().suspect();
    assert_eq!(answer(&group), None);

    group.isolated.insert(2);
    group.members.remove(&2);
    group.restart(2, group.disks[&2].snapshot(1));
    (0..30).for_each(|_| group.tick());
    assert_eq!(answer(&group), None, "it may be a copy");
    group.isolated.clear();
    group.ticks_until(|group| answer(group).is_some());
}

#[test]
fn suspect_does_not_follow_a_leader_whose_clock_has_stopped() {
    let mut group = Group::converged(3);
    group.commit(1);
    let old_disk = group.disks[&2].snapshot(1);
    let mut paused = group.members.remove(&1).unwrap();
    let paused_at = group.now;
    group.commit(1);

    // Member 2 forgets the new term, its only witness is away, and the old leader wakes up with a valid lease.
    group.members.clear();
    group.restart(2, old_disk);
    let mut suspect = group.members.remove(&2).unwrap();
    suspect.suspect();
    let last_index = suspect.core().last_index();
    paused.submit(paused_at, 9, put("A").into(), TestMachine::classify(&put("A")), u64::MAX);
    for step in 0..6 {
        let now = paused_at + step * TICK_MS;
        let mut outboxes = [Outbox::default(), Outbox::default()];
        paused.tick(now);
        paused.evaluate(now, 1, &mut outboxes[0]).unwrap();
        assert!(paused.run(now, &mut outboxes[0]).unwrap().responses.is_empty(), "it has committed a write");
        suspect.tick(group.now + step * TICK_MS);
        suspect.run(group.now + step * TICK_MS, &mut outboxes[1]).unwrap();
        for (to, header, messages) in outboxes.into_iter().flat_map(|outbox| outbox.1) {
            match to {
                1 => paused.receive(now, 2, &header, messages),
                2 => suspect.receive(group.now + step * TICK_MS, 1, &header, messages),
                _ => {}
            }
        }
    }
    assert_eq!((suspect.core().last_index(), suspect.status().leader), (last_index, 0));
}

#[test]
fn background_work_waits_for_the_entry_in_flight() {
    let mut group = Group::converged(3);
    group.put(1, 1);
    group.members.get_mut(&1).unwrap().machine.background = Some(put("background"));
    let last = group.members[&1].core().last_index();
    group.isolated.insert(1);
    group.put(1, 2);
    (0..3).for_each(|_| group.tick());
    assert_eq!(group.members[&1].core().last_index(), last + 1);
    group.isolated.clear();
    group.ticks_until(|group| group.members[&1].machine().publish().keys == 2);
    assert_eq!(group.replies.len(), 2, "background work has no caller");
}

#[test]
fn queued_request_is_rejected_before_its_deadline() {
    let mut group = Group::converged(3);
    group.isolated.insert(1);
    group.put(1, 1);
    let deadline = group.now + 6 * TICK_MS;
    group.members.get_mut(&1).unwrap().submit(group.now, 2, put("B").into(), Default::default(), deadline);
    group.ticks_until(|group| group.response(2).is_some());
    assert_eq!(group.error(2), Some(ErrorCode::DeadlineExceeded));
    assert!(group.now < deadline);
}

#[test]
fn a_leader_that_inherits_the_change_that_removes_it_steps_down() {
    let mut group = Group::converged(2);
    // Member 2 takes over, but never learns that member 1 has received the entry that ends the joint configuration.
    group.lose = |members, message| {
        let log = members[&1].core().log();
        let last = log.entries(log.last_index(), log.last_index() + 1, 1 << 20).unwrap();
        let ends = |entry: &Entry| {
            let change = ConfChangeV2::parse_from_bytes(&entry.data).unwrap_or_default();
            entry.get_entry_type() == EntryType::EntryConfChangeV2 && change.changes.is_empty()
        };
        let responses = [MessageType::MsgAppendResponse, MessageType::MsgHeartbeatResponse];
        message.from == 1 && responses.contains(&message.get_msg_type()) && last.iter().any(ends)
    };
    let now = group.now;
    group.members.get_mut(&1).unwrap().leave(now);
    group.ticks_until(|group| group.is_leader(2));
    let joint = group.members[&1].core().membership().clone();
    assert_eq!((&joint.voters[..], &joint.voters_outgoing[..]), (&[2][..], &[1][..]));
    // Member 1 is therefore elected again, and commits that entry.
    group.ticks_until(|group| group.members[&1].core().membership().voters_outgoing.is_empty());
    assert!(!group.is_leader(1), "it is no longer a voter");
    group.lose = |_, _| false;
    group.ticks_until(|group| group.is_leader(2) && group.lease(2) > group.now);
    group.put(2, 9);
    assert!(matches!(group.response(9), Some(Ok(_))));
}

fn describe_message(message: &Message) -> Option<String> {
    let Message { from, to, term, index, commit, msg_type, reject, .. } = message;
    let entries: String = message
        .entries
        .iter()
        .map(|entry| format!(" entry {}@{}", entry.index, term_number(entry.term)))
        .collect();
    let kind = format!("{msg_type:?}").replace("Msg", "");
    if kind == "Heartbeat" || kind == "HeartbeatResponse" {
        return None;
    }
    let more = if *reject {
        " rejected".into()
    } else if kind == "Append" {
        format!("{entries} commit {commit}")
    } else if kind == "AppendResponse" && *index > 0 {
        format!(" synced {index}")
    } else {
        String::new()
    };
    let term = term_number(*term);
    Some(format!("{from} -> {to}  term {term}  {kind}{more}"))
}

impl Group {
    /// Returns one paragraph of a golden file: the description, the messages and the resulting state.
    fn record(&mut self, what: &str, action: impl FnOnce(&mut Group)) -> String {
        self.script = vec![format!("# {what}")];
        action(self);
        for (ticket, reply) in self.replies.drain(..) {
            self.script.push(format!("client {ticket} receives {:?}", reply.map_err(|error| error.code())));
        }
        for (id, member) in &self.members {
            let Status { role, term, .. } = member.status();
            let last = member.core().last_index();
            let applied = member.machine().position().index;
            self.script.push(format!(
                "    member {id}: {role:?}, term {}, log to {last}, applied {applied}",
                term_number(term)
            ));
        }
        self.script.join("\n") + "\n\n"
    }
}

/// Compares `text` with `tests/golden/NAME.txt`. `UPDATE_GOLDEN=1` rewrites the file.
fn golden(name: &str, text: &str) {
    let path = format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    if std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        std::fs::write(&path, text).unwrap();
    }
    assert!(std::fs::read_to_string(&path).unwrap() == text, "{path} would be:\n{text}");
}

#[test]
fn golden_election_and_recovery() {
    let mut group = Group::converged(3);
    let mut text = group.record(
        "A put is acknowledged once a majority has fsynced it. Entries are shown as INDEX@TERM.",
        |group| group.put(1, 1),
    );
    group.isolated.insert(1);
    text += &group
        .record("The leader is partitioned. It appends another put but cannot commit it.", |group| {
            group.put(1, 2)
        });
    text += &group.record(
        "The followers campaign at once, and the higher ID gives way. The winner commits an empty entry.",
        |group| {
            group.ticks_until(|group| group.is_leader(2) || group.is_leader(3));
        },
    );
    golden("election", &text);
    let leader = if group.is_leader(2) { 2 } else { 3 };
    let mut text = group
        .record("Continues election.txt: the group accepts writes without member 1.", |group| {
            group.put(leader, 3)
        });
    group.isolated.clear();
    text += &group.record(
        "Member 1 reconnects. Its last entry is overwritten, and that client is told that nothing was written.",
        |group| {
            group.ticks_until(|group| {
                group.members[&1].machine().position() == group.members[&leader].machine().position()
            });
        },
    );
    golden("recovery", &text);
}

#[test]
#[ignore = "make test-all"]
fn failover_takes_one_election_timeout() {
    let is_slow = |&(seed, is_behind): &(u64, bool)| {
        let mut group = Group::converged_with(3, |config| MemberConfig { seed, ..config });
        group.put(1, 1);
        if is_behind {
            // Only member 2 can win, but it may ask for a vote before member 3 has given up on the leader.
            group.isolated.insert(3);
            group.put(1, 2);
            group.members.get_mut(&2).unwrap().tick(group.now);
        }
        group.isolated = BTreeSet::from([1]);
        let failed_at = group.now;
        group.ticks_until(|group| group.is_leader(2) || group.is_leader(3));
        group.now - failed_at > 1500
    };
    let cases = (0..40).flat_map(|seed| [(seed, false), (seed, true)]);
    assert_eq!(cases.filter(is_slow).collect::<Vec<_>>(), []);
}
