//! Tests of the replica thread on in-memory stores.

use super::*;
use crate::replica::raft::envelope::{Header, Sender};
use crate::replica::raft::outputs::MemberConfig;
use crate::replica::raft::queue::QueueLimits;
use crate::replica::raft::snapshot::SnapshotName;
use crate::replica::test_machine::{Reply, Request, TestMachine, initial_rows, put};
use crate::store::doubles::{MemoryGenerations, SimDisk};
use crate::store::log::SegmentLog;
use bytes::Bytes;
use raft::eraftpb::{ConfState, MessageType};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

type TestInbox =
    Inbox<TestMachine, (SegmentLog, MemoryGenerations), <MemoryGenerations as Generations>::Builder>;

const MIB: u64 = 1 << 20;

fn disk() -> SimDisk {
    let membership = ConfState { voters: vec![1], ..ConfState::default() };
    SimDisk::new(7, membership, &initial_rows())
}

fn start_on(disk: &SimDisk, free: Arc<AtomicU64>) -> TestInbox {
    let (log, generations) = disk.open();
    let member = Member::open(config(7), (), log, generations).unwrap();
    let inbox = start(member, environment(Arc::new(Disconnected::default()), free)).unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    while !inbox.shared.has_lease() {
        assert!(Instant::now() < deadline, "the replica did not start");
        std::thread::yield_now();
    }
    inbox
}

fn sender(id: u64) -> Sender {
    Sender { cluster: "c".into(), group: 0, incarnation: 1, id }
}

/// Returns the header of a peer of the member with the seed 7.
fn header() -> Header {
    Header { session: 1, your_session: 7, ..Header::default() }
}

fn environment(transport: Arc<dyn PeerTransport>, free: Arc<AtomicU64>) -> Dependencies {
    let free = Box::new(move || Some(FreeSpace { bytes: free.load(Ordering::Relaxed), inodes: 1000 }));
    Dependencies {
        transport,
        sender: sender(1),
        free_space: free,
        reserve: 64 << 20,
        quarantine: Box::new(|_| Ok(())),
        clear_suspect: Box::new(|| Ok(())),
    }
}

fn config(seed: u64) -> MemberConfig {
    MemberConfig::new(1, 1, seed, 0)
}

/// A transport that loses every message. It serves a snapshot that never ends, and counts the chunk requests.
#[derive(Default)]
struct Disconnected(AtomicU64);

impl PeerTransport for Disconnected {
    fn send(&self, _to: u64, _is_append: bool, _envelope: Bytes) {}

    fn fetch_snapshot_chunk(&self, _from: u64, _id: u64, _after: &[u8]) -> Result<Bytes> {
        std::thread::sleep(Duration::from_millis(1));
        let row = self.0.fetch_add(1, Ordering::Relaxed).to_be_bytes().to_vec();
        let chunk = (false, 0u64, vec![([&[4][..], &row].concat(), Vec::<u8>::new())]);
        Ok(envelope::seal(postcard::serialize_with_flavor(&chunk, vec![2]).unwrap()).into())
    }

    fn fetch_row(&self, _from: u64, _envelope: Bytes) -> Result<Bytes> {
        unreachable!("no value is corrupt")
    }
}

struct NoopHost;

impl MemberHost for NoopHost {
    fn publish(&mut self, _status: &Status) {}
    fn send(&mut self, _to: u64, _header: &Header, messages: &[Message]) {
        assert!(messages.is_empty(), "a sole voter sends no messages");
    }
}

fn unlimited_space() -> Arc<AtomicU64> {
    Arc::new(AtomicU64::new(u64::MAX))
}

