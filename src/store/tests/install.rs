//! Crashes during a snapshot install. Recovery must yield either the old state with the old log or the new
//! state with the reset log. It must never fail, and never lose the term or the vote.

use super::corruption::copy_dir;
use super::{append, entries};
use crate::api::NodeKind;
use crate::error::{ErrorCode, Result};
use crate::store::data_dir::{DataDir, Stores};
use crate::store::doubles::{MemoryGenerations, SeededRng, SimDisk};
use crate::store::keys;
use crate::store::log::{LogWrite, Membership, Position, RaftLog, SegmentLog};
use crate::store::state::{GenerationBuilder, Generations, State, WriteBatch};
use raft::eraftpb::{ConfState, HardState};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

const CACHE_SIZE: usize = 1 << 20;
/// The follower's last log index and applied index before the install.
const OLD_LAST: u64 = 5;
const OLD_APPLIED: u64 = 3;

fn counters(index: u64, term: u64) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(keys::COUNTERS_ROW.to_vec(), [index.to_le_bytes(), term.to_le_bytes()].concat());
    batch
}

/// Returns the membership of the test snapshot (entry 20 of term 2) and the index at which it took effect.
fn membership() -> Membership {
    Membership {
        config: ConfState { voters: vec![1, 2, 3], learners: vec![4], ..ConfState::default() },
        index: 15,
    }
}

fn hard_state() -> HardState {
    HardState { term: 3, vote: 2, commit: OLD_APPLIED, ..HardState::default() }
}

/// Creates a follower that joined with an empty directory and has since replicated a few entries.
fn follower(path: &Path) -> (DataDir, Stores) {
    let mut data_dir = DataDir::open(path, NodeKind::Worker).unwrap();
    data_dir.bootstrap(ConfState::default(), &counters(0, 0), CACHE_SIZE).unwrap();
    let mut stores = data_dir.open_stores(CACHE_SIZE).unwrap();
    assert_eq!(stores.log.membership(), Membership::default());
    let hard_state = Some(hard_state());
    let entries = entries(1..OLD_LAST + 1, 1);
    stores.log.write(LogWrite { entries, hard_state, ..LogWrite::default() }).unwrap();
    stores.state.live().write(&counters(OLD_APPLIED, 1)).unwrap();
    stores.state.live().flush().unwrap();
    (data_dir, stores)
}

/// Writes the rows of the test snapshot.
fn fill(builder: &mut impl GenerationBuilder) {
    builder.write(&counters(20, 2)).unwrap();
    for number in 0..50u8 {
        let mut batch = WriteBatch::default();
        batch.put(keys::record(&[number]), vec![number; 100]);
        builder.write(&batch).unwrap();
    }
}

/// Builds and installs the test snapshot.
fn install_snapshot(stores: &mut Stores) {
    let mut builder = stores.state.begin().unwrap();
    fill(&mut builder);
    builder.finish().unwrap();
    stores.log.reset(Position { index: 20, term: 2 }, membership(), builder.persist()).unwrap();
    stores.state.activate(builder);
}

/// Asserts that the directory opens in the state after the install if `installed` is true, and in the state
/// before it otherwise.
fn assert_recovers(path: &Path, installed: bool) {
    for _ in 0..2 {
        let mut data_dir = DataDir::open(path, NodeKind::Worker).unwrap();
        let mut stores = data_dir.open_stores(CACHE_SIZE).unwrap();
        let log = &stores.log;
        let state = stores.state.live();
        let applied = keys::decode_applied(&state.get(&keys::COUNTERS_ROW).unwrap().unwrap()).unwrap();
        let (from, to) = keys::RECORDS;
        let mut count = 0;
        state
            .scan(from, to, &mut |row, value| {
                assert_eq!(value, vec![row[1]; 100]);
                count += 1;
                ControlFlow::Continue(())
            })
            .unwrap();
        let actual = (log.truncated(), log.last_index(), applied, count, log.membership());
        if installed {
            assert_eq!(actual, (Position { index: 20, term: 2 }, 20, (20, 2), 50, membership()));
            assert_eq!(log.hard_state(), HardState { commit: 20, ..hard_state() });
            append(&mut stores.log, entries(21..23, 3));
            let live = stores.log.generation();
            stores.log.reset(Position { index: 20, term: 2 }, membership(), live).unwrap();
        } else {
            assert_eq!(actual, (Position::default(), OLD_LAST, (OLD_APPLIED, 1), 0, Membership::default()));
            assert_eq!(log.hard_state(), hard_state());
        }
    }
}

