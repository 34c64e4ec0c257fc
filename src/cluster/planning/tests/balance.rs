//! Tests of `balance_slots`: examples, invariants, and a comparison with the optimal assignment.

use crate::api::slots::{SLOT_COUNT, SlotRange};
use crate::cluster::planning::*;
use proptest::prelude::*;
use std::cmp::Reverse;

fn candidate(group: u32, voters: usize) -> Candidate {
    Candidate { group, voters: Some(voters), members: voters, ready: true, busy: false, draining: false }
}

fn candidates(voters: &[usize]) -> Vec<Candidate> {
    (0..).zip(voters).map(|(group, voters)| candidate(group, *voters)).collect()
}

/// Builds a table from `(exclusive end, owner)` pairs. The remaining slots belong to group `last`.
fn table(ends: &[(u16, u32)], last: u32) -> SlotTable {
    let mut first = 0;
    let mut ranges = Vec::new();
    for (end, group) in ends.iter().chain(&[(SLOT_COUNT, last)]) {
        if *end > first {
            ranges.push(SlotRange { first, last: end - 1, group: *group });
            first = *end;
        }
    }
    let initial = SlotTable::from_ranges(ranges).unwrap();
    let mut merged = initial.clone();
    merged.assign(&initial.slots_of(last), last);
    merged
}

/// Applies the planned migrations, asserting that each source owns its slots and that no slot is lost.
fn apply_plan(table: &SlotTable, plan: &Plan) -> SlotTable {
    let mut table = table.clone();
    for PlannedMigration { from, to, slots, .. } in &plan.migrations {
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

fn moved(plan: &Plan) -> u32 {
    plan.migrations.iter().map(|planned| u32::from(planned.slots.count())).sum()
}

fn shares(plan: &Plan) -> Vec<u16> {
    plan.target_slots.values().copied().collect()
}

#[test]
fn second_group_receives_half_of_the_slots_as_one_range() {
    let plan = balance_slots(&SlotTable::with_single_owner(0), &candidates(&[1, 1]), false);
    let slots = SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }]);
    let expected = PlannedMigration { from: 0, to: 1, slots, keys: 0, bytes: 0 };
    assert_eq!((plan.migrations, plan.waiting_groups), (vec![expected], BTreeMap::new()));
    let table = table(&[(8192, 0)], 1);
    let plan = balance_slots(&table, &candidates(&[1, 1, 1]), false);
    assert_eq!(shares(&plan), [5462, 5461, 5461]);
    assert_eq!((plan.migrations.len(), moved(&plan)), (2, 5461));
    assert_eq!(apply_plan(&table, &plan).ranges().len(), 4, "each source gives up one contiguous range");
    assert_eq!(balance_slots(&table, &candidates(&[1, 1]), false).migrations, []);
}

#[test]
fn slots_do_not_move_to_groups_with_fewer_voters() {
    let initial = SlotTable::with_single_owner(0);
    let plan = balance_slots(&initial, &candidates(&[3, 1]), false);
    assert_eq!((plan.migrations.len(), shares(&plan)), (0, vec![16384, 0]));
    assert_eq!(plan.waiting_groups[&1], "group 1 needs 2 more members before it receives slots");
    let mut groups = candidates(&[3, 1]);
    groups[1].members = 2;
    assert_eq!(
        balance_slots(&initial, &groups, false).waiting_groups[&1],
        "group 1 needs 1 more member before it receives slots"
    );
    groups[1].members = 3;
    assert_eq!(
        balance_slots(&initial, &groups, false).waiting_groups[&1],
        "group 1 needs 3 voters before it receives slots"
    );
    assert_eq!(shares(&balance_slots(&initial, &groups, true)), [8192, 8192]);
    // An undersized group keeps its slots, and the eligible groups share the rest.
    let table = table(&[(100, 1)], 0);
    let plan = balance_slots(&table, &candidates(&[3, 1, 3]), false);
    assert_eq!(shares(&plan), [8142, 100, 8142]);
    assert_eq!(plan.waiting_groups.len(), 1);
    // Slots may move to a group with more voters.
    let plan = balance_slots(&table, &candidates(&[1, 1, 3]), false);
    assert_eq!((shares(&plan), plan.waiting_groups), (vec![5462, 5461, 5461], BTreeMap::new()));
}

#[test]
fn draining_group_is_emptied_if_a_target_is_eligible() {
    let table = table(&[(8192, 0)], 1);
    let mut groups = candidates(&[1, 1, 1]);
    groups[1].draining = true;
    let plan = balance_slots(&table, &groups, false);
    assert_eq!((shares(&plan), moved(&plan)), (vec![8192, 0, 8192], 8192));
    groups[1].voters = Some(3);
    let plan = balance_slots(&table, &groups, false);
    assert_eq!(plan.target_slots[&1], 8192, "no group has enough voters to take the slots");
    assert_eq!(plan.waiting_groups.into_keys().collect::<Vec<_>>(), [2]);
    assert_eq!(balance_slots(&table, &groups, true).target_slots[&1], 0);
    // A drain does not wait for a group that is down.
    groups[1].voters = Some(1);
    groups[2].ready = false;
    assert_eq!(shares(&balance_slots(&table, &groups, false)), [16384, 0, 0]);
    groups[1].draining = false;
    let plan = balance_slots(&table, &groups, false);
    assert_eq!((plan.migrations.len(), plan.target_slots[&2]), (0, 5461), "the shares are unchanged");
}

