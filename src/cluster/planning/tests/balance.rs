//! Tests of what moves where.

use super::*;
use crate::api::RaftRole;

/// Returns one group with a disk of 1,000 MiB, and databases with these numbers and sizes in MiB.
fn with_databases(sizes: &[(u8, u64)]) -> TestCluster {
    let mut cluster = TestCluster::new(0);
    cluster.sizes = sizes.iter().map(|(database, mib)| (*database, mib * MIB)).collect();
    cluster.add_group();
    cluster
}

impl TestCluster {
    fn add_group_on(&mut self, volume: &str, mib: u64) {
        self.add_group();
        let report = self.leaders.values_mut().next_back().unwrap();
        report.volume = Some(volume.into());
        report.disk_bytes = Some(mib * MIB);
        self.measure();
    }

    /// Returns the MiB in each group, once the planner is idle.
    fn loads(&mut self) -> Vec<u64> {
        self.settle();
        self.leaders.values().map(|report| self.bytes_in(&report.slots) / MIB).collect()
    }

    fn settings(&mut self, database: u8) -> &mut DatabaseSettings {
        self.topology.databases.entry(database).or_default()
    }

    fn owner(&self, database: u8) -> Option<u32> {
        self.topology.slots.owner(database_slots(database).spans()[0].first)
    }

    #[track_caller]
    fn assert_status_says(&self, expected: &str) {
        let said = obstacles(&self.topology, &self.reports());
        assert!(said.iter().any(|obstacle| obstacle.to_string().contains(expected)), "{said:?}");
    }
}

#[test]
fn new_groups_get_databases_by_size_in_one_migration_each() {
    let mut cluster = with_databases(&[(1, 40), (2, 40), (3, 20), (4, 20)]);
    cluster.sizes.insert(5, 1000);
    cluster.add_group();
    cluster.add_group();
    assert_eq!((cluster.settle(), cluster.loads()), (2, vec![40, 40, 40]));
    assert!((5..16).all(|database| cluster.owner(database) == Some(0)));
    assert!(cluster.leaders.values().all(|report| report.slots.databases().count() > 50));
}

#[test]
fn growth_moves_nothing_until_a_disk_is_three_quarters_full() {
    let mut cluster = with_databases(&[]);
    cluster.add_group();
    cluster.settle();
    cluster.sizes = [(1, 400 * MIB), (2, 300 * MIB)].into();
    assert_eq!(cluster.loads(), [700, 0]);
    cluster.assert_status_says("catstore rebalance");
    cluster.sizes.insert(1, 460 * MIB);
    assert_eq!(cluster.loads(), [460, 300]);
}

#[test]
fn single_database_moves_only_to_a_bigger_disk() {
    let mut cluster = with_databases(&[(0, 500)]);
    cluster.is_marked = true;
    cluster.add_group_on("similar", 1050);
    assert_eq!(cluster.loads(), [500, 0]);
    cluster.assert_status_says("group 1 stays empty: database 0 (500.00 MiB) is used as a whole");
    cluster.add_group_on("big", 4000);
    assert_eq!(cluster.loads(), [0, 0, 500]);
}

#[test]
fn small_disk_gets_fewer_hash_slots() {
    let mut cluster = with_databases(&[(0, 400)]);
    cluster.add_group_on("small", 200);
    assert!((90..105).contains(&cluster.loads()[1]), "{:?}", cluster.loads());
}

#[test]
fn groups_on_one_volume_share_its_room() {
    let mut cluster = with_databases(&[(1, 300), (2, 300)]);
    cluster.add_group_on("shared", 500);
    cluster.add_group_on("shared", 500);
    cluster.apply(&TopologyCommand::DrainGroup { group: 0, undo: false });
    assert!(check_drain(&cluster.topology, &cluster.reports(), 0).is_err());
    assert_eq!(cluster.loads(), [600, 0, 0]);
    cluster.assert_status_says("group 0 cannot be drained: 600.00 MiB of data needs");
    cluster.add_group();
    assert_eq!(cluster.loads()[0], 0);
}

#[test]
fn follower_that_is_short_of_space_prevents_or_cancels_a_move() {
    let mut cluster = with_databases(&[(1, 100)]);
    cluster.topology.settings.rebalance = false;
    cluster.add_group();
    cluster.settings(1).pinned_to = Some(1);
    let with_follower = |cluster: &TestCluster, follower: WorkerReport| {
        let mut reports = cluster.reports();
        reports.get_mut(&1).unwrap().disks.push(Disk::of(&WorkerReport { index: 7, ..follower }));
        reports
    };
    let reports =
        with_follower(&cluster, WorkerReport { free_bytes: Some(120 * MIB), ..WorkerReport::default() });
    assert_eq!(next_commands(&cluster.topology, &reports), []);
    let error = check_placement(&cluster.topology, &reports, 1, &cluster.topology.databases[&1]).unwrap_err();
    assert!(error.detail().contains("worker 7 of group 1 can spare"), "{error}");
    assert_eq!(cluster.round(), 1);
    let reports =
        with_follower(&cluster, WorkerReport { refuses_migrations: true, ..WorkerReport::default() });
    assert_eq!(next_commands(&cluster.topology, &reports), [TopologyCommand::CancelMigration { id: 1 }]);
}

