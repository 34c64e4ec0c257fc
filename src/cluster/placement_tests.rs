//! Placement against what must hold of any, and against a naive optimum.

use super::*;
use crate::cluster::slots::{SLOT_COUNT, SlotRange};
use proptest::prelude::*;
use std::cmp::Reverse;

fn candidate(group: u32, voters: usize) -> Candidate {
    Candidate { group, voters: Some(voters), members: voters, ready: true, busy: false, draining: false }
}

fn candidates(voters: &[usize]) -> Vec<Candidate> {
    (0..).zip(voters).map(|(group, voters)| candidate(group, *voters)).collect()
}

/// A table of ranges that end before each of these slots; the last one is the last range's owner.
fn table(ends: &[(u16, u32)], last: u32) -> SlotTable {
    let mut first = 0;
    let mut ranges = Vec::new();
    for (end, group) in ends.iter().chain(&[(SLOT_COUNT, last)]) {
        if *end > first {
            ranges.push(SlotRange { first, last: end - 1, group: *group });
            first = *end;
        }
    }
    let whole = SlotTable::from_ranges(ranges).unwrap();
    let mut joined = whole.clone();
    joined.assign(&whole.slots_of(last), last);
    joined
}

/// The table after the transfers; each of them takes from its owner, and every slot keeps one.
fn after(table: &SlotTable, placement: &Plan) -> SlotTable {
    let mut table = table.clone();
    for PlannedMigration { from, to, slots, .. } in &placement.migrations {
        assert!(!slots.is_empty() && slots.iter().all(|slot| table.owner(slot) == Some(*from)));
        assert_eq!(slots.validate(), Ok(()));
        table.assign(slots, *to);
        assert_eq!(table.validate(), Ok(()));
    }
    assert_eq!(
        table.ranges().iter().map(|range| u32::from(range.last - range.first) + 1).sum::<u32>(),
        16384
    );
    table
}

fn moved(placement: &Plan) -> u32 {
    placement.migrations.iter().map(|planned| u32::from(planned.slots.count())).sum()
}

fn shares(placement: &Plan) -> Vec<u16> {
    placement.target_slots.values().copied().collect()
}

#[test]
fn a_second_founder_takes_half_in_one_run() {
    let placement = balance_slots(&SlotTable::with_single_owner(0), &candidates(&[1, 1]), false);
    let slots = SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }]);
    let expected = PlannedMigration { from: 0, to: 1, slots, keys: 0, bytes: 0 };
    assert_eq!((placement.migrations, placement.waiting_groups), (vec![expected], BTreeMap::new()));
    let table = table(&[(8192, 0)], 1);
    let placement = balance_slots(&table, &candidates(&[1, 1, 1]), false);
    assert_eq!(shares(&placement), [5462, 5461, 5461]);
    assert_eq!((placement.migrations.len(), moved(&placement)), (2, 5461));
    assert_eq!(after(&table, &placement).ranges().len(), 4, "each gives from one end");
    assert_eq!(balance_slots(&table, &candidates(&[1, 1]), false).migrations, []);
}

#[test]
fn slots_do_not_go_where_fewer_vote() {
    let whole = SlotTable::with_single_owner(0);
    let placement = balance_slots(&whole, &candidates(&[3, 1]), false);
    assert_eq!((placement.migrations.len(), shares(&placement)), (0, vec![16384, 0]));
    assert_eq!(placement.waiting_groups[&1], "group 1 waits for 2 more members");
    let mut two = candidates(&[3, 1]);
    two[1].members = 2;
    assert_eq!(balance_slots(&whole, &two, false).waiting_groups[&1], "group 1 waits for 1 more member");
    two[1].members = 3;
    assert_eq!(
        balance_slots(&whole, &two, false).waiting_groups[&1],
        "group 1 waits until 3 of its members vote"
    );
    assert_eq!(shares(&balance_slots(&whole, &two, true)), [8192, 8192]);
    // What it has it keeps, and groups that may take share the rest.
    let table = table(&[(100, 1)], 0);
    let placement = balance_slots(&table, &candidates(&[3, 1, 3]), false);
    assert_eq!(shares(&placement), [8142, 100, 8142]);
    assert_eq!(placement.waiting_groups.len(), 1);
    // From fewer to more is fine.
    let placement = balance_slots(&table, &candidates(&[1, 1, 3]), false);
    assert_eq!((shares(&placement), placement.waiting_groups), (vec![5462, 5461, 5461], BTreeMap::new()));
}

#[test]
fn who_drains_ends_with_nothing_or_says_what_it_waits_for() {
    let table = table(&[(8192, 0)], 1);
    let mut three = candidates(&[1, 1, 1]);
    three[1].draining = true;
    let placement = balance_slots(&table, &three, false);
    assert_eq!((shares(&placement), moved(&placement)), (vec![8192, 0, 8192], 8192));
    three[1].voters = Some(3);
    let placement = balance_slots(&table, &three, false);
    assert_eq!(placement.target_slots[&1], 8192, "its slots have nowhere to go");
    assert_eq!(placement.waiting_groups.into_keys().collect::<Vec<_>>(), [2]);
    assert_eq!(balance_slots(&table, &three, true).target_slots[&1], 0);
    // Who leaves does not wait for a group that is down.
    three[1].voters = Some(1);
    three[2].ready = false;
    assert_eq!(shares(&balance_slots(&table, &three, false)), [16384, 0, 0]);
    three[1].draining = false;
    let placement = balance_slots(&table, &three, false);
    assert_eq!(
        (placement.migrations.len(), placement.target_slots[&2]),
        (0, 5461),
        "an outage changes no shares"
    );
}