/// Like [`assert_recovers`], but on a copy of `path`, which simulates killing the process.
fn assert_copy_recovers(path: &Path, installed: bool) {
    let copied = tempfile::tempdir().unwrap();
    copy_dir(path, copied.path());
    assert_recovers(copied.path(), installed);
}

#[test]
fn crash_at_any_install_step_recovers_the_old_or_the_new_state() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("live");
    let (data_dir, mut stores) = follower(&path);
    assert_copy_recovers(&path, false);
    let mut builder = stores.state.begin().unwrap();
    assert_copy_recovers(&path, false);
    fill(&mut builder);
    assert_copy_recovers(&path, false);
    builder.finish().unwrap();
    assert_copy_recovers(&path, false);
    let number = builder.persist();
    assert_copy_recovers(&path, false);
    stores.log.reset(Position { index: 20, term: 2 }, membership(), number).unwrap();
    assert_copy_recovers(&path, true);
    // Hold a reader so that the old generation is not removed during the copy.
    let reader = stores.state.live();
    stores.state.activate(builder);
    assert_copy_recovers(&path, true);
    drop(reader);
    data_dir.close_stores(stores).unwrap();
    assert_copy_recovers(&path, true);
}

#[test]
fn installed_snapshot_survives_a_clean_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut data_dir, mut stores) = follower(dir.path());
    install_snapshot(&mut stores);
    data_dir.close_stores(stores).unwrap();
    let stores = data_dir.open_stores(CACHE_SIZE).unwrap();
    assert_eq!((stores.log.truncated(), stores.log.hard_state().vote), (Position { index: 20, term: 2 }, 2));
}

#[test]
fn incarnation_is_durable_and_never_decreases() {
    let dir = tempfile::tempdir().unwrap();
    let mut data_dir = DataDir::open(dir.path(), NodeKind::Worker).unwrap();
    assert_eq!(data_dir.identity().incarnation, 1);
    data_dir.set_incarnation(1).unwrap();
    data_dir.set_incarnation(4).unwrap();
    assert_eq!(data_dir.set_incarnation(3).unwrap_err().code(), ErrorCode::Conflict);
    drop(data_dir);
    assert_eq!(DataDir::open(dir.path(), NodeKind::Worker).unwrap().identity().incarnation, 4);
}

#[test]
fn promotion_works_after_a_close_a_kill_or_an_install() {
    for case in ["closed", "killed", "installed"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut data_dir, mut stores) = follower(dir.path());
        let joint = ConfState { voters: vec![1, 2, 3], voters_outgoing: vec![1, 2], ..ConfState::default() };
        let membership = Some(Membership { config: joint, index: 2 });
        stores.log.write(LogWrite { membership, ..LogWrite::default() }).unwrap();
        let mut last = OLD_LAST;
        let mut membership_index = 2;
        match case {
            "closed" => data_dir.close_stores(stores).unwrap(),
            "installed" => {
                install_snapshot(&mut stores);
                drop(stores);
                last = 20;
                membership_index = 15;
            }
            _ => drop(stores),
        }
        data_dir.promote(2, 7).unwrap();
        assert_eq!((data_dir.identity().incarnation, data_dir.identity().pending_promotion), (7, None));
        assert_eq!(data_dir.identity().promoted_incarnation, Some(7));
        drop(data_dir);
        // Unlike a real kill, dropping the stores does not end the thread that deletes the old generation.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
        let mut data_dir = loop {
            match DataDir::open(dir.path(), NodeKind::Worker) {
                Err(_) if std::time::Instant::now() < deadline => std::thread::yield_now(),
                opened => break opened.unwrap(),
            }
        };
        let stores = data_dir.open_stores(CACHE_SIZE).unwrap();
        let single_voter = ConfState { voters: vec![2], ..ConfState::default() };
        assert_eq!(
            stores.log.membership(),
            Membership { config: single_voter, index: membership_index },
            "{case}"
        );
        assert_eq!(stores.log.last_index(), last);
        assert_eq!((stores.log.hard_state().term, stores.log.hard_state().vote), (3, 2));
    }
    let dir = tempfile::tempdir().unwrap();
    let mut data_dir = DataDir::open(dir.path(), NodeKind::Worker).unwrap();
    assert_eq!(
        data_dir.force_single_voter(2).unwrap_err().code(),
        ErrorCode::Conflict,
        "the directory is not bootstrapped"
    );
}

