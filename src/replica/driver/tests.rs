//! The replica thread on memory doubles: acknowledgement, group commit, failing disks, full disks, close.

use super::*;
use crate::cluster::slots::SlotTable;
use crate::replica::command::{Command as Write, Condition, Put, Reply, Request};
use crate::replica::envelope::{Gate, Sender};
use crate::replica::keyspace::{Keyspace, initial_rows};
use crate::replica::member::Setup;
use crate::replica::snapshot::SnapshotName;
use crate::store::doubles::{MemoryGenerations, SimDisk};
use crate::store::log::SegmentLog;
use crate::store::record::checksum;
use raft::eraftpb::{ConfState, MessageType};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

type Started = Inbox<Keyspace, (SegmentLog, MemoryGenerations), <MemoryGenerations as Generations>::Builder>;

const MIB: u64 = 1 << 20;

fn disk() -> SimDisk {
    let membership = ConfState { voters: vec![1], ..ConfState::default() };
    SimDisk::new(7, membership, &initial_rows(&SlotTable::with_single_owner(0)).unwrap())
}

fn start_on(disk: &SimDisk, free: Arc<AtomicU64>) -> Started {
    let (log, generations) = disk.open();
    let member = Member::open(setup(7), log, generations).unwrap();
    let inbox = start(member, world(Arc::new(Nowhere), free)).unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    while !inbox.shared.may_read() {
        assert!(Instant::now() < deadline, "it does not serve");
        std::thread::yield_now();
    }
    inbox
}

fn sender(id: u64) -> Sender {
    Sender { cluster: "c".into(), group: 0, incarnation: 1, id, starts: 1, run: 1 }
}

fn world(wire: Arc<dyn Wire>, free: Arc<AtomicU64>) -> World {
    let own = sender(1);
    let free = Box::new(move || Some(FreeSpace { bytes: free.load(Ordering::Relaxed), inodes: 1000 }));
    World { wire, own, free, reserve: 64 << 20 }
}

fn setup(seed: u64) -> Setup {
    Setup::new(1, 1, seed, 0)
}

/// A member that has nobody to talk to.
struct Nowhere;

impl Wire for Nowhere {
    fn deliver(&self, to: u64, _envelope: &[u8]) -> Result<()> {
        Err(Error::new(ErrorCode::Unreachable, format!("there is no member {to}")))
    }

    fn pull(&self, from: u64, _name: SnapshotName, _after: Option<&[u8]>) -> Result<Vec<u8>> {
        Err(Error::new(ErrorCode::Unreachable, format!("there is no member {from}")))
    }

    fn ask(&self, _to: u64, _envelope: &[u8]) -> Result<Vec<u8>> {
        unreachable!("nothing here is damaged")
    }
}

struct Silent;

impl Host for Silent {
    fn publish(&mut self, _status: &Status) {}
    fn send(&mut self, messages: Vec<Message>) {
        assert!(messages.is_empty(), "a lone voter has nothing to say");
    }
}

fn plenty() -> Arc<AtomicU64> {
    Arc::new(AtomicU64::new(u64::MAX))
}

fn put(key: &str) -> Request {
    let put = Put {
        key: key.as_bytes().to_vec(),
        value: b"v".to_vec().into(),
        checksum: checksum(b"v"),
        content_type: String::new(),
        ttl: None,
        condition: Condition::Any,
    };
    Request { id: None, command: Write::Put(put) }
}

