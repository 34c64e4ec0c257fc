//! Compares a plan with the cluster, one batch of keys at a time, and makes the conditional writes.
//!
//! A few threads take turns, each with a batch. One gives up its turn only while it waits for writes of whole keys, so
//! the next batch is prepared while the cluster works.

use super::decision::{Decision, Now, State, decide, decide_deadline, effective_deadline};
use super::draft;
use super::plan::{
    BATCH_KEYS, CONCURRENT_BATCHES, ElementChange, Filter, KeyChange, Plan, element_name, has_named_elements,
};
use super::report::{Effect, KeyReport, Report};
use crate::api::{Item, KeyType};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text::{excerpt, format_bytes, format_time, pluralize};
use crate::error::Result;
use crate::kv::UndoTag;
use crate::kv::history::marks::{Doubt, DoubtCause, Repair, Since, Withdrawn};
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use crate::kv::types::undo::{ElementState, Guard, KeyState};
use crate::parallel::parallel_map;
use crate::transfer::conditional::{Action, Write, WriteOutcome, Writer, read_elements, read_keys};
use crate::transfer::repository::changes::{Later, Omissions, Window};
use crate::transfer::repository::window::{Reader, Selection};
use indicatif::ProgressBar;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashSet};

/// These bound the memory of a batch, and the time between its reads and its writes.
const BATCH_BYTES: u64 = 4 << 20;
const BATCH_ELEMENTS: usize = 2000;
/// How often a key is compared before it is given up, if it changes each time before it can be written.
const MAX_ATTEMPTS: usize = 8;
/// A merge is one transaction, and no cluster accepts a larger one by default.
const MAX_MERGE_BYTES: usize = 256 << 20;

/// The conflict of an element that a client has asked to remove.
const WITHDRAWN: &str = "removed again since";

/// An undo whose window has been replayed.
pub struct Undo<'a> {
    client: &'a Client,
    plan: Plan,
    later: Later<'a>,
}

impl<'a> Undo<'a> {
    /// Finds the selected changes. Nothing is written to the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the repository does not cover `window` for this cluster, or if the temporary directory is full.
    pub fn prepare(
        client: &'a Client,
        reader: Reader<'a>,
        selection: &Selection,
        window: Window,
        filter: Filter,
    ) -> Result<Undo<'a>> {
        let (plan, later) = draft::build(reader, selection, window, filter)?;
        Ok(Undo { client, plan, later })
    }

    pub fn omissions(&self) -> Omissions {
        self.later.omissions
    }

    /// Returns the tag for the transactions of this undo.
    pub fn begin_run(&mut self) -> Result<UndoTag> {
        self.later.begin_run()
    }

    /// Reverts the changes. Without a `writer`, it only reports what it would do. With `merges`, collections
    /// that exist again get their missing elements. `bar` counts keys.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable, full, or locked by an import. Some keys may have been written by then.
    pub fn run(&mut self, writer: Option<Writer<'_>>, merges: bool, bar: ProgressBar) -> Result<Report> {
        bar.set_length(self.plan.keys);
        self.later.catch_up()?;
        let Undo { client, plan, later } = self;
        let shared =
            Mutex::new(Shared { later, changes: Some(Box::new(plan.changes())), report: Report::default() });
        let threads = vec![(); if writer.is_some() { CONCURRENT_BATCHES } else { 1 }];
        let results = parallel_map(&threads, |()| {
            let mut pass = Pass {
                client,
                plan,
                shared: shared.lock(),
                writer: writer.as_ref().map(Writer::sibling),
                merges,
                tasks: Vec::new(),
                elements: Vec::new(),
                element_bytes: 0,
                writes: Vec::new(),
            };
            // A failure stops the other threads too.
            pass.settle_all(&bar).inspect_err(|_| pass.shared.changes = None)
        });
        results.into_iter().collect::<Result<()>>()?;

        let mut report = shared.into_inner().report;
        for doubt in plan.doubts() {
            let (key, doubt) = doubt?;
            report.add(&key, report_doubt(doubt));
        }
        Ok(report)
    }
}

/// What the threads of a pass use in turn.
struct Shared<'p, 'l> {
    later: &'p mut Later<'l>,
    /// The changes that no thread has taken yet, or `None` after a failure.
    changes: Option<Box<dyn Iterator<Item = Result<KeyChange>> + Send + 'p>>,
    report: Report,
}

