use super::*;
use crate::api::slots::database_slots;
use crate::api::{DatabasePolicy, Eviction};
use crate::kv::migration::{Adopt, Step};
use crate::kv::model::MAX_CLOCK_STEP_MS;
use crate::kv::types::lock::{LockAction, LockCommand};
use crate::store::doubles::SeededRng;
use bytes::Bytes;
use std::collections::BTreeSet;

const DATABASE: u8 = 200;

/// Parses commands for [`DATABASE`] that are separated by semicolons. `#` stands for 100 bytes.
fn commands(lines: &str) -> Vec<Command> {
    let parse = |line: &str| {
        let arguments: Vec<_> =
            line.split(' ').map(|word| Bytes::from(word.replace('#', &"v".repeat(100)))).collect();
        let Ok(ScriptCall::Command { command, .. }) =
            parse_script_call(DATABASE, Default::default(), &arguments)
        else {
            panic!("{line}")
        };
        command
    };
    lines.split(';').map(parse).collect()
}

fn limit(revision: u64, bytes: u64, evicts: bool) -> DatabasePolicy {
    let evict = if evicts { Eviction::AllKeys } else { Eviction::Off };
    DatabasePolicy { revision: (1, revision), max_size: Some(bytes), evict, ..DatabasePolicy::default() }
}

fn chunk(number: u32) -> Transaction {
    chunk_of(None, number)
}

fn chunk_of(size: Option<u64>, number: u32) -> Transaction {
    let key = Key::new(DATABASE, "file".into());
    let command = UploadCommand::put_chunk(key, UploadId::default(), number, vec![0; 600].into());
    Transaction::single(command.announcing(size))
}

impl Group {
    fn set_policy(&mut self, policy: DatabasePolicy) {
        self.run(set_policies(vec![(DATABASE, policy)]));
    }

    fn attempt(&mut self, lines: &str) -> Result<(), ErrorCode> {
        self.multi(commands(lines)).map(drop).map_err(|error| error.code())
    }

    fn fill(&mut self, prefix: &str, count: usize) {
        for number in 0..count {
            self.attempt(&format!("SET {prefix}{number:04} #")).unwrap();
        }
    }

    fn report(&self) -> crate::api::DatabaseReport {
        self.check_counts();
        self.machine.publish().database_reports().pop().unwrap()
    }
}

#[test]
fn full_queue_can_be_drained_but_not_filled() {
    let mut group = Group::new();
    group
        .attempt("RPUSH wait # # # # # # # # # #;XADD events 1-1 f v;XGROUP CREATE events g 0;SET a 1")
        .unwrap();
    group.set_policy(limit(1, 800, false));
    let rows = group.rows();
    for lines in ["RPUSH wait x", "SET a 2;SET b 1", "COPY a b", "DEL a;SET b ####"] {
        assert_eq!(group.attempt(lines), Err(ErrorCode::DatabaseFull), "{lines}");
    }
    assert_eq!(group.transact(chunk(0)).unwrap_err().code(), ErrorCode::DatabaseFull);
    assert_eq!(group.rows(), rows);
    group.run(set("in another database", "1"));
    for lines in ["SET a 2", "XREADGROUP GROUP g c STREAMS events >", "MOVE a 3"] {
        group.attempt(lines).unwrap();
    }
    for _ in 0..10 {
        group.attempt("RPOP wait").unwrap();
        group.clean_up_after(1000);
    }
    group.attempt("RPUSH wait x").unwrap();
    group.check_counts();
}

#[test]
fn full_database_judges_a_script_by_its_first_write() {
    let mut group = super::scripts::group();
    group.set_policy(limit(1, 1000, false));
    let attempt = |group: &mut Group, source: &str| {
        let source = format!("redis.call('select', {DATABASE}) {source}");
        group.transact(super::scripts::script(&source)).map(drop).map_err(|error| error.code())
    };
    // The write that crosses the limit succeeds, unless it alone exceeds it.
    group.attempt("RPUSH wait # # # # # # # #").unwrap();
    assert_eq!(group.attempt("SET a ######;SET b ######"), Err(ErrorCode::DatabaseFull));
    group.attempt("SET a ######").unwrap();
    let take = "redis.call('rpoplpush', 'wait', 'active') redis.call('set', 'lock', 'token')";
    assert_eq!(attempt(&mut group, take), Err(ErrorCode::DatabaseFull));

    // A new policy with the same limit does not renew the headroom, which is a quarter of it.
    let finish = "redis.call('del', 'lock') redis.call('rpush', 'done', string.rep('x', 100))";
    for revision in 2..4 {
        attempt(&mut group, finish).unwrap();
        group.set_policy(limit(revision, 1000, false));
    }
    assert_eq!(attempt(&mut group, finish), Err(ErrorCode::DatabaseFull));
}

