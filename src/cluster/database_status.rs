//! The status of the databases, built from the topology and heartbeats.
//!
//! Groups report at different times, so while slots change owner, two reports may count them, or none. A size is given
//! only if the reports count every slot of the database exactly once.

use super::topology::Topology;
use crate::api::slots::database_slots;
use crate::api::{DatabaseReport, DatabaseStatus, GroupStatus, Lookups, SlotSet, WorkerReport, WorkerStatus};
use std::collections::{BTreeMap, BTreeSet};

/// Describes database 0, and the databases that have data, requests, settings or tokens. `own` has the
/// requests that no worker reports.
pub fn database_statuses(
    topology: &Topology,
    groups: &[GroupStatus],
    workers: &[WorkerStatus],
    own: &WorkerReport,
) -> Vec<DatabaseStatus> {
    let mut rates = BTreeMap::<u8, u64>::new();
    let mut lookups = BTreeMap::<u8, Lookups>::new();
    let mut full = BTreeSet::<u8>::new();
    let mut busy = BTreeSet::<u8>::new();
    let mut time_percents = BTreeMap::<u8, u8>::new();
    for report in workers.iter().filter_map(WorkerStatus::live_report).chain([own]) {
        busy.extend(&report.busy_databases);
        for (number, percent) in &report.time_percents {
            let largest = time_percents.entry(*number).or_default();
            *largest = (*largest).max(*percent);
        }
        full.extend(&report.full_databases);
        for (number, rate) in &report.request_rates {
            *rates.entry(*number).or_default() += rate;
        }
        for (number, counted) in &report.lookups {
            *lookups.entry(*number).or_default() += *counted;
        }
    }

    // The databases of a group that is down stay in the list, with an unknown size.
    let mut numbers = BTreeSet::from([0]);
    let mut reports = Vec::new();
    for group in groups {
        let Some((is_live, report)) = latest_report(group, workers) else { continue };
        numbers.extend(report.databases.iter().filter(|part| part.bytes > 0).map(|part| part.number));
        if is_live {
            reports.push(report);
        }
    }
    numbers.extend(rates.keys());
    numbers.extend(topology.tokens.iter().map(|token| token.database));
    for (number, settings) in &topology.databases {
        if !settings.is_default() {
            numbers.insert(*number);
        }
    }

    let mut statuses = Vec::new();
    for number in numbers {
        let requests_per_second = rates.get(&number).copied().unwrap_or(0);
        statuses.push(DatabaseStatus {
            requests_per_second,
            lookups: lookups.get(&number).copied().unwrap_or_default(),
            time_percent: time_percents.get(&number).copied().unwrap_or(0),
            holds_up_others: busy.contains(&number),
            rejects_writes: full.contains(&number),
            ..describe(topology, &reports, number)
        });
    }
    statuses
}

/// Returns the report of the most up-to-date replica of `group`, preferably a live one, and whether it is live.
fn latest_report<'a>(group: &GroupStatus, workers: &'a [WorkerStatus]) -> Option<(bool, &'a WorkerReport)> {
    workers
        .iter()
        .filter(|worker| group.members.contains(&worker.index))
        .filter_map(|worker| Some((worker.alive == Some(true), worker.report.as_ref()?)))
        .filter(|(_, report)| {
            report.belongs_to(group.group, group.incarnation)
                && report.keys.is_some()
                && !report.awaiting_slots
        })
        .max_by_key(|(is_live, report)| (*is_live, report.applied))
}

/// `reports` has at most one report of each group.
fn describe(topology: &Topology, reports: &[&WorkerReport], number: u8) -> DatabaseStatus {
    let owners = topology.slots.owners_of(number);
    let of_owners: Vec<&WorkerReport> =
        reports.iter().copied().filter(|report| owners.contains(&report.group)).collect();
    // The reports can be ahead of the topology, or behind it.
    let total = add_up(&of_owners, number).or_else(|| add_up(reports, number));
    let mut bytes = total.as_ref().map(|total| total.bytes);
    let mut whole_uses = Vec::new();
    if number == 0 {
        whole_uses.extend(of_owners.iter().flat_map(|report| report.whole_uses.clone()));
        // Groups count bytes by database, not by slot, so both count the rows that move between two of its owners.
        let slots = database_slots(0);
        if owners.len() > 1 && topology.migrations.values().any(|task| task.slots.overlaps(&slots)) {
            bytes = None;
        }
    }
    DatabaseStatus {
        number,
        settings: topology.settings_of(number),
        groups: owners.into_iter().collect(),
        keys: total.as_ref().map(|total| total.keys),
        bytes,
        upload_bytes: total.as_ref().map_or(0, |total| total.upload_bytes),
        evicted_keys: total.map_or(0, |total| total.evicted_keys),
        whole_uses,
        ..DatabaseStatus::default()
    }
}

/// Adds up the parts of a database, if `reports` count each of its slots exactly once.
fn add_up(reports: &[&WorkerReport], number: u8) -> Option<DatabaseReport> {
    let slots = database_slots(number);
    let mut covered = SlotSet::default();
    let mut total = DatabaseReport::default();
    for report in reports {
        let counted = report.slots.intersection(&slots);
        if counted.is_empty() {
            continue;
        }
        if covered.overlaps(&counted) {
            return None;
        }
        covered = covered.union(&counted);
        if let Some(part) = report.databases.iter().find(|part| part.number == number) {
            total.keys += part.keys;
            total.bytes += part.bytes;
            total.upload_bytes += part.upload_bytes;
            total.evicted_keys += part.evicted_keys;
        }
    }
    (covered == slots).then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SlotSpan;
    use crate::api::slots::{HASH_SLOT_COUNT, SlotTable};

    /// Returns the size of database `number`, if the topology gives `moved` to group 1, and groups 0 and 1 report these
    /// slots and sizes.
    fn size(number: u8, moved: &SlotSet, reported: [(&SlotSet, u64); 2]) -> Option<u64> {
        let mut topology = Topology { slots: SlotTable::with_single_owner(0), ..Topology::default() };
        topology.slots.assign(moved, 1);
        let mut reports = Vec::new();
        for (group, (slots, bytes)) in (0..).zip(reported) {
            let databases = vec![DatabaseReport { number, bytes, ..DatabaseReport::default() }];
            reports.push(WorkerReport { group, slots: slots.clone(), databases, ..WorkerReport::default() });
        }
        describe(&topology, &Vec::from_iter(&reports), number).bytes
    }

    #[test]
    fn nothing_is_counted_twice_or_left_out_during_a_migration() {
        let all = SlotSet::all();
        let none = SlotSet::default();
        let moved = database_slots(7);
        let rest = all.difference(&moved);
        assert_eq!(size(7, &moved, [(&all, 10), (&none, 0)]), Some(10));
        assert_eq!(size(7, &moved, [(&all, 10), (&moved, 11)]), Some(11));
        assert_eq!(size(7, &none, [(&rest, 0), (&moved, 11)]), Some(11));
        assert_eq!(size(7, &moved, [(&rest, 0), (&none, 0)]), None);

        let moved = SlotSet::from_spans([SlotSpan { first: 0, last: HASH_SLOT_COUNT / 2 }]);
        let rest = all.difference(&moved);
        assert_eq!(size(0, &moved, [(&rest, 6), (&moved, 4)]), Some(10));
        assert_eq!(size(0, &moved, [(&all, 10), (&moved, 4)]), None);
        assert_eq!(size(0, &moved, [(&rest, 6), (&none, 0)]), None);
    }
}