#[test]
fn planner_skips_groups_with_an_active_migration() {
    let table = table(&[(8192, 0)], 1);
    let mut groups = candidates(&[1, 1, 1, 1]);
    groups[0].busy = true;
    groups[2].busy = true;
    let plan = balance_slots(&table, &groups, false);
    assert_eq!(shares(&plan), [4096; 4]);
    assert_eq!(plan.migrations.len(), 1);
    assert_eq!((plan.migrations[0].from, plan.migrations[0].to), (1, 3));
    groups[3].voters = None;
    assert_eq!(balance_slots(&table, &groups, false).target_slots[&3], 0, "group 3 has unknown voters");
}

#[test]
fn balances_two_hundred_groups() {
    let groups = candidates(&[1; 200]);
    let plan = balance_slots(&SlotTable::with_single_owner(0), &groups, false);
    let table = apply_plan(&SlotTable::with_single_owner(0), &plan);
    assert_eq!((plan.migrations.len(), table.ranges().len()), (199, 200));
    assert_eq!((table.count(0), table.count(199)), (82, 81));
    let extra = balance_slots(&table, &candidates(&[1; 201]), false);
    assert_eq!(moved(&extra), 81);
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
    fn equal_groups_get_equal_shares_with_minimal_movement(
        (table, draining) in (1..12u32).prop_flat_map(|groups| {
            (any_table(groups), prop::collection::vec(prop::bool::weighted(0.2), groups as usize))
        }),
    ) {
        let mut groups = candidates(&vec![3; draining.len()]);
        groups.iter_mut().zip(&draining).for_each(|(candidate, draining)| candidate.draining = *draining);
        let plan = balance_slots(&table, &groups, false);
        let balanced = apply_plan(&table, &plan);
        let remaining: Vec<u32> =
            (0..).zip(&draining).filter(|(_, draining)| !**draining).map(|(group, _)| group).collect();
        prop_assert_eq!(&plan, &balance_slots(&table, &groups, true));
        if remaining.is_empty() {
            prop_assert_eq!(moved(&plan), 0);
            return Ok(());
        }
        for (group, share) in &plan.target_slots {
            prop_assert_eq!(balanced.count(*group), *share);
            prop_assert!(!draining[*group as usize] || *share == 0);
        }
        let counts = || remaining.iter().map(|group| balanced.count(*group));
        prop_assert!(counts().max().unwrap() - counts().min().unwrap() <= 1);
        // The optimal assignment gives the leftover slots to the groups that already own the most.
        let base = 16384 / remaining.len() as u32;
        let mut extra = 16384 % remaining.len() as u32;
        let mut owned: Vec<u32> = remaining.iter().map(|group| u32::from(table.count(*group))).collect();
        owned.sort_unstable_by_key(|owned| Reverse(*owned));
        let kept: u32 = owned.iter().map(|owned| {
            let share = base + u32::from(extra > 0 && *owned > base);
            extra -= share - base;
            share.min(*owned)
        }).sum();
        prop_assert_eq!(moved(&plan), 16384 - kept);
        prop_assert_eq!(balance_slots(&balanced, &groups, false).migrations.len(), 0, "the result is stable");
        prop_assert!(plan.migrations.len() < draining.len());
    }

    #[test]
    fn migrations_never_reduce_replication(
        (table, specs) in (1..10u32).prop_flat_map(|groups| {
            let spec = (prop::sample::select(vec![1usize, 3, 5]), prop::bool::weighted(0.2));
            (any_table(groups), prop::collection::vec(spec, groups as usize))
        }),
    ) {
        let mut groups = candidates(&specs.iter().map(|(voters, _)| *voters).collect::<Vec<_>>());
        groups.iter_mut().zip(&specs).for_each(|(candidate, (_, draining))| candidate.draining = *draining);
        let plan = balance_slots(&table, &groups, false);
        for PlannedMigration { from, to, .. } in &plan.migrations {
            prop_assert!(specs[*from as usize].0 <= specs[*to as usize].0);
            prop_assert!(!specs[*to as usize].1, "a draining group receives no slots");
        }
        let balanced = apply_plan(&table, &plan);
        for group in 0..specs.len() as u32 {
            prop_assert_eq!(balanced.count(group), plan.target_slots[&group]);
        }
        prop_assert_eq!(balance_slots(&balanced, &groups, false).migrations.len(), 0, "the result is stable");
        // Groups that are not ready take part in no migration.
        groups.iter_mut().step_by(2).for_each(|candidate| candidate.ready = false);
        let plan = balance_slots(&table, &groups, false);
        apply_plan(&table, &plan);
        prop_assert!(plan.migrations.iter().all(|planned| planned.from % 2 == 1 && planned.to % 2 == 1));
    }
}