#[test]
fn volatile_cache_evicts_only_keys_with_a_ttl() {
    let mut group = Group::new();
    group.set_policy(DatabasePolicy { evict: Eviction::Volatile, ..limit(1, 2000, true) });
    group.attempt("SADD tag item;HSETEX fields EX 9000 FIELDS 1 f v;SET hot 1 EX 9000").unwrap();
    for number in 0..100 {
        assert_ne!(group.run(commands("GET hot").remove(0)), Reply::Nil);
        group.attempt(&format!("SET item{number} # EX 9000")).unwrap();
    }
    group.fill("kept", 18);
    assert_eq!(group.attempt("SET more #"), Err(ErrorCode::DatabaseFull));
    assert_eq!(group.report().keys, 20);
}

/// A transaction that is rolled back has used versions that later writes use again.
#[test]
fn volatile_cache_keeps_keys_without_a_ttl_after_rollbacks() {
    for seed in 0..4 {
        let mut rng = SeededRng::new(seed);
        let mut group = Group::new();
        group.set_policy(DatabasePolicy { evict: Eviction::Volatile, ..limit(1, 3000, true) });
        let mut permanent = BTreeSet::new();
        for _ in 0..300 {
            let key = format!("key{}", rng.up_to(39));
            match rng.up_to(9) {
                0 => {
                    let reads: String = (0..40).map(|number| format!("GET key{number};")).collect();
                    let refused =
                        format!("{}{reads}SET report {}", "INCR counter;".repeat(100), "#".repeat(40));
                    assert_eq!(group.attempt(&refused), Err(ErrorCode::DatabaseFull));
                }
                1..=3 => {
                    if group.run(commands(&format!("PERSIST {key}")).remove(0)) == Reply::Integer(1) {
                        permanent.insert(key);
                    }
                }
                _ => {
                    if group.attempt(&format!("SET {key} # EX 9000")).is_ok() {
                        permanent.remove(&key);
                    }
                }
            }
            let rows = group.rows();
            for key in &permanent {
                let row = keys::record(&Key::new(DATABASE, key.clone().into()));
                assert!(rows.contains_key(&row), "seed {seed}: {key} was evicted without a TTL");
            }
        }
        assert!(group.report().evicted_keys > 10);
    }
}

#[test]
fn sweep_takes_fresh_keys_only_after_a_second() {
    let mut group = Group::with_config(Config { step_rows: 1, ..Config::default() });
    for batch in 0..40 {
        let pairs: String = (0..100).map(|number| format!(" {batch:02}:{number:02} 1")).collect();
        group.attempt(&format!("MSET{pairs}")).unwrap();
    }
    let bytes = group.report().bytes;
    group.set_policy(limit(1, bytes - 1, true));
    let step =
        |group: &mut Group| group.run(InternalCommand::CleanDatabase { database: DATABASE, payer: DATABASE });
    for _ in 0..5 {
        step(&mut group);
    }
    assert_eq!(group.report().evicted_keys, 0);
    group.clock += 1000;
    step(&mut group);
    step(&mut group);
    assert_eq!(group.run(commands("EXISTS 00:00").remove(0)), Reply::Integer(0));
}

#[test]
fn empty_elements_count_towards_the_limit() {
    let mut group = Group::new();
    group.set_policy(limit(1, 150, false));
    let push_empty_elements = format!("RPUSH list{}", " ".repeat(100));
    group.attempt(&push_empty_elements).unwrap();
    group.attempt(&push_empty_elements).unwrap();
    assert_eq!(group.attempt(&push_empty_elements), Err(ErrorCode::DatabaseFull));
    group.check_counts();
}

#[test]
fn only_a_caller_for_all_keys_can_restore_beyond_the_limit() {
    let mut group = Group::new();
    group.set_policy(limit(1, 50, false));
    let load = Transaction { atomicity: Atomicity::AllOrNothing, ..Transaction::atomic(commands("SET a #")) };
    let caller = Caller::writer_of(DATABASE);
    let refused = group.submit(&Request::single(caller, load.clone())).into_reply();
    assert_eq!(refused.unwrap_err().code(), ErrorCode::DatabaseFull);
    group.transact(load).unwrap();
}