#[test]
fn directory_stays_locked_until_the_last_view_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, stores) = follower(dir.path());
    let view = stores.state.live().view().unwrap();
    drop((data_dir, stores));
    let error = DataDir::open(dir.path(), NodeKind::Worker).err().unwrap();
    assert_eq!(error.code(), ErrorCode::DataDirInUse);
    assert!(error.to_string().contains("is in use by process"), "{error}");
    drop(view);
    let deadline = Instant::now() + Duration::from_secs(60);
    while DataDir::open(dir.path(), NodeKind::Worker).is_err() {
        assert!(Instant::now() < deadline, "the lock was not released");
        std::thread::yield_now();
    }
}

/// A deliberate bug, injected to show that the test can detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// The log refers to the new generation before that generation is durable.
    ResetBeforeFinish,
}

/// Returns the expected rows after entry `index` has been applied.
fn rows_at(index: u64) -> Vec<(Vec<u8>, Vec<u8>)> {
    let oldest = index.saturating_sub(9).max(1);
    let rows =
        (oldest..=index).map(|index| (keys::record(&[(index % 10) as u8]), index.to_le_bytes().to_vec()));
    let mut rows: Vec<_> = rows.collect();
    rows.sort();
    rows
}

fn term_at(index: u64) -> u64 {
    index / 10 + 1
}

fn membership_at(index: u64) -> Membership {
    Membership { config: ConfState { voters: vec![index], ..ConfState::default() }, index }
}

/// What a follower has acknowledged, and therefore must retain across crashes.
#[derive(Debug, Clone, Default)]
struct Guarantees {
    acknowledged: u64,
    hard_state: HardState,
    membership: Membership,
    installs: u64,
}

type SimStores = (SegmentLog, MemoryGenerations);

/// Installs a snapshot, votes, flushes and compacts, or appends an entry, chosen at random.
fn random_operation(
    stores: &mut SimStores,
    expected: &mut Guarantees,
    rng: &mut SeededRng,
    bug: Bug,
) -> Result<()> {
    let (log, generations) = stores;
    let last = log.last_index();
    match rng.up_to(9) {
        0 => {
            let next = last + 1 + rng.up_to(30) as u64;
            install(log, generations, next, bug)?;
            expected.acknowledged = next;
            expected.membership = membership_at(next);
            expected.installs += 1;
        }
        1 => {
            let term = log.hard_state().term + 1;
            let hard_state = HardState { term, vote: rng.up_to(3) as u64, ..log.hard_state() };
            let write = LogWrite { hard_state: Some(hard_state.clone()), ..LogWrite::default() };
            log.write(write)?;
            expected.hard_state = hard_state;
        }
        2 => {
            let applied = last;
            generations.live().flush()?;
            log.compact_to(applied)?;
        }
        _ => {
            let entries = entries(last + 1..last + 2, term_at(last + 1));
            log.write(LogWrite { entries, ..LogWrite::default() })?;
            expected.acknowledged = last + 1;
            apply(&*generations.live(), last + 1)?;
        }
    }
    Ok(())
}

fn apply(state: &dyn State, index: u64) -> Result<()> {
    let mut batch = counters(index, term_at(index));
    batch.put(keys::record(&[(index % 10) as u8]), index.to_le_bytes().to_vec());
    state.write(&batch)
}

