//! Tests of the sorted runs that a drain writes. Each race is staged, by running one side inside a call of the other.

use super::*;
use crate::store::log::{LogWrite, RaftLog as _, SegmentLog};
use crate::store::record::Meta;
use crate::store::record::is_segment;
use crate::store::tests::entry;

const RUNS: RunLimits = RunLimits { max_small_value: 1000, min_bytes: 100, max_bytes: 4000 };

type Hook = Mutex<Option<Box<dyn FnOnce() + Send>>>;

/// A state that runs a hook at each stage of a drain.
struct Staged {
    state: Arc<dyn State>,
    before_rotation: Hook,
    before_publishing: Hook,
    skips_flush: bool,
    /// Whether a write reports an error although it reaches the disk.
    fails_writes: AtomicBool,
}

impl Staged {
    fn new(state: Arc<dyn State>) -> Staged {
        Staged {
            state,
            before_rotation: Hook::default(),
            before_publishing: Hook::default(),
            skips_flush: false,
            fails_writes: AtomicBool::new(false),
        }
    }
}

fn run_hook(hook: &Hook) {
    let hook = hook.lock().take();
    hook.into_iter().for_each(|hook| hook());
}

impl State for Staged {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        self.state.get(row)
    }
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.state.scan(from, to, visit)
    }
    fn write(&self, batch: &WriteBatch) -> Result<()> {
        self.state.write(batch)?;
        if self.fails_writes.load(SeqCst) {
            return self.state.flush().and(Err(Error::new(ErrorCode::StorageFailure, "injected")));
        }
        Ok(())
    }
    fn flush(&self) -> Result<()> {
        if self.skips_flush { Ok(()) } else { self.state.flush() }
    }
    fn disk_usage(&self) -> Option<DiskUsage> {
        run_hook(&self.before_rotation);
        None
    }
    fn view(&self) -> Result<Arc<dyn View>> {
        self.state.view()
    }
    fn unpinned_view(&self) -> Result<Arc<dyn View>> {
        run_hook(&self.before_publishing);
        self.state.unpinned_view()
    }
    fn failure(&self) -> Option<Error> {
        self.state.failure()
    }
    fn value_log(&self) -> &Arc<ValueLog> {
        self.state.value_log()
    }
}

/// The stores of a replica, without Raft. It drains only when it is told to.
struct Replica {
    log: SegmentLog,
    index: Arc<Staged>,
    memtable: Arc<Memtable>,
}

fn value_of(key: &str) -> Vec<u8> {
    format!("{key:.<200}").into_bytes()
}

fn put(key: &str, contents: Vec<u8>) -> WriteBatch {
    WriteBatch { changes: vec![(keys::record(key.as_bytes()), Some(contents))] }
}

fn collect_garbage(state: &dyn State, first_segment: u32) {
    let options = GcOptions {
        first_segment,
        install_count: 0,
        garbage_allowance: 1 << 30,
        force_scan: true,
        low_disk_space: false,
        copy_budget: 0,
    };
    collect(state, options, &mut |_| Ok(()), &|| false).unwrap();
}

impl Replica {
    /// Opens the stores, whose state must have all entries of the log that are still needed.
    fn open(disk: &SimDisk) -> Replica {
        let (log, generations) = disk.open();
        let index = Arc::new(Staged::new(generations.live()));
        let memtable =
            Memtable::with_runs(index.clone(), 1 << 20, drop, RUNS, log.data_after(log.last_index()));
        Replica { log, index, memtable }
    }

    /// Starts in a segment that can be deleted without a scan, unlike those that exist at startup.
    fn in_new_segment() -> Replica {
        let mut replica = Replica::open(&disk());
        replica.log_value(&value_of("other"));
        replica.release_log();
        replica
    }

    /// Logs `value`, and returns a record that points to it.
    fn log_value(&mut self, value: &[u8]) -> Vec<u8> {
        let index = self.log.last_index() + 1;
        self.log.write(LogWrite { entries: vec![entry(index, 1, value)], ..LogWrite::default() }).unwrap();
        let header = record::encode(&Meta { checksum: record::checksum(value), ..Meta::default() }, &[]);
        record::encode_indirect(&header, self.log.data_pointer(index).unwrap(), value.len())
    }

    fn set(&mut self, key: &str) {
        let contents = self.log_value(&value_of(key));
        self.memtable.write_owned(put(key, contents)).unwrap();
    }