/// What a thread does with its turn while it waits for the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    Keep,
    GiveUp,
}

/// The progress with one key of the batch.
#[derive(Default)]
struct Task {
    report: KeyReport,
    since: Since,
    /// Whether the condition of a write has failed in this attempt.
    is_outdated: bool,
    /// Whether a client has replaced the key while its elements were being reverted.
    is_replaced: bool,
}

/// What to report about a write.
struct Note {
    task: usize,
    effect: Effect,
    element: Option<String>,
    detail: String,
    bytes: u64,
}

/// An element that has yet to be read.
struct PendingElement {
    task: usize,
    key: Vec<u8>,
    key_type: KeyType,
    change: ElementChange,
}

struct Pass<'s, 'p, 'l, 'w> {
    client: &'p Client,
    plan: &'p Plan,
    shared: MutexGuard<'s, Shared<'p, 'l>>,
    writer: Option<Writer<'w>>,
    merges: bool,
    tasks: Vec<Task>,
    elements: Vec<PendingElement>,
    element_bytes: u64,
    /// The writes that have been decided, in order.
    writes: Vec<(Write<'p>, Note)>,
}

impl Pass<'_, '_, '_, '_> {
    /// Takes batches and finishes them, until none is left.
    fn settle_all(&mut self, bar: &ProgressBar) -> Result<()> {
        loop {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_KEYS
                && bytes < BATCH_BYTES
                && let Some(change) = self.shared.changes.as_mut().and_then(Iterator::next).transpose()?
            {
                bytes += change.value_bytes();
                batch.push(change);
            }
            if batch.is_empty() {
                return Ok(());
            }
            self.settle(batch)?;
            bar.set_position(self.shared.report.selected);
        }
    }

    /// Finishes the keys of `batch`.
    fn settle(&mut self, batch: Vec<KeyChange>) -> Result<()> {
        self.tasks.resize_with(batch.len(), Task::default);
        for (change, Task { report, .. }) in batch.iter().zip(&mut self.tasks) {
            let known = change.before.as_ref().or(change.after.as_ref());
            report.key_type = known.map(|key| key.state.key_type).unwrap_or_default();
            report.deleted_at = change.deleted_at;
            report.is_queue = change.before.is_some() && may_be_queue(report.key_type);
        }
        let mut open = Vec::from_iter(0..batch.len());
        for _ in 0..MAX_ATTEMPTS {
            if open.is_empty() {
                break;
            }
            self.attempt(&batch, &open)?;
            open.retain(|task| self.tasks[*task].is_outdated);
        }
        for (change, mut task) in batch.iter().zip(self.tasks.drain(..)) {
            // These reasons say more than those of single elements.
            if task.is_replaced && task.report.write.is_some() {
                task.report
                    .replace_conflicts("replaced during the undo, and may have got some earlier elements");
            } else if task.is_outdated {
                task.report.replace_conflicts("keeps changing");
            }
            self.shared.report.add(&change.key, task.report);
        }
        Ok(())
    }

    /// Returns the present states of the `open` keys, and updates what has happened to them since the window.
    fn observe(&mut self, batch: &[KeyChange], open: &[usize]) -> Result<Vec<Option<KeyState>>> {
        // A key that the log shows to be absent need not be read. If the log is behind, the guard of its write fails.
        let mut positions = Vec::new();
        for (position, &task) in open.iter().enumerate() {
            let is_known = batch[task].after.is_none() && !self.tasks[task].is_outdated;
            if !is_known || self.shared.later.since(&batch[task].key)?.is_written {
                positions.push(position);
            }
        }
        let keys: Vec<&[u8]> = positions.iter().map(|position| &batch[open[*position]].key[..]).collect();
        let mut states = vec![None; open.len()];
        for (position, state) in positions.iter().zip(read_keys(self.client, &keys)?) {
            states[*position] = state;
        }

        // The log is read after the keys, so that it has every deletion and creation that they show.
        if self.writer.is_some() || !keys.is_empty() {
            self.shared.later.catch_up()?;
        }
        for (position, &index) in open.iter().enumerate() {
            let task = &mut self.tasks[index];
            task.since = self.shared.later.since(&batch[index].key)?;
            // Without the log, only its version shows that a key has not been replaced.
            if self.shared.later.has_gap() {
                let version = batch[index].after.as_ref().map(|after| after.state.version);
                task.since.is_recreated |= states[position].is_some_and(|now| Some(now.version) != version);
            }
            // A merge repairs a deletion, but not what has spoiled the successor.
            if task.since.repair == Repair::Merged && batch[index].after.is_none() {
                task.since.repair = Repair::PutBack;
            }
            task.is_outdated = task.since.is_written && positions.binary_search(&position).is_err();
            // The conflicts of an earlier attempt are found again.
            task.report.conflict = None;
            task.report.conflicts = 0;
        }
        Ok(states)
    }