#[test]
fn cache_keeps_the_keys_that_are_read() {
    let mut group = Group::new();
    group.set_policy(limit(1, 10_000, true));
    group.fill("hot", 30);
    for round in 0..20 {
        for number in 0..30 {
            let get = commands(&format!("GET hot{number:04}")).remove(0);
            assert_ne!(group.read(get, ReadBudget::Small).1.into_reply().unwrap(), Reply::Nil);
        }
        group.fill(&format!("cold{round}:"), 20);
        assert!((..=10_000).contains(&group.report().bytes));
    }
    let report = group.report();
    assert!(report.bytes > 9800 && report.keys + report.evicted_keys == 430, "{report:?}");
}

#[test]
fn value_above_the_limit_evicts_nothing() {
    let mut group = Group::new();
    group.set_policy(limit(1, 1000, true));
    group.attempt("SET a #;SET b ########").unwrap();
    assert_eq!(group.attempt("APPEND b ###"), Err(ErrorCode::DatabaseFull));
    assert_eq!(group.transact(chunk_of(Some(1200), 0)).unwrap_err().code(), ErrorCode::DatabaseFull);
    group.clean_up_after(1000);
    assert_eq!(group.report().keys, 2);
}

#[test]
fn upload_evicts_nothing_until_it_is_finished() {
    let mut group = Group::new();
    group.set_policy(limit(1, 1000, true));
    group.fill("a", 9);
    group.transact(chunk(0)).unwrap();
    assert_eq!(group.transact(chunk(1)).unwrap_err().code(), ErrorCode::DatabaseFull);
    group.clean_up_after(1000);
    assert_eq!(group.report().keys, 9);
}

#[test]
fn expired_keys_make_room_for_a_write_whatever_a_neighbor_has_to_expire() {
    let mut group = Group::with_config(Config { step_rows: 5, ..Config::default() });
    group.set_policy(limit(1, 1000, false));
    for number in 0..100 {
        group.run(set_expiring(&format!("neighbor{number}"), 10));
    }
    for number in 0..9 {
        group.attempt(&format!("SET a{number} # PX 20")).unwrap();
    }
    let write = pipeline([Transaction::atomic(commands("SET b ########"))]);
    group.attempt("SET crossing # PX 20").unwrap();
    assert_eq!(group.submit(&write).into_reply().unwrap_err().code(), ErrorCode::DatabaseFull);

    // No cleanup runs. The writer is told to repeat the write after each step of expiry.
    group.clock += 20;
    assert!(matches!(group.submit(&write).stop, Some(Stop::Throttled)));
    group.submit(&write).into_reply().unwrap();
    assert_eq!(group.report().keys, 6);
    assert_eq!(group.machine.publish().databases.get(0).keys, 100);
}

#[test]
fn writers_wait_for_their_garbage_and_slow_downloads_give_way() {
    let mut group = Group::new();
    group.set_policy(limit(1, 16 * MIB as u64, false));
    let file = Key::new(DATABASE, "file".into());
    let write = pipeline([Transaction::single(Set::new(file.clone(), vec![7; 6 * MIB].into()))]);
    let mut downloads = Vec::new();
    for _ in 0..4 {
        group.clean_up_after(1000);
        group.submit(&write).into_reply().unwrap();
        downloads.push(group.run(StringCommand::Fetch(file.clone())));
    }
    assert!(matches!(group.submit(&write).stop, Some(Stop::Throttled)));
    group.run(set("in another database", "1"));
    group.clean_up_after(1000);
    assert_eq!(group.machine.publish().databases.get(DATABASE).garbage, 0);
    group.submit(&write).into_reply().unwrap();
}

#[test]
fn receipts_of_a_database_have_a_budget() {
    let mut group = Group::new();
    group.set_policy(limit(1, 8 * MIB as u64, false));
    let file = Key::new(DATABASE, "file".into());
    group.run(Set::new(file.clone(), vec![7; 7 * MIB].into()));
    let receipt_bytes = |group: &Group| {
        let parts =
            group.rows().into_iter().filter(|(row, _)| keys::kind_of(row).unwrap().name == "receipt part");
        parts.map(|(_, value)| value.len()).sum::<usize>()
    };
    for session in 0..8 {
        let receipt = Some(receipts::ReceiptId { session: [session; 16], number: 1 });
        let commands = [commands("INCR n").remove(0), StringCommand::Get(file.clone()).into()];
        group
            .submit(&Request { receipt, ..pipeline([Transaction::atomic(commands)]) })
            .results
            .remove(0)
            .unwrap();
    }
    assert!((28 * MIB..32 * MIB).contains(&receipt_bytes(&group)));
    for _ in 0..10 {
        group.clean_up_after(MAX_CLOCK_STEP_MS);
    }
    assert_eq!(receipt_bytes(&group), 0);
    assert!(!group.rows().contains_key(&keys::receipt_bytes(DATABASE)));
}