fn delete(key: &str) -> Request {
    Request { id: None, command: Write::Delete { key: key.as_bytes().to_vec(), condition: Condition::Any } }
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

fn ask(inbox: &Started, request: Request) -> Result<Reply> {
    inbox.send(request, soon())?.blocking_recv().expect("the thread answers")
}

#[test]
fn what_is_acknowledged_survives_a_power_loss() {
    let disk = disk();
    let inbox = start_on(&disk, plenty());
    for number in 0..50 {
        assert!(matches!(ask(&inbox, put(&number.to_string())), Ok(Reply::Stored { created: true, .. })));
    }
    disk.crash(3);
    let (log, generations) = disk.open();
    let mut member: Member<Keyspace, _, _> = Member::open(setup(8), log, generations).unwrap();
    member.run(0, &mut Silent).unwrap();
    assert_eq!(member.machine().publish().counters.keys, 50);
}

/// What a lone member answers to `request` five seconds after it was started at the time of day `day`.
fn answer_at(disk: &SimDisk, day: u64, request: Request) -> Reply {
    let (log, generations) = disk.open();
    let setup = Setup { day, ..setup(8) };
    let mut member: Member<Keyspace, _, _> = Member::open(setup, log, generations).unwrap();
    let mut queue = VecDeque::from([(1, request)]);
    for now in (0..20_000).step_by(100) {
        member.tick(now);
        let clock = member.clock(now, day + now);
        member.propose_due(clock);
        if now >= 5000 && member.core().leads() && member.takes_commands(1) {
            assert!(member.propose(clock, &mut queue).is_empty());
        }
        if let Some((_, reply)) = member.run(now, &mut Silent).unwrap().replies.pop() {
            return reply.unwrap();
        }
    }
    panic!("no answer within 20 s");
}

#[test]
fn a_start_at_a_wrong_time_of_day_forgets_no_request() {
    const DAY: u64 = 24 * 3600 * 1000;
    let (disk, request) = (disk(), Request { id: Some("once".into()), ..put("a") });
    let first = answer_at(&disk, 19_000 * DAY, request.clone());
    // No table has anything yet: the log has to say what the clock of the group showed.
    disk.crash(3);
    assert_eq!(answer_at(&disk, 19_043 * DAY, request), first);
}

#[test]
fn commands_that_wait_together_share_an_entry_and_a_sync() {
    let (log, generations) = disk().open();
    let mut member: Member<Keyspace, _, _> = Member::open(setup(7), log, generations).unwrap();
    member.run(0, &mut Silent).unwrap();
    let before = member.core().log().sync_count();
    let mut queue: VecDeque<_> = (0..5000).map(|number| (number + 1, put(&number.to_string()))).collect();
    let mut commands = 0;
    for entries in 1..=2 {
        assert!(member.propose(1, &mut queue).is_empty());
        let outputs = member.run(0, &mut Silent).unwrap();
        commands += outputs.commands;
        assert_eq!((outputs.entries, member.core().log().sync_count() - before), (1, entries));
        assert_eq!(outputs.replies.len() as u64, outputs.commands);
    }
    assert_eq!((commands, queue.len()), (5000, 0), "4096 commands are one entry");
}

#[test]
fn a_failing_disk_leaves_an_unknown_outcome_and_stops_the_node() {
    let disk = disk();
    let inbox = start_on(&disk, plenty());
    ask(&inbox, put("before")).unwrap();
    disk.fail_at(1);
    assert_eq!(ask(&inbox, put("during")).unwrap_err().code(), ErrorCode::UnknownOutcome);
    let deadline = soon();
    while inbox.shared.failure().is_none() {
        assert!(Instant::now() < deadline, "the failure does not show");
        std::thread::yield_now();
    }
    assert_eq!(ask(&inbox, put("after")).unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(!inbox.shared.may_read());
    assert!(inbox.shared.live.read().is_none(), "nothing is read after a failure");
    assert!(inbox.close(Duration::from_secs(20)).unwrap().is_none(), "there is nothing to close");
}

#[test]
fn what_is_published_after_a_failure_is_not_read() {
    let inbox = start_on(&disk(), plenty());
    ask(&inbox, put("before")).unwrap();
    let shared = &inbox.shared;
    let live = shared.applied_here().unwrap();
    shared.fail(Error::new(ErrorCode::Corrupt, "a row"));
    *shared.live.write() = Some(live);
    assert_eq!(shared.applied_here().map(drop).unwrap_err().code(), ErrorCode::StorageFailure);
}

/// Asks until the thread has looked at the free space again.
fn ask_until(inbox: &Started, request: &Request, wanted: impl Fn(&Result<Reply>) -> bool) {
    let deadline = soon();
    while !wanted(&ask(inbox, request.clone())) {
        assert!(Instant::now() < deadline, "the free space is not looked at");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn is_full(reply: &Result<Reply>) -> bool {
    reply.as_ref().is_err_and(|error| error.code() == ErrorCode::DiskFull)
}

#[test]
fn a_full_disk_refuses_writes_then_deletes_and_serves_again_later() {
    let free = plenty();
    let inbox = start_on(&disk(), free.clone());
    ask(&inbox, put("A")).unwrap();
    ask(&inbox, put("B")).unwrap();
    free.store(64 * MIB - 1, Ordering::Relaxed);
    ask_until(&inbox, &put("B"), is_full);
    assert!(matches!(ask(&inbox, delete("A")), Ok(Reply::Deleted { .. })));
    free.store(16 * MIB - 1, Ordering::Relaxed);
    ask_until(&inbox, &delete("A"), is_full);
    free.store(u64::MAX, Ordering::Relaxed);
    ask_until(&inbox, &put("C"), |reply| matches!(reply, Ok(Reply::Stored { .. })));
}

#[test]
fn an_expired_request_is_not_proposed() {
    let inbox = start_on(&disk(), plenty());
    let late = inbox.send(put("A"), Instant::now()).unwrap().blocking_recv().unwrap();
    assert_eq!(late.unwrap_err().code(), ErrorCode::DeadlineExceeded);
    assert_eq!(inbox.shared.numbers.lock().commands, 0);
}

#[test]
fn a_close_finishes_what_was_accepted_and_refuses_the_rest() {
    let disk = disk();
    let inbox = start_on(&disk, plenty());
    let waiting: Vec<_> =
        (0..500).map(|number| inbox.send(put(&number.to_string()), soon()).unwrap()).collect();
    inbox.shared.closing.store(true, Ordering::Release);
    assert_eq!(inbox.send(put("late"), soon()).unwrap_err().code(), ErrorCode::Closed);
    let (log, _generations) = inbox.close(Duration::from_secs(20)).unwrap().unwrap();
    for receiver in waiting {
        assert!(matches!(receiver.blocking_recv().unwrap(), Ok(Reply::Stored { .. })));
    }
    assert!(log.last_index() > 1);
}

/// A leader whose snapshot has no end, and how often it was asked for more.
#[derive(Default)]
struct Endless(AtomicU64);

impl Wire for Endless {
    fn deliver(&self, _to: u64, _envelope: &[u8]) -> Result<()> {
        Ok(())
    }

    /// One row, which counts how many there were.
    fn pull(&self, _from: u64, _name: SnapshotName, _after: Option<&[u8]>) -> Result<Vec<u8>> {
        std::thread::sleep(Duration::from_millis(1));
        let row = self.0.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let mut chunk = [&[1, 0][..], &[0; 16], &8u32.to_be_bytes(), &row, &0u32.to_be_bytes()].concat();
        chunk.extend(checksum(&chunk).to_be_bytes());
        Ok(chunk)
    }

    fn ask(&self, _to: u64, _envelope: &[u8]) -> Result<Vec<u8>> {
        unreachable!("nothing here is damaged")
    }
}

#[test]
fn a_copy_leaves_the_last_of_the_disk_to_the_log() {
    let rows = initial_rows(&SlotTable::default()).unwrap();
    let (log, generations) = SimDisk::new(7, ConfState::default(), &rows).open();
    let member: Member<Keyspace, _, _> = Member::open(setup(7), log, generations).unwrap();
    let (wire, free) = (Arc::new(Endless::default()), plenty());
    let inbox = start(member, world(wire.clone(), free.clone())).unwrap();
    let mut offer = Message { from: 2, to: 1, term: 5, ..Message::default() };
    offer.set_msg_type(MessageType::MsgSnapshot);
    offer.mut_snapshot().data = SnapshotName { id: 1, index: 9, term: 5 }.encode().into();
    inbox.receive(2, 0, vec![offer], 1).unwrap();
    let asked = || wire.0.load(Ordering::Relaxed);
    let deadline = soon();
    while asked() < 10 {
        assert!(Instant::now() < deadline, "no copy begins");
        std::thread::yield_now();
    }
    free.store(16 * MIB - 1, Ordering::Relaxed);
    while {
        let before = asked();
        std::thread::sleep(Duration::from_millis(300));
        asked() > before
    } {
        assert!(Instant::now() < deadline, "the copy goes on");
    }
}

#[test]
fn what_is_wrong_with_rows_that_were_replaced_stops_nobody() {
    let inbox = start_on(&disk(), plenty());
    ask(&inbox, put("before")).unwrap();
    let shared = &inbox.shared;
    let old = shared.applied_here().unwrap().state;
    ask(&inbox, Request { id: None, command: Write::Clear }).unwrap();
    let damage = Error::new(ErrorCode::Corrupt, "a row");
    assert!(!shared.suffer(&old, &damage));
    assert!(ask(&inbox, put("after")).is_ok() && shared.failure().is_none());
    assert!(shared.suffer(&shared.applied_here().unwrap().state, &damage));
    assert!(shared.failure().is_some(), "nobody else has the rows");
}

/// Member 2: it votes and hears the leader, and takes no entries.
#[derive(Default)]
struct Voter(OnceLock<Started>);

impl Wire for Voter {
    fn deliver(&self, _to: u64, envelope: &[u8]) -> Result<()> {
        let Some(inbox) = self.0.get() else { return Ok(()) };
        for message in envelope::open(envelope, &Gate::new(sender(2)))?.messages {
            let kind = match message.get_msg_type() {
                MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
                MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
                MessageType::MsgHeartbeat => MessageType::MsgHeartbeatResponse,
                _ => continue,
            };
            let (term, context) = (message.term, message.context.clone());
            let mut answer = Message { from: 2, to: 1, term, context, ..Message::default() };
            answer.set_msg_type(kind);
            inbox.receive(2, 0, vec![answer], 1)?;
        }
        Ok(())
    }

    fn pull(&self, _from: u64, _name: SnapshotName, _after: Option<&[u8]>) -> Result<Vec<u8>> {
        unreachable!("it leads")
    }

    fn ask(&self, _to: u64, _envelope: &[u8]) -> Result<Vec<u8>> {
        unreachable!("nothing here is damaged")
    }
}

#[test]
fn a_leader_with_a_full_queue_hears_its_other_jobs_and_forgets_who_is_gone() {
    let membership = ConfState { voters: vec![1, 2], ..ConfState::default() };
    let (log, generations) =
        SimDisk::new(7, membership, &initial_rows(&SlotTable::with_single_owner(0)).unwrap()).open();
    let member: Member<Keyspace, _, _> = Member::open(setup(7), log, generations).unwrap();
    let wire = Arc::new(Voter::default());
    let inbox = start(member, world(wire.clone(), plenty())).unwrap();
    assert!(wire.0.set(inbox.clone()).is_ok());
    let deadline = soon();
    let wait = || {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    };
    while !inbox.shared.leads() {
        wait();
    }
    // More than there is room for in the queue and in one entry.
    let fill = || {
        let mut waiting = Vec::new();
        while waiting.len() < 2 * INBOX {
            match inbox.send(put("A"), soon()) {
                Ok(answer) => waiting.push(answer),
                Err(error) => {
                    assert_eq!(error.code(), ErrorCode::Overloaded);
                    wait();
                }
            }
        }
        while let Some(Err(oneshot::error::TryRecvError::Empty)) =
            waiting.last_mut().map(|last| last.try_recv())
        {
            wait();
        }
        waiting
    };
    let waiting = fill();
    let queued = || inbox.shared.command_bytes.load(Ordering::Relaxed);
    let before = queued();
    drop(waiting);
    // One entry of them is on its way.
    while queued() > before / 2 {
        wait();
    }
    let _waiting = fill();
    assert!(inbox.close(Duration::from_secs(20)).unwrap().is_some());
}