    fn attempt(&mut self, batch: &[KeyChange], open: &[usize]) -> Result<()> {
        let states = self.observe(batch, open)?;
        let time = wall_clock_ms();

        // Whole keys and deadlines come first, because the elements of a collection can take long.
        let mut collections = Vec::new();
        let mut merges = Vec::new();
        for (&task, now) in open.iter().zip(states) {
            let change = &batch[task];
            let Task { since, is_outdated, ref mut report, .. } = self.tasks[task];
            report.is_repaired = since.repair == Repair::PutBack;
            if is_outdated || report.is_repaired {
                continue;
            }
            if let Some(now) = now
                && let Some(deadline) = self.decide_collection(change, now, since, time)
            {
                self.queue_key(task, change, Some(now), Guard::Deadline(now.expires_at_ms), deadline)?;
                collections.push((task, now.key_type));
                continue;
            }
            let mut decision = self.decide_key(change, now, since, time)?;
            if decision == Decision::Conflict && can_merge(change, now, since) {
                self.tasks[task].report.is_mergeable = !self.merges;
                match (self.merges, now) {
                    (true, Some(_)) if !change.has_elements() => {
                        merges.push(task);
                        continue;
                    }
                    (true, None) => {
                        decision =
                            Decision::Put(change.before.as_ref().and_then(|key| key.state.expires_at_ms))
                    }
                    _ => {}
                }
            }
            self.queue_key(task, change, now, now.as_ref().map_or(Guard::Absent, Guard::of), decision)?;
        }
        // The transactions of one key must stay close together in the log, for an undo of this undo.
        self.write(if merges.is_empty() && collections.is_empty() { Turn::GiveUp } else { Turn::Keep })?;
        for task in merges {
            self.merge(task, &batch[task])?;
        }
        for &(task, key_type) in &collections {
            self.queue_elements(task, &batch[task], key_type)?;
        }
        self.revert_elements()?;
        self.find_replaced(collections.iter().map(|(task, _)| (*task, &batch[*task].key[..])))
    }