    fn contents(&self, key: &str) -> Vec<u8> {
        self.memtable.get(&keys::record(key.as_bytes())).unwrap().unwrap()
    }

    fn pointer(&self, key: &str) -> ValuePointer {
        record::decode_pointer(&self.contents(key)).unwrap().0
    }

    fn get(&self, key: &str) -> Result<Vec<u8>> {
        Ok(self.memtable.record(key.as_bytes())?.unwrap().value().to_vec())
    }

    /// Flushes the state, and lets the log release its segments.
    fn release_log(&mut self) {
        self.memtable.flush().unwrap();
        self.log.compact_to(self.log.last_index()).unwrap();
    }
}

#[test]
fn drain_writes_values_in_key_order_and_frees_their_segments() {
    let mut replica = Replica::open(&disk());
    let mut keys: Vec<String> = (0..15).map(|number| format!("{:02}", number * 7 % 15)).collect();
    keys.iter().for_each(|key| replica.set(key));
    replica.memtable.write_owned(put("00 copy", replica.contents("00"))).unwrap();
    let old_view = replica.memtable.view().unwrap();
    replica.release_log();
    collect_garbage(&*replica.memtable, replica.log.first_segment());

    keys.sort();
    let first = replica.pointer("00");
    assert!(!is_segment(first.file));
    assert_eq!(replica.pointer("00 copy"), first);
    for (key, offset) in keys.iter().zip((0..).step_by(200)) {
        assert_eq!(replica.pointer(key), ValuePointer { offset, ..first });
        assert_eq!(replica.get(key).unwrap(), value_of(key));
        let row = keys::record(key.as_bytes());
        assert_eq!(old_view.record_at(&row).unwrap().unwrap().value(), value_of(key));
    }
    drop(old_view);
    let values = replica.memtable.value_log();
    values.delete_unpinned(&|| false);
    let files = values.gc_candidates(replica.log.first_segment(), 0).unwrap();
    assert_eq!(files.into_keys().collect::<Vec<_>>(), [first.file]);
}

#[test]
fn garbage_collection_sorts_what_the_drains_have_left() {
    let mut replica = Replica::open(&disk());
    let never = RunLimits { min_bytes: usize::MAX, ..RUNS };
    let floor = replica.log.data_after(replica.log.last_index());
    replica.memtable = Memtable::with_runs(replica.index.clone(), 1 << 20, drop, never, floor);
    let mut keys: Vec<String> = (0..15).map(|number| format!("{:02}", number * 7 % 15)).collect();
    for key in &keys {
        // Values of 20 KB leave next to no garbage in their segments.
        let contents = replica.log_value(&value_of(key).repeat(100));
        replica.memtable.write_owned(put(key, contents)).unwrap();
    }
    replica.release_log();
    let options = GcOptions {
        first_segment: replica.log.first_segment(),
        install_count: 0,
        garbage_allowance: 200_000,
        force_scan: false,
        low_disk_space: false,
        copy_budget: u64::MAX,
    };
    let state = &*replica.memtable;
    let mut relocate = |moved: Vec<_>| state.write(&crate::store::gc::relocation_batch(state, &moved)?);
    collect(state, options, &mut relocate, &|| false).unwrap();

    keys.sort();
    assert!(keys.iter().all(|key| !is_segment(replica.pointer(key).file)));
    assert!(keys.is_sorted_by_key(|key| replica.pointer(key)));
}

#[test]
fn values_that_are_not_copied_keep_their_segment() {
    for reason in ["too few", "too large", "no room", "corrupt", "stalled"] {
        let mut replica = Replica::in_new_segment();
        let value = vec![
            7;
            if reason == "too few" {
                99
            } else if reason == "too large" {
                1001
            } else {
                200
            }
        ];
        let mut contents = replica.log_value(&value);
        let (pointer, ..) = record::decode_pointer(&contents).unwrap();
        match reason {
            "no room" => replica.memtable.value_log().set_room_for_runs(199),
            "corrupt" => {
                contents = record::encode_indirect(&record::encode(&Meta::default(), &[]), pointer, 200)
            }
            _ => {}
        }
        replica.memtable.write_owned(put("A", contents)).unwrap();
        if reason == "stalled" {
            (0..2 * RUNS.max_bytes / 200 - 1).for_each(|_| replica.set("B"));
        }
        replica.release_log();
        collect_garbage(&*replica.memtable, replica.log.first_segment());
        assert_eq!(replica.pointer("A"), pointer, "{reason}");
        let files = replica.memtable.value_log().gc_candidates(replica.log.first_segment(), 0).unwrap();
        assert!(files.contains_key(&pointer.file), "{reason}");
    }
}