fn install(log: &mut SegmentLog, generations: &mut MemoryGenerations, index: u64, bug: Bug) -> Result<()> {
    let mut builder = generations.begin()?;
    builder.write(&counters(index, term_at(index)))?;
    for (row, value) in rows_at(index) {
        let mut batch = WriteBatch::default();
        batch.put(row, value);
        builder.write(&batch)?;
    }
    let membership = membership_at(index);
    let number = builder.persist();
    if bug == Bug::ResetBeforeFinish {
        log.reset(Position { index, term: term_at(index) }, membership, number)?;
        builder.finish()?;
    } else {
        builder.finish()?;
        log.reset(Position { index, term: term_at(index) }, membership, number)?;
    }
    generations.activate(builder);
    Ok(())
}

/// Repeatedly runs and crashes a follower on a simulated disk. Returns the number of snapshots installed, or
/// a description of the first violated invariant.
fn survives_crashes(seed: u64, bug: Bug) -> std::result::Result<u64, String> {
    let mut rng = SeededRng::new(seed);
    let disk = SimDisk::new(seed, ConfState::default(), &counters(0, 0));
    let mut expected = Guarantees::default();
    for _ in 0..8 {
        let mut stores = disk.try_open().map_err(|error| error.to_string())?;
        check_recovery(&stores, &expected)?;
        let (log, generations) = &stores;
        let state = generations.live();
        let applied = keys::decode_applied(&state.get(&keys::COUNTERS_ROW).unwrap().unwrap()).unwrap().0;
        (applied + 1..=log.last_index()).for_each(|index| apply(&*state, index).unwrap());
        for (row, value) in rows_at(log.last_index()) {
            if state.get(&row).unwrap() != Some(value) {
                return Err(format!("wrong row at entry {}", log.last_index()));
            }
        }
        expected = Guarantees {
            acknowledged: log.last_index(),
            hard_state: log.hard_state(),
            membership: log.membership(),
            installs: expected.installs,
        };
        let steps = 1 + rng.up_to(80) as u64;
        if rng.up_to(3) == 0 {
            disk.fail_at(steps)
        } else {
            disk.crash_at(steps)
        }
        while random_operation(&mut stores, &mut expected, &mut rng, bug).is_ok() {}
        if rng.up_to(2) > 0 { disk.crash(rng.next_u64()) } else { disk.kill() }
    }
    Ok(expected.installs)
}

fn check_recovery((log, generations): &SimStores, expected: &Guarantees) -> std::result::Result<(), String> {
    let counters =
        generations.live().get(&keys::COUNTERS_ROW).unwrap().ok_or("the counters row is missing")?;
    let applied = keys::decode_applied(&counters).unwrap();
    let hard_state = log.hard_state();
    let first = log.truncated().index;
    let last = log.last_index();
    let problems = [
        (last < expected.acknowledged, "an acknowledged entry was lost"),
        (applied.0 > last || applied.0 < first, "the applied index is outside the log"),
        (log.term(applied.0).unwrap() != Some(applied.1), "the applied term does not match the log"),
        (hard_state.commit > last, "the commit index is past the end of the log"),
        (hard_state.term < expected.hard_state.term, "the term went backwards"),
        (
            hard_state.term == expected.hard_state.term && hard_state.vote != expected.hard_state.vote,
            "the vote was lost",
        ),
        (log.membership().index < expected.membership.index, "the membership went backwards"),
        (
            log.membership() != expected_membership(log.membership().index),
            "the membership does not match its index",
        ),
    ];
    match problems.iter().find(|(violated, _)| *violated) {
        Some((_, problem)) => {
            Err(format!("{problem}: log {first} to {last}, applied {applied:?}, {expected:?}"))
        }
        None => Ok(()),
    }
}

fn expected_membership(index: u64) -> Membership {
    if index == 0 { Membership::default() } else { membership_at(index) }
}

#[test]
fn follower_survives_a_few_crashes() {
    for seed in 1000..1020 {
        survives_crashes(seed, Bug::None).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
}

#[test]
#[ignore = "make test-all"]
fn follower_survives_random_crashes_and_the_injected_bug_is_detected() {
    let mut installs = 0;
    for seed in 0..1000 {
        installs +=
            survives_crashes(seed, Bug::None).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
    assert!(installs > 1000, "only {installs} snapshots were installed");
    let found = (0..1000).filter(|seed| survives_crashes(*seed, Bug::ResetBeforeFinish).is_err()).count();
    assert!(found > 20, "only {found} seeds detected the injected bug");
}
