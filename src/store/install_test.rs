//! A snapshot install that a crash interrupts at every step: the old state with the old log, or the new state with a
//! log that the start resets. Never a refusal, never a loss of term or vote.

use super::damage_test::copy_dir;
use super::data_dir::{DataDir, Stores};
use super::doubles::{MemoryGenerations, SeededRng, SimDisk};
use super::identity::Role;
use super::keys;
use super::log::{LogWrite, RaftLog, SegmentLog};
use super::state::{Batch, GenerationBuilder, Generations, State};
use super::suite_test::{append, entries};
use crate::error::{ErrorCode, Result};
use raft::eraftpb::{ConfState, HardState};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

const CACHE: usize = 1 << 20;
/// The follower's log before the install ends here, and its state has applied this.
const OLD_LAST: u64 = 5;
const OLD_APPLIED: u64 = 3;

fn counters(index: u64, term: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put(keys::COUNTERS_ROW.to_vec(), [index.to_le_bytes(), term.to_le_bytes()].concat());
    batch
}

/// The membership of a snapshot of entry 20 of term 2.
fn membership() -> (ConfState, u64) {
    (ConfState { voters: vec![1, 2, 3], learners: vec![4], ..ConfState::default() }, 15)
}

fn hard_state() -> HardState {
    HardState { term: 3, vote: 2, commit: OLD_APPLIED, ..HardState::default() }
}

/// A member that joined with an empty folder and then followed for a while.
fn follower(path: &Path) -> (DataDir, Stores) {
    let mut folder = DataDir::open(path, Role::Worker).unwrap();
    folder.bootstrap(ConfState::default(), &counters(0, 0), CACHE).unwrap();
    let mut stores = folder.open_stores(CACHE).unwrap();
    assert_eq!(stores.log.membership(), (ConfState::default(), 0));
    let hard_state = Some(hard_state());
    let entries = entries(1..OLD_LAST + 1, 1);
    stores.log.write(LogWrite { entries, hard_state, ..LogWrite::default() }).unwrap();
    stores.state.live().write(&counters(OLD_APPLIED, 1)).unwrap();
    stores.state.live().flush().unwrap();
    (folder, stores)
}

/// Writes the rows of the snapshot.
fn fill(building: &mut impl GenerationBuilder) {
    building.write(&counters(20, 2)).unwrap();
    for number in 0..50u8 {
        let mut batch = Batch::default();
        batch.put(keys::record(&[number]), vec![number; 100]);
        building.write(&batch).unwrap();
    }
}

/// Builds and installs the snapshot.
fn install_snapshot(stores: &mut Stores) {
    let mut built = stores.state.begin().unwrap();
    fill(&mut built);
    built.finish().unwrap();
    stores.log.reset(20, 2, membership(), built.persist()).unwrap();
    stores.state.activate(built);
}

/// Opens a folder and checks that it is as before the install, or as after it, and ready to go on.
fn check(path: &Path, new: bool) {
    for _ in 0..2 {
        let mut folder = DataDir::open(path, Role::Worker).unwrap();
        let mut stores = folder.open_stores(CACHE).unwrap();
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
        let ends = (log.truncated(), log.last_index(), applied, count, log.membership());
        if new {
            assert_eq!(ends, ((20, 2), 20, (20, 2), 50, membership()));
            assert_eq!(log.hard_state(), HardState { commit: 20, ..hard_state() });
            append(&mut stores.log, entries(21..23, 3));
            let live = stores.log.generation();
            stores.log.reset(20, 2, membership(), live).unwrap();
        } else {
            assert_eq!(ends, ((0, 0), OLD_LAST, (OLD_APPLIED, 1), 0, (ConfState::default(), 0)));
            assert_eq!(log.hard_state(), hard_state());
        }
    }
}

/// As [`check`], on a copy of `path` as a kill would leave it.
fn check_copy(path: &Path, new: bool) {
    let copied = tempfile::tempdir().unwrap();
    copy_dir(path, copied.path());
    check(copied.path(), new);
}

#[test]
fn a_crash_at_any_step_of_an_install_leaves_the_old_or_the_new() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("live");
    let (data, mut stores) = follower(&path);
    check_copy(&path, false);
    let mut built = stores.state.begin().unwrap();
    check_copy(&path, false);
    fill(&mut built);
    check_copy(&path, false);
    built.finish().unwrap();
    check_copy(&path, false);
    let number = built.persist();
    check_copy(&path, false);
    stores.log.reset(20, 2, membership(), number).unwrap();
    check_copy(&path, true);
    // A reader keeps the old generation from being removed while it is copied.
    let reader = stores.state.live();
    stores.state.activate(built);
    check_copy(&path, true);
    drop(reader);
    data.close_stores(stores).unwrap();
    check_copy(&path, true);
}