#[test]
fn inherited_pointer_is_not_rewritten_while_it_is_being_copied() {
    for origin in ["earlier table", "write during the rotation", "large write", "earlier run of the process"]
    {
        // `A` gets into the index with a pointer into a segment that the log has released.
        let disk = disk();
        let mut replica = Replica::open(&disk);
        replica.memtable.value_log().set_room_for_runs(0);
        replica.set("other");
        let batch = put("A", replica.log_value(&value_of("A")));
        let memtable = replica.memtable.clone();
        match origin {
            "write during the rotation" => {
                *replica.index.before_rotation.lock() =
                    Some(Box::new(move || memtable.write_owned(batch).unwrap()))
            }
            "large write" => memtable.write_large(batch).unwrap(),
            _ => memtable.write_owned(batch).unwrap(),
        }
        replica.release_log();
        if origin == "earlier run of the process" {
            replica = Replica::open(&disk);
        }
        replica.memtable.value_log().set_room_for_runs(u64::MAX);
        replica.set("other");

        // `EXPIRE A`, and then `COPY A B` with a drain and a collection between its read and its write.
        replica.memtable.write_owned(put("A", replica.contents("A"))).unwrap();
        let copied = replica.contents("A");
        replica.memtable.flush().unwrap();
        collect_garbage(&*replica.memtable, replica.log.first_segment());
        replica.memtable.write_owned(put("B", copied)).unwrap();
        assert_eq!(replica.get("B").map_err(|error| error.code()), Ok(value_of("A")), "{origin}");
    }
}

#[test]
fn pointer_that_is_copied_during_its_drain_keeps_its_segment() {
    let mut replica = Replica::in_new_segment();
    replica.set("A");
    let copied = replica.contents("A");
    replica.memtable.flush().unwrap();
    replica.memtable.write_owned(put("B", copied)).unwrap();
    replica.log.compact_to(replica.log.last_index()).unwrap();
    collect_garbage(&*replica.memtable, replica.log.first_segment());
    assert_eq!(replica.get("B").unwrap(), value_of("A"));
}

#[test]
fn run_is_not_collected_before_it_is_published() {
    let mut replica = Replica::open(&disk());
    replica.set("A");
    // The flush of a real collector would wait for the drain, and then go on in the same way.
    let state = Staged { skips_flush: true, ..Staged::new(replica.memtable.clone()) };
    *replica.index.before_publishing.lock() = Some(Box::new(move || collect_garbage(&state, 0)));
    replica.memtable.flush().unwrap();
    assert!(!is_segment(replica.pointer("A").file));
    assert_eq!(replica.get("A").unwrap(), value_of("A"));
}

#[test]
fn run_is_kept_if_its_rows_may_have_been_written() {
    let disk = disk();
    let mut replica = Replica::open(&disk);
    replica.set("A");
    replica.index.fails_writes.store(true, SeqCst);
    replica.memtable.flush().unwrap_err();
    assert_eq!(Replica::open(&disk).get("A").unwrap(), value_of("A"));
}

#[test]
fn values_survive_a_fault_at_any_step_of_a_drain() {
    let mut recovered_runs = 0;
    for seed in 0..200 {
        let disk = SimDisk::new(seed, ConfState::default(), &WriteBatch::default());
        let mut replica = Replica::open(&disk);
        ["B", "A"].into_iter().for_each(|key| replica.set(key));
        if seed % 2 == 0 {
            disk.crash_at(1 + seed / 2 % 8)
        } else {
            disk.fail_at(1 + seed / 2 % 8)
        }
        drop(replica.memtable.flush());
        disk.crash(!seed);

        // A row that has not reached the index is replayed from the log.
        let replica = Replica::open(&disk);
        if disk.row(&keys::record(b"A")).is_some() {
            assert_eq!(replica.get("A").unwrap(), value_of("A"), "seed {seed}");
            recovered_runs += u32::from(!is_segment(replica.pointer("A").file));
        }
    }
    assert!(recovered_runs > 20, "{recovered_runs}");
}