    /// Marks those of `keys` as outdated that a client has replaced since they were observed. The guard of an
    /// element cannot tell a collection from its successor.
    fn find_replaced<'k>(&mut self, keys: impl Iterator<Item = (usize, &'k [u8])>) -> Result<()> {
        let keys = BTreeMap::from_iter(keys);
        if self.writer.is_none() || keys.is_empty() {
            return Ok(());
        }
        self.shared.later.catch_up()?;
        for (index, key) in keys {
            let task = &mut self.tasks[index];
            let since = self.shared.later.since(key)?;
            if since.is_recreated && !task.since.is_recreated || since.is_deleted && !task.since.is_deleted {
                task.is_outdated = true;
                task.is_replaced = true;
            }
        }
        Ok(())
    }

    /// Returns the decision about the deadline of a key, if its elements are to be decided one by one.
    fn decide_collection(
        &self,
        change: &KeyChange,
        now: KeyState,
        since: Since,
        time: u64,
    ) -> Option<Decision> {
        let before = change.before.as_ref()?.state;
        let after = change.after.as_ref()?.state;
        let is_same_key = !since.is_recreated || self.merges && !since.is_deleted;
        if !change.has_elements() || now.key_type != after.key_type || !is_same_key {
            return None;
        }
        if !self.plan.has_whole_keys() {
            return Some(Decision::Keep);
        }
        let deadline = effective_deadline(after.expires_at_ms, now.expires_at_ms, since.has_new_deadline);
        let decision = decide_deadline(before.expires_at_ms, after.expires_at_ms, deadline, time);
        // A key that would have expired is deleted only if all of it is as the window left it.
        (decision != Decision::Delete).then_some(decision)
    }

    fn decide_key(
        &self,
        change: &KeyChange,
        now: Option<KeyState>,
        since: Since,
        time: u64,
    ) -> Result<Decision> {
        let before = self.plan.state_at(change.before.as_ref(), time)?;
        let after = self.plan.state_at(change.after.as_ref(), time)?;
        let now = match now.map(State::from) {
            Some(state) if since.is_recreated => Now::Recreated(state),
            Some(state) => {
                let deadline = effective_deadline(
                    after.and_then(|after| after.deadline),
                    state.deadline,
                    since.has_new_deadline,
                );
                Now::Present(State { deadline, ..state })
            }
            None if since.is_touched => Now::Removed,
            None => Now::Absent,
        };
        Ok(decide(before, after, now, time))
    }

    /// Adds the elements that a collection had before it was deleted, and that its successor lacks, in one transaction.
    fn merge(&mut self, task: usize, change: &KeyChange) -> Result<()> {
        let Some((info, fragments)) = self.plan.earlier_value(change) else { return Ok(()) };
        let report = &mut self.tasks[task].report;
        let time = wall_clock_ms();
        let mut names = Vec::new();
        let mut missing = Vec::new();
        let mut bytes = 0;
        for fragment in fragments {
            let Fragment::Items(items) = fragment? else { continue };
            let named: Vec<_> = items
                .iter()
                .map(|Element(item)| (&change.key[..], element_name(item).unwrap_or_default()))
                .collect();
            for ((Element(item), (_, name)), now) in
                items.iter().zip(&named).zip(read_elements(self.client, &named)?)
            {
                let before = ElementState::of(item);
                if State::from(before).has_expired(time) {
                    continue;
                }
                match now {
                    Some(now) if now.digest == before.digest => {}
                    Some(_) => report.add_conflict(Some(excerpt(name)), "has another value since"),
                    None if self.shared.later.is_withdrawn(&change.key, item)? => {
                        report.add_conflict(Some(excerpt(name)), WITHDRAWN)
                    }
                    None => {
                        bytes += item.size();
                        names.push(name.to_vec().into());
                        missing.push(item.clone());
                    }
                }
            }
            if bytes > MAX_MERGE_BYTES {
                report.add_conflict(None, "too large to merge in one transaction");
                return Ok(());
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let detail = format!("add {}", pluralize(missing.len() as u64, "element"));
        let note = Note { task, effect: Effect::Revert, element: None, detail, bytes: bytes as u64 };
        let guard = Guard::Lacks(info.key_type, names);
        self.writes.push((
            Write { key: change.key.to_vec(), guard, action: Action::PutElements(info.key_type, missing) },
            note,
        ));
        self.write(Turn::Keep)
    }

    fn queue_key(
        &mut self,
        task: usize,
        change: &KeyChange,
        now: Option<KeyState>,
        guard: Guard,
        decision: Decision,
    ) -> Result<()> {
        let (withdrawn, has_rest) = match decision {
            Decision::Put(_) => self.find_withdrawn(task, change)?,
            _ => (HashSet::new(), true),
        };
        let Task { report, since, .. } = &mut self.tasks[task];
        let mut note = Note { task, effect: Effect::Revert, element: None, detail: String::new(), bytes: 0 };
        let action = match decision {
            Decision::Keep => return Ok(()),
            Decision::Put(_) if !has_rest => return Ok(()),
            Decision::Conflict => {
                report
                    .add_conflict(None, reason(change.after.is_some() && !since.is_recreated, now.is_some()));
                return Ok(());
            }
            Decision::Put(expires_at_ms) => {
                let Some((info, fragments)) = self.plan.earlier_value(change) else {
                    report.add_conflict(None, "removed since, and only some of its elements are selected");
                    return Ok(());
                };
                let fragments = Box::new(fragments.map(move |mut fragment| {
                    if let Ok(Fragment::Items(items)) = &mut fragment {
                        items.retain(|Element(item)| {
                            element_name(item).is_none_or(|name| !withdrawn.contains(name))
                        });
                    }
                    fragment
                }));
                if now.is_none() {
                    note.effect = Effect::Restore;
                }
                note.detail =
                    change.before.as_ref().map(|before| describe_key(before.state)).unwrap_or_default();
                note.bytes = change.key.len() as u64 + change.value_bytes();
                Action::Put { info, fragments, expires_at_ms }
            }
            Decision::Expire(deadline) => {
                note.detail = describe_deadline(deadline);
                Action::Expire(deadline)
            }
            Decision::Delete => {
                note.effect = Effect::Delete;
                note.detail = now.map(describe_key).unwrap_or_default();
                Action::Delete
            }
        };
        self.writes.push((Write { key: change.key.to_vec(), guard, action }, note));
        Ok(())
    }

    /// Reports and returns the elements of the earlier value that a client has asked to remove since. Also returns
    /// whether it has others.
    fn find_withdrawn(&mut self, task: usize, change: &KeyChange) -> Result<(HashSet<Vec<u8>>, bool)> {
        let Task { report, since, .. } = &mut self.tasks[task];
        let mut withdrawn = HashSet::new();
        let mut has_rest = false;
        let value =
            if since.withdrawn == Withdrawn::Nothing { None } else { self.plan.earlier_value(change) };
        // The elements of a list look like those of a set, but nothing removes them by name.
        let value = value.filter(|(info, _)| has_named_elements(info.key_type));
        for fragment in value.into_iter().flat_map(|(_, fragments)| fragments) {
            let Fragment::Items(items) = fragment? else { continue };
            for Element(item) in &items {
                let Some(name) = element_name(item) else { continue };
                if self.shared.later.is_withdrawn(&change.key, item)? {
                    report.add_conflict(Some(excerpt(name)), WITHDRAWN);
                    withdrawn.insert(name.to_vec());
                } else {
                    has_rest = true;
                }
            }
        }
        has_rest |= withdrawn.is_empty();
        Ok((withdrawn, has_rest))
    }

    fn queue_elements(&mut self, task: usize, key: &KeyChange, key_type: KeyType) -> Result<()> {
        let plan = self.plan;
        let time = wall_clock_ms();
        // Removals come last, because a collection that is empty for a moment is deleted.
        for wants_removals in [false, true] {
            for change in plan.elements(key) {
                let change = change?;
                let is_removal = change.state_before().is_none_or(|before| before.has_expired(time));
                if is_removal != wants_removals {
                    continue;
                }
                self.element_bytes += (key.key.len() + change.size()) as u64;
                self.elements.push(PendingElement { task, key: key.key.to_vec(), key_type, change });
                if self.elements.len() >= BATCH_ELEMENTS || self.element_bytes >= BATCH_BYTES {
                    self.revert_elements()?;
                }
            }
        }
        Ok(())
    }

    /// Reads, decides and writes the pending elements.
    fn revert_elements(&mut self) -> Result<()> {
        let elements = std::mem::take(&mut self.elements);
        self.element_bytes = 0;
        let names: Vec<_> =
            elements.iter().map(|element| (&element.key[..], &element.change.name[..])).collect();
        let states = read_elements(self.client, &names)?;
        self.find_replaced(elements.iter().map(|element| (element.task, &element.key[..])))?;
        let time = wall_clock_ms();
        for (PendingElement { task, key, key_type, change }, state) in elements.into_iter().zip(states) {
            let Task { since, is_replaced, .. } = self.tasks[task];
            if is_replaced {
                continue;
            }
            // A worker may have taken a job that an interrupted undo had put back.
            if since.is_touched && self.shared.later.is_undone(&key, &change.name) {
                self.tasks[task].report.is_repaired = true;
                continue;
            }
            // The log does not say whether a field has reached the deadline of the window, or was removed before that.
            let mut is_removed = since.is_touched && change.after.is_some();
            if let Some(Element(item)) = &change.before {
                is_removed |= self.shared.later.is_withdrawn(&key, item)?;
            }
            let absent = if is_removed { Now::Removed } else { Now::Absent };
            let now = state.map_or(absent, |state| {
                let after = change.after.and_then(|after| after.expires_at_ms);
                Now::Present(State {
                    deadline: effective_deadline(after, state.expires_at_ms, since.is_written),
                    ..state.into()
                })
            });
            let decision = decide(change.state_before(), change.after.map(State::from), now, time);
            let name = excerpt(&change.name);
            let mut note = Note {
                task,
                effect: Effect::Revert,
                element: Some(name.clone()),
                detail: String::new(),
                bytes: 0,
            };
            let action = match decision {
                Decision::Keep => continue,
                Decision::Conflict => {
                    self.tasks[task]
                        .report
                        .add_conflict(note.element, reason(change.after.is_some(), state.is_some()));
                    continue;
                }
                Decision::Put(deadline) | Decision::Expire(deadline) => {
                    let Element(mut item) = change.before.expect("only what has existed is put back");
                    if let Item::Field { expires_at_ms, .. } = &mut item {
                        *expires_at_ms = deadline;
                    }
                    note.detail = describe_element(&name, &item);
                    note.bytes = item.lengths().sum::<usize>() as u64;
                    Action::PutElements(key_type, vec![item])
                }
                Decision::Delete => {
                    note.detail = format!("remove {name}");
                    Action::RemoveElement(key_type, change.name.clone())
                }
            };
            let guard = Guard::Element { key_type, name: change.name.into(), state };
            self.writes.push((Write { key, guard, action }, note));
        }
        self.write(Turn::Keep)
    }

    fn write(&mut self, turn: Turn) -> Result<()> {
        let (mut writes, notes): (Vec<_>, Vec<_>) = self.writes.drain(..).unzip();
        for Write { key, guard, action } in &mut writes {
            if let Action::Put { .. } | Action::PutElements(..) = action {
                *guard = self.shared.later.unless_withdrawn(key, std::mem::replace(guard, Guard::Absent));
            }
        }
        let outcomes = match &mut self.writer {
            Some(writer) if turn == Turn::GiveUp => {
                MutexGuard::unlocked(&mut self.shared, || writer.apply(writes))?
            }
            Some(writer) => writer.apply(writes)?,
            None => writes.iter().map(|_| WriteOutcome::Written).collect(),
        };
        for (note, outcome) in notes.into_iter().zip(outcomes) {
            let task = &mut self.tasks[note.task];
            match outcome {
                WriteOutcome::Written => {
                    task.report.write.get_or_insert((note.effect, note.detail));
                    task.report.written_bytes += note.bytes;
                }
                WriteOutcome::Outdated => task.is_outdated = true,
                WriteOutcome::Rejected(reason) => {
                    task.report.add_conflict(note.element, &format!("rejected: {reason}"))
                }
            }
        }
        Ok(())
    }
}

/// Returns whether a key that conflicts is a collection that has only been created again, or emptied, since the window.
fn can_merge(change: &KeyChange, now: Option<KeyState>, since: Since) -> bool {
    let Some(before) = change.before.as_ref().map(|before| before.state.key_type) else { return false };
    let is_mergeable = match now {
        Some(now) => {
            now.key_type == before && since.is_recreated && (change.after.is_none() || change.has_elements())
        }
        None => change.after.is_none(),
    };
    is_mergeable && has_named_elements(before) && !since.is_deleted
}

fn may_be_queue(key_type: KeyType) -> bool {
    matches!(key_type, KeyType::List | KeyType::Stream)
}

fn report_doubt(Doubt { cause, key_type, time }: Doubt) -> KeyReport {
    let is_queue = cause != DoubtCause::Emptied && may_be_queue(key_type);
    let mut report = KeyReport { key_type, deleted_at: Some(time), is_queue, ..KeyReport::default() };
    let reason = match cause {
        DoubtCause::Emptied => "emptied of its elements",
        DoubtCause::CreatedInWindow => "created and deleted in the period",
        DoubtCause::WrittenInSameEntry => "written and deleted in the same instant",
    };
    report.add_conflict(None, reason);
    report
}

/// Returns the reason for a conflict.
fn reason(existed_after: bool, exists_now: bool) -> &'static str {
    match (existed_after, exists_now) {
        (true, true) => "changed since",
        (true, false) => "removed since",
        (false, true) => "created again since",
        (false, false) => "may have been removed again since",
    }
}

fn describe_key(state: KeyState) -> String {
    let size = if state.key_type == KeyType::String {
        format_bytes(state.length)
    } else {
        pluralize(state.length, "element")
    };
    format!("{}, {size}", state.key_type)
}

fn describe_deadline(deadline: Option<u64>) -> String {
    deadline.map_or_else(|| "no TTL".to_owned(), |time| format!("expires at {}", format_time(time)))
}

fn describe_element(name: &str, item: &Item) -> String {
    match item {
        Item::Field { value, .. } => format!("{name} = \"{}\"", excerpt(&value.0)),
        Item::Scored { score, .. } => format!("{name} = {score}"),
        _ => format!("add {name}"),
    }
}