fn delete(key: &str) -> Request {
    Request::Delete(key.into())
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

fn execute(inbox: &TestInbox, request: Request) -> Result<Reply> {
    inbox.submit(request, soon())?.blocking_recv().expect("a response")
}

#[test]
fn acknowledged_writes_survive_a_power_loss() {
    let disk = disk();
    let inbox = start_on(&disk, unlimited_space());
    for number in 0..50 {
        assert!(matches!(execute(&inbox, put(&number.to_string())), Ok(Reply::Stored { created: true, .. })));
    }
    disk.crash(3);
    let (log, generations) = disk.open();
    let mut member: Member<TestMachine, _, _> = Member::open(config(8), (), log, generations).unwrap();
    member.run(0, &mut NoopHost).unwrap();
    assert_eq!(member.machine().publish().keys, 50);
}

#[test]
fn restart_with_a_wrong_wall_clock_keeps_the_group_clock() {
    const DAY: u64 = 24 * 3600 * 1000;
    let disk = disk();
    let clock_after_write = |wall_clock| {
        let (log, generations) = disk.open();
        let config = MemberConfig { wall_clock, ..config(8) };
        let mut member: Member<TestMachine, _, _> = Member::open(config, (), log, generations).unwrap();
        member.submit(0, 1, put("A").into(), Default::default(), u64::MAX);
        while !member.is_idle() {
            member.evaluate(0, wall_clock, &mut NoopHost).unwrap();
            member.run(0, &mut NoopHost).unwrap();
        }
        member.machine().time().clock
    };
    assert_eq!(clock_after_write(19_000 * DAY), 19_000 * DAY);
    // Nothing is flushed yet, so the group clock is stored only in the log.
    disk.crash(3);
    assert_eq!(clock_after_write(19_043 * DAY), 19_000 * DAY);
}

#[test]
fn queued_requests_share_an_entry_and_a_sync() {
    let (log, generations) = disk().open();
    let mut member: Member<TestMachine, _, _> = Member::open(config(7), (), log, generations).unwrap();
    member.run(0, &mut NoopHost).unwrap();
    let before = member.core().log().sync_count();
    (0..5000).for_each(|ticket| {
        member.submit(0, ticket, put(&ticket.to_string()).into(), Default::default(), u64::MAX)
    });
    let mut commands = 0;
    for entries in 1..=2 {
        member.evaluate(0, 1, &mut NoopHost).unwrap();
        let outputs = member.run(0, &mut NoopHost).unwrap();
        commands += outputs.commands;
        assert_eq!((outputs.entries, member.core().log().sync_count() - before), (1, entries));
        assert_eq!(outputs.responses.len() as u64, outputs.commands);
    }
    assert_eq!((commands, member.queued()), (5000, 0));
}

#[test]
fn disk_failure_reports_an_unknown_outcome_and_stops_the_node() {
    let disk = disk();
    let inbox = start_on(&disk, unlimited_space());
    execute(&inbox, put("before")).unwrap();
    disk.fail_at(1);
    assert_eq!(execute(&inbox, put("during")).unwrap_err().code(), ErrorCode::UnknownOutcome);
    let deadline = soon();
    while inbox.shared.failure().is_none() {
        assert!(Instant::now() < deadline, "the failure was not reported");
        std::thread::yield_now();
    }
    assert_eq!(execute(&inbox, put("after")).unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(!inbox.shared.has_lease());
    assert!(inbox.shared.snapshot.read().is_none(), "no snapshot is readable after a failure");
    assert!(inbox.close(Duration::from_secs(20)).unwrap().is_none(), "there is nothing to close");
}

#[test]
fn snapshot_published_after_a_failure_is_not_served() {
    let inbox = start_on(&disk(), unlimited_space());
    execute(&inbox, put("before")).unwrap();
    let shared = &inbox.shared;
    let live = shared.snapshot().unwrap();
    shared.fail(Error::new(ErrorCode::Corrupt, "a row"));
    *shared.snapshot.write() = Some(live);
    assert_eq!(shared.snapshot().map(drop).unwrap_err().code(), ErrorCode::StorageFailure);
}

/// Repeats a request until the thread has measured the free space again.
fn execute_until(inbox: &TestInbox, request: &Request, wanted: impl Fn(&Result<Reply>) -> bool) {
    let deadline = soon();
    while !wanted(&execute(inbox, request.clone())) {
        assert!(Instant::now() < deadline, "the free space was not measured");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn is_full(reply: &Result<Reply>) -> bool {
    matches!(reply, Ok(Reply::DiskFull))
}

#[test]
fn full_disk_rejects_writes_then_deletes_and_recovers() {
    let free = unlimited_space();
    let inbox = start_on(&disk(), free.clone());
    execute(&inbox, put("A")).unwrap();
    execute(&inbox, put("B")).unwrap();
    free.store(64 * MIB - 1, Ordering::Relaxed);
    execute_until(&inbox, &put("B"), is_full);
    assert!(matches!(execute(&inbox, delete("A")), Ok(Reply::Deleted)));
    free.store(16 * MIB - 1, Ordering::Relaxed);
    execute_until(&inbox, &delete("A"), is_full);
    free.store(u64::MAX, Ordering::Relaxed);
    execute_until(&inbox, &put("C"), |reply| matches!(reply, Ok(Reply::Stored { .. })));
}

#[test]
fn an_expired_request_is_not_proposed() {
    let inbox = start_on(&disk(), unlimited_space());
    let late = inbox.submit(put("A"), Instant::now()).unwrap().blocking_recv().unwrap();
    assert_eq!(late.unwrap_err().code(), ErrorCode::DeadlineExceeded);
    assert_eq!(inbox.shared.stats.lock().commands, 0);
}

#[test]
fn close_finishes_accepted_requests_and_rejects_new_ones() {
    let disk = disk();
    let inbox = start_on(&disk, unlimited_space());
    let waiting: Vec<_> =
        (0..500).map(|number| inbox.submit(put(&number.to_string()), soon()).unwrap()).collect();
    inbox.shared.closing.store(true, Ordering::Release);
    assert_eq!(inbox.submit(put("late"), soon()).unwrap_err().code(), ErrorCode::Closed);
    let (log, _generations) = inbox.close(Duration::from_secs(20)).unwrap().unwrap();
    for receiver in waiting {
        assert!(matches!(receiver.blocking_recv().unwrap(), Ok(Reply::Stored { .. })));
    }
    assert!(log.last_index() > 1);
}

#[test]
fn full_disk_cancels_a_snapshot_transfer() {
    let rows = initial_rows();
    let (log, generations) = SimDisk::new(7, ConfState::default(), &rows).open();
    let member: Member<TestMachine, _, _> = Member::open(config(7), (), log, generations).unwrap();
    let transport = Arc::new(Disconnected::default());
    let free = unlimited_space();
    let inbox = start(member, environment(transport.clone(), free.clone())).unwrap();
    let mut offer = Message { from: 2, to: 1, term: 5, ..Message::default() };
    offer.set_msg_type(MessageType::MsgSnapshot);
    offer.mut_snapshot().data = SnapshotName { id: 1, index: 9, term: 5, bytes: 0 }.encode().into();
    inbox.receive(2, header(), vec![offer], 1).unwrap();
    let requests = || transport.0.load(Ordering::Relaxed);
    let deadline = soon();
    while requests() < 10 {
        assert!(Instant::now() < deadline, "the transfer did not start");
        std::thread::yield_now();
    }
    free.store(16 * MIB - 1, Ordering::Relaxed);
    while {
        let before = requests();
        std::thread::sleep(Duration::from_millis(300));
        requests() > before
    } {
        assert!(Instant::now() < deadline, "the transfer was not cancelled");
    }
}

#[test]
fn corruption_in_a_replaced_generation_is_ignored() {
    let inbox = start_on(&disk(), unlimited_space());
    let shared = &inbox.shared;
    let (_, other_generations) = disk().open();
    let old = other_generations.live();
    let corruption = Error::new(ErrorCode::Corrupt, "a row");
    assert!(!shared.fail_if_live(&old, &corruption));
    assert!(execute(&inbox, put("after")).is_ok() && shared.failure().is_none());
    assert!(shared.fail_if_live(&shared.snapshot().unwrap().state, &corruption));
    assert!(shared.failure().is_some());
}

/// A transport that simulates member 2, which votes and acknowledges heartbeats but never accepts an entry.
#[derive(Default)]
struct Voter(OnceLock<TestInbox>);

impl PeerTransport for Voter {
    fn send(&self, _to: u64, _is_append: bool, envelope: Bytes) {
        let Some(inbox) = self.0.get() else { return };
        for message in envelope::open(&envelope, &sender(2)).unwrap().messages {
            let kind = match message.get_msg_type() {
                MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
                MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
                MessageType::MsgHeartbeat => MessageType::MsgHeartbeatResponse,
                _ => continue,
            };
            let term = message.term;
            let context = message.context.clone();
            let mut response = Message { from: 2, to: 1, term, context, ..Message::default() };
            response.set_msg_type(kind);
            let _ = inbox.receive(2, header(), vec![response], 1);
        }
    }

    fn fetch_snapshot_chunk(&self, _from: u64, _id: u64, _after: &[u8]) -> Result<Bytes> {
        unreachable!("member 1 is the leader")
    }

    fn fetch_row(&self, _from: u64, _envelope: Bytes) -> Result<Bytes> {
        unreachable!("no value is corrupt")
    }
}

#[test]
fn full_queue_drops_cancelled_requests_and_does_not_block_close() {
    let membership = ConfState { voters: vec![1, 2], ..ConfState::default() };
    let (log, generations) = SimDisk::new(7, membership, &initial_rows()).open();
    let capacity = 16384;
    let config =
        MemberConfig { queue: QueueLimits { max_requests: capacity, ..QueueLimits::default() }, ..config(7) };
    let member: Member<TestMachine, _, _> = Member::open(config, (), log, generations).unwrap();
    let transport = Arc::new(Voter::default());
    let inbox = start(member, environment(transport.clone(), unlimited_space())).unwrap();
    assert!(transport.0.set(inbox.clone()).is_ok());
    let deadline = soon();
    let wait = || {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    };
    while !inbox.shared.is_leader() {
        wait();
    }
    // The leader's first entry never commits, so nothing is evaluated.
    let queued = || inbox.shared.stats.lock().queue as usize;
    let fill = || {
        let waiting: Vec<_> = (0..capacity).map(|_| inbox.submit(put("A"), soon()).unwrap()).collect();
        while queued() < capacity {
            wait();
        }
        waiting
    };
    let waiting = fill();
    assert_eq!(execute(&inbox, put("B")).unwrap_err().code(), ErrorCode::Overloaded);
    drop(waiting);
    while queued() > 0 {
        wait();
    }
    let waiting = fill();
    assert!(inbox.close(Duration::from_secs(20)).unwrap().is_some());
    for receiver in waiting {
        assert_eq!(receiver.blocking_recv().unwrap().unwrap_err().code(), ErrorCode::Closed);
    }
}