#[test]
fn layouts_and_pins_apply_without_automatic_rebalancing() {
    let mut cluster = with_databases(&[(0, 30)]);
    cluster.topology.settings.rebalance = false;
    cluster.is_marked = true;
    cluster.add_group();
    cluster.add_group();
    cluster.settings(0).policy.layout = Layout::Spread;
    assert_eq!((cluster.settle(), cluster.counts()), (2, vec![5462, 5461, 5461]));
    cluster.settings(0).policy.layout = Layout::Whole;
    assert_eq!((cluster.settle(), cluster.counts()), (2, vec![16384, 0, 0]));
    for database in 0..16 {
        cluster.settings(database).pinned_to = Some(2);
    }
    assert_eq!((cluster.settle(), cluster.owner(0), cluster.owner(15)), (1, Some(2), Some(2)));
    let reply = cluster.topology.apply(&TopologyCommand::DrainGroup { group: 2, undo: false });
    assert!(matches!(reply, TopologyReply::Rejected { .. }));
}

#[test]
fn drain_does_not_wait_for_a_group_that_is_down_but_a_share_does() {
    let mut cluster = TestCluster::new(3);
    cluster.leaders.get_mut(&2).unwrap().role = Some(RaftRole::Follower);
    cluster.settle();
    assert_eq!(cluster.counts(), [10923, 5461, 0]);
    cluster.apply(&TopologyCommand::DrainGroup { group: 0, undo: false });
    cluster.settle();
    assert_eq!(cluster.counts(), [0, 16384, 0]);
}

#[test]
fn each_of_many_groups_gets_one_range() {
    let cluster = TestCluster::new(50);
    let mut moves = plan(&cluster.topology, &cluster.reports(), Some(AUTOMATIC)).migrations;
    assert_eq!(moves.len(), 49);
    moves.retain(|planned| !(327..=328).contains(&planned.slots.spans()[0].hash_count()));
    assert_eq!(moves, []);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// `TestCluster::round` checks that each migration fits, splits nothing and keeps the number of copies.
    #[test]
    fn planner_keeps_its_guarantees(
        sizes in prop::collection::vec((0..10u8, 0..100u64), 0..10),
        is_marked: bool,
        steps in prop::collection::vec((0..10u8, 0..6u32, 0..10u8, 0..3u8), 1..14),
    ) {
        let mut cluster = with_databases(&sizes);
        cluster.is_marked = is_marked;
        for (action, choice, database, rounds) in steps {
            let group = choice % cluster.topology.next_worker_index;
            match action {
                0..3 => cluster.add_group_on(&format!("v{choice}"), 100 << choice),
                3 | 4 => drop(cluster.topology.apply(&TopologyCommand::DrainGroup { group, undo: database == 0 })),
                5 => cluster.settings(database.max(1)).pinned_to = Some(group),
                6 => cluster.settings(0).policy.layout = [Layout::Whole, Layout::Spread][choice as usize % 2],
                7 => cluster.leaders.get_mut(&group).unwrap().voters = vec![group, 98, 99],
                _ => *cluster.sizes.entry(database).or_default() = (10 * MIB) << choice,
            }
            for _ in 0..rounds {
                cluster.complete_migrations();
                cluster.round();
            }
        }
        cluster.apply(&TopologyCommand::Rebalance(Some(AUTOMATIC)));
        cluster.settle();
        prop_assert_eq!(cluster.topology.requested_rebalance, None);
        prop_assert_eq!(plan(&cluster.topology, &cluster.reports(), Some(AUTOMATIC)).migrations, []);

        // Every order has been carried out, or the status says why not.
        for group in cluster.topology.group_sizes().into_keys() {
            if cluster.topology.group(group).draining {
                cluster.assert_status_says(&format!("group {group} cannot be drained"));
            }
            for (database, settings) in &cluster.topology.databases {
                if settings.pinned_to == Some(group) && cluster.owner(*database) != Some(group) {
                    cluster.assert_status_says(&format!("database {database} cannot move"));
                }
            }
        }

        // Sizes that waver do not keep data moving.
        let mut migrations = Vec::new();
        let sizes = cluster.sizes.clone();
        for turn in 0..8 {
            let waver = |database: u8, bytes: u64| bytes + bytes / 100 * u64::from((database + turn) % 2);
            cluster.sizes = sizes.iter().map(|(database, bytes)| (*database, waver(*database, *bytes))).collect();
            cluster.apply(&TopologyCommand::Rebalance(Some(AUTOMATIC)));
            migrations.push(cluster.settle());
        }
        prop_assert_eq!(&migrations[6..], [0, 0]);
    }
}