#[test]
fn refused_transaction_does_not_break_a_later_watch() {
    let mut group = Group::new();
    group.set_policy(limit(1, 50, false));
    assert_eq!(group.attempt("SET a 1;DEL a;SET b #"), Err(ErrorCode::DatabaseFull));
    let watch = group.watch_key(Key::new(DATABASE, "a".into()));
    assert!(group.holds(&watch));
}

#[test]
fn volatile_cache_refuses_what_it_cannot_make_room_for() {
    let mut group = Group::new();
    let volatile =
        |revision, bytes| DatabasePolicy { evict: Eviction::Volatile, ..limit(revision, bytes, true) };
    group.set_policy(volatile(1, 250));
    assert_eq!(group.attempt("SET ttl 1 EX 100"), Ok(()));
    assert_eq!(group.attempt("MSET a # b # c #"), Err(ErrorCode::DatabaseFull));
    assert_eq!(group.attempt("DEL ttl;MSET a # b #"), Ok(()));
    assert_eq!(group.attempt("SET c #"), Ok(()));

    // The TTL of a lock is no reason to wait for an eviction, or to grant the lock and evict it.
    assert_eq!(group.attempt("SET lock 1 NX EX 30"), Err(ErrorCode::DatabaseFull));
    group.set_policy(volatile(2, 150));
    assert_eq!(group.attempt("SET lock 1 NX EX 30"), Err(ErrorCode::DatabaseFull));
}

#[test]
fn holes_and_content_types_count_towards_the_limit() {
    let mut group = Group::new();
    group.set_policy(limit(1, 200, false));
    assert_eq!(group.attempt("SETRANGE sparse 100000000 x"), Err(ErrorCode::DatabaseFull));
    let empty = Set::new(Key::new(DATABASE, "a".into()), Blob::default());
    let typed = Transaction::single(Set { content_type: "x".repeat(255), ..empty });
    assert_eq!(group.transact(typed).unwrap_err().code(), ErrorCode::DatabaseFull);
}

#[test]
fn writer_waits_for_its_own_eviction_but_not_for_a_lowered_limit() {
    let mut group = Group::with_config(Config { step_rows: 5, ..Config::default() });
    group.fill("a", 100);
    group.set_policy(limit(1, 3000, true));
    group.fill("b", 5);
    group.clean_up_after(0);
    assert!(group.report().bytes <= 3000);
    group.attempt(&format!("SET large {}", "#".repeat(20))).unwrap();
    let response = group.submit(&pipeline([Transaction::atomic(commands("SET c 1"))]));
    assert!(matches!(response.stop, Some(Stop::Throttled)));
    group.run(set("in another database", "1"));
    group.clean_up_after(0);
    group.attempt("SET c 1").unwrap();
}

#[test]
fn newest_policy_survives_a_stale_view_and_a_clear() {
    let mut group = Group::new();
    group.set_policy(limit(2, 150, false));
    group.set_policy(limit(1, 150, true));
    group.run(KeyspaceCommand::Clear);
    group.fill("a", 2);
    assert_eq!(group.attempt("SET b #"), Err(ErrorCode::DatabaseFull));
}

#[test]
fn frozen_or_promoted_group_does_not_evict_under_its_old_policy() {
    let mut group = Group::new();
    group.fill("a", 5);
    group.set_policy(limit(1, 150, true));
    group.run(migrate(Step::Begin { id: 1, slots: database_slots(DATABASE), to: 1 }));
    group.run(migrate(Step::Freeze(1)));
    group.set_policy(limit(2, 150, false));
    group.clean_up_after(1000);
    assert_eq!(group.report().revision, (1, 1), "the target may be serving under the old policy");

    let slots = SlotTable::with_single_owner(0);
    let policies = vec![(DATABASE, limit(2, 150, false))];
    group.run(migrate(Step::Adopt(Adopt { group: 0, incarnation: 2, slots, task: None, policies })));
    group.clean_up_after(1000);
    assert_eq!(group.report().keys, 5);
}