#[test]
fn who_is_busy_counts_and_does_not_begin() {
    let table = table(&[(8192, 0)], 1);
    let mut four = candidates(&[1, 1, 1, 1]);
    (four[0].busy, four[2].busy) = (true, true);
    let placement = balance_slots(&table, &four, false);
    assert_eq!(shares(&placement), [4096; 4]);
    assert_eq!(placement.migrations.len(), 1);
    assert_eq!((placement.migrations[0].from, placement.migrations[0].to), (1, 3));
    four[3].voters = None;
    assert_eq!(balance_slots(&table, &four, false).target_slots[&3], 0, "nothing is known of it");
}

#[test]
fn two_hundred_groups_are_placed() {
    let all = candidates(&[1; 200]);
    let placement = balance_slots(&SlotTable::with_single_owner(0), &all, false);
    let table = after(&SlotTable::with_single_owner(0), &placement);
    assert_eq!((placement.migrations.len(), table.ranges().len()), (199, 200));
    assert_eq!((table.count(0), table.count(199)), (82, 81));
    let more = balance_slots(&table, &candidates(&[1; 201]), false);
    assert_eq!(moved(&more), 81);
}

fn any_table(groups: u32) -> impl Strategy<Value = SlotTable> {
    let ends = prop::collection::vec((0..=SLOT_COUNT, 0..groups), 0..30);
    (ends, 0..groups).prop_map(|(mut ends, last)| {
        ends.sort_unstable();
        table(&ends, last)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn equals_share_alike_and_move_no_more_than_they_must(
        (table, draining) in (1..12u32).prop_flat_map(|groups| {
            (any_table(groups), prop::collection::vec(prop::bool::weighted(0.2), groups as usize))
        }),
    ) {
        let mut all = candidates(&vec![3; draining.len()]);
        all.iter_mut().zip(&draining).for_each(|(candidate, draining)| candidate.draining = *draining);
        let placement = balance_slots(&table, &all, false);
        let then = after(&table, &placement);
        let stay: Vec<u32> = (0..).zip(&draining).filter(|(_, draining)| !**draining).map(|(at, _)| at).collect();
        prop_assert_eq!(&placement, &balance_slots(&table, &all, true));
        if stay.is_empty() {
            prop_assert_eq!(moved(&placement), 0);
            return Ok(());
        }
        for (group, share) in &placement.target_slots {
            prop_assert_eq!(then.count(*group), *share);
            prop_assert!(!draining[*group as usize] || *share == 0);
        }
        let counts = || stay.iter().map(|group| then.count(*group));
        prop_assert!(counts().max().unwrap() - counts().min().unwrap() <= 1);
        // The naive optimum: a group that owns more than the higher share may keep that, as long as there are some.
        let (level, mut more) = (16384 / stay.len() as u32, 16384 % stay.len() as u32);
        let mut owned: Vec<u32> = stay.iter().map(|group| u32::from(table.count(*group))).collect();
        owned.sort_unstable_by_key(|owned| Reverse(*owned));
        let kept: u32 = owned.iter().map(|owned| {
            let share = level + u32::from(more > 0 && *owned > level);
            more -= share - level;
            share.min(*owned)
        }).sum();
        prop_assert_eq!(moved(&placement), 16384 - kept);
        prop_assert_eq!(balance_slots(&then, &all, false).migrations.len(), 0, "done is done");
        prop_assert!(placement.migrations.len() < draining.len());
    }

    #[test]
    fn nobody_keeps_fewer_copies(
        (table, kinds) in (1..10u32).prop_flat_map(|groups| {
            let kind = (prop::sample::select(vec![1usize, 3, 5]), prop::bool::weighted(0.2));
            (any_table(groups), prop::collection::vec(kind, groups as usize))
        }),
    ) {
        let mut all = candidates(&kinds.iter().map(|(voters, _)| *voters).collect::<Vec<_>>());
        all.iter_mut().zip(&kinds).for_each(|(candidate, (_, draining))| candidate.draining = *draining);
        let placement = balance_slots(&table, &all, false);
        for PlannedMigration { from, to, .. } in &placement.migrations {
            prop_assert!(kinds[*from as usize].0 <= kinds[*to as usize].0);
            prop_assert!(!kinds[*to as usize].1, "who leaves takes nothing");
        }
        let then = after(&table, &placement);
        for one in 0..kinds.len() as u32 {
            prop_assert_eq!(then.count(one), placement.target_slots[&one]);
        }
        prop_assert_eq!(balance_slots(&then, &all, false).migrations.len(), 0, "done is done");
        // Who cannot now, does not.
        all.iter_mut().step_by(2).for_each(|candidate| candidate.ready = false);
        let placement = balance_slots(&table, &all, false);
        after(&table, &placement);
        prop_assert!(placement.migrations.iter().all(|planned| planned.from % 2 == 1 && planned.to % 2 == 1));
    }
}