#[test]
fn a_close_notes_the_end_of_the_new_log() {
    let folder = tempfile::tempdir().unwrap();
    let (mut data, mut stores) = follower(folder.path());
    install_snapshot(&mut stores);
    data.close_stores(stores).unwrap();
    let stores = data.open_stores(CACHE).unwrap();
    assert_eq!((stores.log.truncated(), stores.log.hard_state().vote), ((20, 2), 2));
}

#[test]
fn an_incarnation_only_grows_and_stays() {
    let folder = tempfile::tempdir().unwrap();
    let mut data = DataDir::open(folder.path(), Role::Worker).unwrap();
    assert_eq!(data.identity().incarnation, 1);
    data.set_incarnation(1).unwrap();
    data.set_incarnation(4).unwrap();
    assert_eq!(data.set_incarnation(3).unwrap_err().code(), ErrorCode::Conflict);
    drop(data);
    assert_eq!(DataDir::open(folder.path(), Role::Worker).unwrap().identity().incarnation, 4);
}

#[test]
fn a_lone_voter_is_forced_on_folders_that_were_closed_killed_or_half_installed() {
    for case in ["closed", "killed", "installed"] {
        let folder = tempfile::tempdir().unwrap();
        let (mut data, mut stores) = follower(folder.path());
        let joint = ConfState { voters: vec![1, 2, 3], voters_outgoing: vec![1, 2], ..ConfState::default() };
        let membership = Some((joint, 2));
        stores.log.write(LogWrite { membership, ..LogWrite::default() }).unwrap();
        let (mut last, mut made_at) = (OLD_LAST, 2);
        match case {
            "closed" => data.close_stores(stores).unwrap(),
            "installed" => {
                install_snapshot(&mut stores);
                drop(stores);
                (last, made_at) = (20, 15);
            }
            _ => drop(stores),
        }
        data.promote(2, 7).unwrap();
        assert_eq!((data.identity().incarnation, data.identity().pending_promotion), (7, None));
        assert_eq!(data.identity().promoted_incarnation, Some(7));
        drop(data);
        let mut data = DataDir::open(folder.path(), Role::Worker).unwrap();
        let stores = data.open_stores(CACHE).unwrap();
        let alone = ConfState { voters: vec![2], ..ConfState::default() };
        assert_eq!(stores.log.membership(), (alone, made_at), "{case}");
        assert_eq!(stores.log.last_index(), last);
        assert_eq!((stores.log.hard_state().term, stores.log.hard_state().vote), (3, 2));
    }
    let folder = tempfile::tempdir().unwrap();
    let mut data = DataDir::open(folder.path(), Role::Worker).unwrap();
    assert_eq!(data.force_single_voter(2).unwrap_err().code(), ErrorCode::Conflict, "no stores yet");
}

#[test]
fn a_folder_stays_locked_until_the_last_view_of_it_is_dropped() {
    let folder = tempfile::tempdir().unwrap();
    let (data, stores) = follower(folder.path());
    let view = stores.state.live().view().unwrap();
    drop((data, stores));
    let error = DataDir::open(folder.path(), Role::Worker).err().unwrap();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("is in use by process"), "{error}");
    drop(view);
    let deadline = Instant::now() + Duration::from_secs(10);
    while DataDir::open(folder.path(), Role::Worker).is_err() {
        assert!(Instant::now() < deadline, "it stays locked");
        std::thread::yield_now();
    }
}

/// What is done wrong on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// The log names a generation that is not durable yet.
    NamedFirst,
}

/// The rows that a machine holds after entry `index`.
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

fn membership_at(index: u64) -> (ConfState, u64) {
    (ConfState { voters: vec![index], ..ConfState::default() }, index)
}

/// What a follower has promised: it must never forget it.
#[derive(Debug, Clone, Default)]
struct Promises {
    acknowledged: u64,
    votes: HardState,
    membership: (ConfState, u64),
    installs: u64,
}

type Opened = (SegmentLog, MemoryGenerations);