#[test]
fn nothing_is_evicted_under_a_lock() {
    let mut group = Group::new();
    group.set_policy(limit(1, 150, true));
    let lock = |action| Command::Lock(Box::new(LockCommand { databases: Databases::only(DATABASE), action }));
    let claim = LockClaim { id: 1, progress: Blob::default() };
    group.run(lock(LockAction::Acquire { claim: claim.clone(), purpose: String::new(), replaces: None }));
    let mut load = commands("SET a #;SET b #");
    load.insert(0, lock(LockAction::Claim { claim, next: None, is_divisible: false }));
    group.transact(Transaction { atomicity: Atomicity::AllOrNothing, ..Transaction::atomic(load) }).unwrap();
    group.clean_up_after(1000);
    assert_eq!(group.report().keys, 2);
    group.run(lock(LockAction::Release { id: 1, closer: None }));
    group.clean_up_after(1000);
    assert_eq!(group.report().keys, 1);
}

#[test]
fn dropped_database_refuses_data_and_is_emptied() {
    let mut group = Group::new();
    group.run(set("in another database", "1"));
    group.set_policy(limit(1, 1000, true));
    group.fill("a", 20);
    group.transact(chunk(0)).unwrap();
    group.set_policy(DatabasePolicy { revision: (1, 2), dropping: true, ..DatabasePolicy::default() });
    assert_eq!(group.attempt("SET b 1"), Err(ErrorCode::Locked));
    assert_eq!(group.transact(chunk(1)).unwrap_err().code(), ErrorCode::Locked);
    group.clean_up_after(0);
    let report = group.report();
    assert_eq!((report.keys, report.bytes, report.evicted_keys), (0, 0, 0));
    assert!(group.value("in another database").is_some());
}

#[test]
fn token_of_a_dropped_database_does_not_reach_the_next_owner_of_its_number() {
    let mut group = Group::new();
    group.set_policy(DatabasePolicy { revision: (1, 1), generation: 1, ..DatabasePolicy::default() });
    for line in ["GET a", "SET a 1"] {
        let request = Request::single(Caller::writer_of(DATABASE), Transaction::atomic(commands(line)));
        assert_eq!(group.submit(&request).into_reply().unwrap_err().code(), ErrorCode::Forbidden);
    }
}

#[test]
fn full_disk_names_the_largest_databases_only_to_who_may_see_them() {
    let mut group = Group::new();
    group.fill("a", 1);
    group.space = DiskAdmission::new(Some(FreeSpace { bytes: 100 << 20, inodes: 1000 }), 1 << 30);
    for (caller, is_named) in [(Caller::with_role(Role::Write), true), (Caller::writer_of(0), false)] {
        let error = group
            .submit(&Request::single(caller, Transaction::single(set("a", "1"))))
            .into_reply()
            .unwrap_err();
        assert_eq!(error.to_string().contains("in this group: 200 ("), is_named, "{error}");
    }
}

#[test]
fn idle_upload_gives_way_to_a_write_and_goes_with_a_flush() {
    for evicts in [false, true] {
        let mut group = Group::new();
        group.set_policy(limit(1, 1000, evicts));
        let other = |number| {
            let key = Key::new(DATABASE, "other".into());
            Transaction::single(UploadCommand::put_chunk(key, UploadId([1; 16]), number, vec![0; 900].into()))
        };
        group.transact(chunk(0)).unwrap();
        if !evicts {
            group.attempt("SET crossing #####").unwrap();
        }
        assert_eq!(group.transact(other(0)).unwrap_err().code(), ErrorCode::DatabaseFull);

        group.clock += txn::reclaim::uploads::IDLE_WHEN_FULL_MS;
        assert!(matches!(group.submit(&pipeline([other(0)])).stop, Some(Stop::Throttled)));
        group.transact(other(0)).unwrap();
        group.run(KeyspaceCommand::flush(Databases::only(DATABASE)));
        assert_eq!(group.report().bytes, 0);
    }
}

#[test]
fn deleting_what_was_above_the_limit_makes_no_writer_wait() {
    for flushes_first in [false, true] {
        let mut group = Group::with_config(Config { step_rows: 1, ..Config::default() });
        for number in 0..40 {
            group.run(Set::new(
                Key::new(DATABASE, number.to_string().into_bytes().into()),
                vec![7; MIB].into(),
            ));
        }
        let flush = KeyspaceCommand::flush(Databases::only(DATABASE));
        if flushes_first {
            group.run(flush.clone());
        }
        group.set_policy(limit(1, MIB as u64, false));
        group.run(flush);
        while let Some(step) = group.machine.due(group.clock).pop() {
            group.attempt("DEL a;SET a 1").unwrap();
            group.submit(&step);
        }
        group.clean_up_after(1000);
        assert_eq!(group.machine.publish().control.databases[&DATABASE].excess_garbage, 0);
    }
}