/// Appends an entry, votes, installs a snapshot, or flushes and cuts.
fn do_something(
    stores: &mut Opened,
    promises: &mut Promises,
    random: &mut SeededRng,
    bug: Bug,
) -> Result<()> {
    let (log, generations) = stores;
    let last = log.last_index();
    match random.up_to(9) {
        0 => {
            let next = last + 1 + random.up_to(30) as u64;
            install(log, generations, next, bug)?;
            promises.acknowledged = next;
            promises.membership = membership_at(next);
            promises.installs += 1;
        }
        1 => {
            let term = log.hard_state().term + 1;
            let hard_state = HardState { term, vote: random.up_to(3) as u64, ..log.hard_state() };
            let write = LogWrite { hard_state: Some(hard_state.clone()), ..LogWrite::default() };
            log.write(write)?;
            promises.votes = hard_state;
        }
        2 => {
            let applied = last;
            generations.live().flush()?;
            log.compact_to(applied)?;
        }
        _ => {
            let entries = entries(last + 1..last + 2, term_at(last + 1));
            log.write(LogWrite { entries, ..LogWrite::default() })?;
            promises.acknowledged = last + 1;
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
    let mut built = generations.begin()?;
    built.write(&counters(index, term_at(index)))?;
    for (row, value) in rows_at(index) {
        let mut batch = Batch::default();
        batch.put(row, value);
        built.write(&batch)?;
    }
    let (membership, number) = (membership_at(index), built.persist());
    if bug == Bug::NamedFirst {
        log.reset(index, term_at(index), membership, number)?;
        built.finish()?;
    } else {
        built.finish()?;
        log.reset(index, term_at(index), membership, number)?;
    }
    generations.activate(built);
    Ok(())
}

/// One life after another of a follower on a double. Returns how many snapshots it installed, or what was wrong after
/// a crash.
fn survives_crashes(seed: u64, bug: Bug) -> std::result::Result<u64, String> {
    let mut random = SeededRng::new(seed);
    let disk = SimDisk::new(seed, ConfState::default(), &counters(0, 0));
    let mut promises = Promises::default();
    for _ in 0..8 {
        let mut stores = disk.try_open().map_err(|error| error.to_string())?;
        check_promises(&stores, &promises)?;
        let (log, generations) = &stores;
        let state = generations.live();
        let applied = keys::decode_applied(&state.get(&keys::COUNTERS_ROW).unwrap().unwrap()).unwrap().0;
        (applied + 1..=log.last_index()).for_each(|index| apply(&*state, index).unwrap());
        for (row, value) in rows_at(log.last_index()) {
            if state.get(&row).unwrap() != Some(value) {
                return Err(format!("a row is wrong at entry {}", log.last_index()));
            }
        }
        promises = Promises {
            acknowledged: log.last_index(),
            votes: log.hard_state(),
            membership: log.membership(),
            installs: promises.installs,
        };
        let steps = 1 + random.up_to(80) as u64;
        if random.up_to(3) == 0 {
            disk.fail_at(steps)
        } else {
            disk.crash_at(steps)
        }
        while do_something(&mut stores, &mut promises, &mut random, bug).is_ok() {}
        if random.up_to(2) > 0 { disk.crash(random.next_u64()) } else { disk.kill() }
    }
    Ok(promises.installs)
}

fn check_promises((log, generations): &Opened, promises: &Promises) -> std::result::Result<(), String> {
    let counters = generations.live().get(&keys::COUNTERS_ROW).unwrap().ok_or("the counters are gone")?;
    let applied = keys::decode_applied(&counters).unwrap();
    let hard_state = log.hard_state();
    let (first, last) = (log.truncated().0, log.last_index());
    let problems = [
        (last < promises.acknowledged, "an acknowledged entry is gone"),
        (applied.0 > last || applied.0 < first, "state and log do not meet"),
        (log.term(applied.0).unwrap() != Some(applied.1), "the applied entry has another term"),
        (hard_state.commit > last, "the commit index lies beyond the log"),
        (hard_state.term < promises.votes.term, "the term is gone"),
        (
            hard_state.term == promises.votes.term && hard_state.vote != promises.votes.vote,
            "the vote is gone",
        ),
        (log.membership().1 < promises.membership.1, "the membership is gone"),
        (log.membership() != membership_of(log.membership().1), "the membership is another one"),
    ];
    match problems.iter().find(|(wrong, _)| *wrong) {
        Some((_, what)) => Err(format!("{what}: log {first} to {last}, applied {applied:?}, {promises:?}")),
        None => Ok(()),
    }
}

fn membership_of(index: u64) -> (ConfState, u64) {
    if index == 0 { (ConfState::default(), 0) } else { membership_at(index) }
}

#[test]
fn a_follower_on_the_doubles_survives_crashes_and_the_planted_bug_is_found() {
    let mut installs = 0;
    for seed in 0..1000 {
        installs += survives_crashes(seed, Bug::None).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    assert!(installs > 1000, "only {installs}");
    let found = (0..1000).filter(|seed| survives_crashes(*seed, Bug::NamedFirst).is_err()).count();
    assert!(found > 20, "the bug is found by {found} seeds only");
}
