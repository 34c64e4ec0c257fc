//! Tests of the planner against a simulated cluster in which migrations complete instantly.

mod balance;
use super::*;
use crate::api::slots::{HASH_SLOT_COUNT, SLOT_COUNT};
use crate::api::{ClusterSettings, DatabaseReport, Layout, NodeState, RaftRole, SlotSpan};
use crate::cluster::messages::RegisterRequest;
use crate::cluster::topology::{GroupHealth, SettingsChange, TopologyReply};
use proptest::prelude::*;

const MIB: u64 = 1 << 20;

/// A topology and the report of each group's leader.
struct TestCluster {
    topology: Topology,
    leaders: BTreeMap<u32, WorkerReport>,
    /// The bytes in each database.
    sizes: BTreeMap<u8, u64>,
    /// Whether database 0 has been used as a whole.
    is_marked: bool,
}

impl TestCluster {
    /// Creates a cluster of single-member groups.
    fn new(groups: u32) -> TestCluster {
        let mut cluster = TestCluster {
            topology: Topology { cluster: "c".into(), ..Topology::default() },
            leaders: BTreeMap::new(),
            sizes: BTreeMap::new(),
            is_marked: false,
        };
        (0..groups).for_each(|_| cluster.add_group());
        cluster
    }

    fn add_group(&mut self) {
        let index = self.topology.next_worker_index;
        let request = RegisterRequest {
            uuid: format!("u{index}"),
            run_id: 1,
            start_count: 1,
            address: format!("h:{index}"),
            data: "/d".into(),
            ..RegisterRequest::default()
        };
        self.apply(&TopologyCommand::RegisterWorker {
            request,
            alive: Vec::new(),
            health: GroupHealth::default(),
        });
        let report = WorkerReport {
            index,
            group: index,
            uuid: format!("u{index}"),
            state: NodeState::Open,
            role: Some(RaftRole::Leader),
            voters: vec![index],
            volume: Some(index.to_string()),
            disk_bytes: Some(1000 * MIB),
            slots: self.topology.slots.slots_of(index),
            ..WorkerReport::default()
        };
        self.leaders.insert(index, report);
        self.measure();
    }

    fn parts_in(&self, slots: &SlotSet) -> Vec<DatabaseReport> {
        let part = |(number, bytes): (&u8, &u64)| {
            let all = database_slots(*number);
            let bytes = bytes * u64::from(all.intersection(slots).count()) / u64::from(all.count());
            DatabaseReport { number: *number, bytes, keys: bytes >> 12, ..DatabaseReport::default() }
        };
        self.sizes.iter().map(part).filter(|part| part.bytes > 0).collect()
    }

    fn bytes_in(&self, slots: &SlotSet) -> u64 {
        self.parts_in(slots).iter().map(|part| part.bytes).sum()
    }

    /// Updates the sizes and the free space in the reports.
    fn measure(&mut self) {
        for (group, mut report) in self.leaders.clone() {
            let neighbors = self.leaders.values().filter(|other| other.volume == report.volume);
            let used = neighbors.map(|other| self.bytes_in(&other.slots)).sum();
            report.free_bytes = report.disk_bytes.map(|size| size.saturating_sub(used));
            report.databases = self.parts_in(&report.slots);
            let has_mark = self.is_marked && report.slots.hash_count() == HASH_SLOT_COUNT;
            report.whole_uses = Vec::from_iter(has_mark.then(|| "EVAL".to_owned()));
            self.leaders.insert(group, report);
        }
    }

    /// Checks the guarantees for the migrations that `commands` start.
    fn check_starts(&self, commands: &[TopologyCommand]) {
        let mut written = BTreeMap::new();
        for command in commands {
            let TopologyCommand::StartMigration { from, to, slots } = command else { continue };
            let source = &self.leaders[from];
            let target = &self.leaders[to];
            let written = written.entry(&target.volume).or_insert(0);
            *written += self.bytes_in(slots);
            assert!(Some(*written + migration_floor(0)) < target.free_bytes, "{command:?} does not fit");
            assert!(target.voters.len() >= source.voters.len() || accepts_fewer_copies(&self.topology));
            let layout =
                self.topology.databases.get(&0).map(|settings| settings.policy.layout).unwrap_or_default();
            if layout == Layout::Whole || layout == Layout::Auto && !source.whole_uses.is_empty() {
                assert!([0, source.slots.hash_count()].contains(&slots.hash_count()), "{command:?} splits");
            }
        }
    }

    fn apply(&mut self, command: &TopologyCommand) -> TopologyReply {
        let reply = self.topology.apply(command);
        assert_eq!(self.topology.validate(), Ok(()));
        assert!(!matches!(reply, TopologyReply::Rejected { .. }), "{command:?}: {reply:?}");
        reply
    }

    fn reports(&self) -> BTreeMap<u32, GroupReports> {
        collect_reports(&self.topology, self.leaders.values().map(|report| (report, true)))
    }

    fn commands(&self) -> Vec<TopologyCommand> {
        next_commands(&self.topology, &self.reports())
    }

    /// Runs the planner once and applies its commands. Returns the number of commands.
    fn round(&mut self) -> usize {
        let commands = self.commands();
        self.check_starts(&commands);
        commands.iter().for_each(|command| drop(self.apply(command)));
        commands.len()
    }

    fn report_phase(&mut self, group: u32, id: u64, phase: MigrationPhase, aborted: bool) {
        let progress = MigrationProgress {
            id,
            phase,
            aborted,
            keys: 0,
            bytes: 0,
            total_bytes: 0,
            pending_changes: 0,
            bytes_per_second: 0,
        };
        self.leaders.get_mut(&group).unwrap().migration = Some(progress);
    }

    /// Completes all active migrations on the workers.
    fn complete_migrations(&mut self) {
        let tasks: Vec<MigrationTask> = self.topology.migrations.values().cloned().collect();
        for MigrationTask { id, slots, from, to, .. } in tasks {
            let source = self.leaders.get_mut(&from).unwrap();
            source.slots = source.slots.difference(&slots);
            let target = self.leaders.get_mut(&to).unwrap();
            target.slots = target.slots.union(&slots);
            self.report_phase(from, id, MigrationPhase::Done, false);
        }
        self.measure();
    }

    /// Runs until the planner is idle. Returns the number of migrations started.
    fn settle(&mut self) -> u64 {
        let before = self.topology.next_migration_id.max(1);
        for _ in 0..200 {
            self.complete_migrations();
            if self.round() == 0 {
                let owned =
                    |report: &WorkerReport| report.slots == self.topology.slots.slots_of(report.group);
                assert!(self.leaders.values().all(owned));
                return self.topology.next_migration_id.max(1) - before;
            }
        }
        panic!("did not converge: {:?}", self.commands());
    }

    fn counts(&self) -> Vec<u16> {
        self.topology
            .group_ids()
            .into_iter()
            .map(|group| self.topology.slots.slots_of(group).hash_count())
            .collect()
    }
}

#[test]
fn migration_is_started_switched_and_finished() {
    let mut cluster = TestCluster::new(2);
    let slots =
        SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }]).union(&slots_of((136..=254).collect()));
    assert_eq!(
        cluster.commands(),
        [
            TopologyCommand::Rebalance(Some(AUTOMATIC)),
            TopologyCommand::StartMigration { from: 0, to: 1, slots }
        ]
    );
    cluster.round();
    assert_eq!(cluster.round(), 0, "the migration is in progress");
    assert_eq!(active_migrations(&cluster.topology, &cluster.reports())[0].progress, None);
    cluster.report_phase(0, 1, MigrationPhase::CatchUp, false);
    assert_eq!(cluster.round(), 0);
    let progress = active_migrations(&cluster.topology, &cluster.reports())[0].progress.clone();
    assert_eq!(progress.map(|progress| progress.phase), Some(MigrationPhase::CatchUp));
    // Either the target or the source may report the switch first.
    cluster.leaders.get_mut(&1).unwrap().last_incoming_migration = Some(1);
    assert_eq!(cluster.commands(), [TopologyCommand::MigrationSwitched { id: 1 }]);
    cluster.leaders.get_mut(&1).unwrap().last_incoming_migration = None;
    cluster.report_phase(0, 1, MigrationPhase::Release, false);
    assert_eq!(cluster.commands(), [TopologyCommand::MigrationSwitched { id: 1 }]);
    cluster.round();
    assert_eq!(cluster.counts(), [8192, 8192]);
    assert_eq!(cluster.round(), 0);
    cluster.report_phase(0, 1, MigrationPhase::Done, false);
    assert_eq!(cluster.commands()[0], TopologyCommand::MigrationDone { id: 1, aborted: false });
    // If the masters missed the final report, they infer the outcome from the source's slots.
    let source = cluster.leaders.get_mut(&0).unwrap();
    source.migration = None;
    source.last_outgoing_migration = 1;
    source.slots = SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]);
    assert_eq!(cluster.commands()[0], TopologyCommand::MigrationDone { id: 1, aborted: false });
    cluster.round();
    assert!(cluster.topology.migrations.is_empty());
}

#[test]
fn aborted_migration_leaves_slots_with_the_source() {
    let mut cluster = TestCluster::new(2);
    cluster.round();
    cluster.apply(&TopologyCommand::CancelMigration { id: 1 });
    cluster.report_phase(0, 1, MigrationPhase::Abort, true);
    assert_eq!(cluster.round(), 0);
    cluster.report_phase(0, 1, MigrationPhase::Done, true);
    let done = TopologyCommand::MigrationDone { id: 1, aborted: true };
    assert_eq!(cluster.commands(), std::slice::from_ref(&done));
    let source = cluster.leaders.get_mut(&0).unwrap();
    source.migration = None;
    source.last_outgoing_migration = 1;
    assert_eq!(cluster.commands(), std::slice::from_ref(&done), "the source declined the migration");
    // The target's claim to own the slots takes precedence.
    cluster.leaders.get_mut(&1).unwrap().last_incoming_migration = Some(1);
    assert_eq!(cluster.commands(), [TopologyCommand::MigrationDone { id: 1, aborted: false }]);
    cluster.leaders.get_mut(&1).unwrap().last_incoming_migration = None;
    cluster.round();
    assert_eq!(cluster.topology.slots.count(0), SLOT_COUNT);
}

#[test]
fn migration_requires_both_leaders() {
    let mut cluster = TestCluster::new(2);
    let report = cluster.leaders.remove(&1).unwrap();
    assert_eq!(cluster.commands(), []);
    assert_eq!(plan(&cluster.topology, &cluster.reports(), None).leaderless_groups, [1]);
    let dead = collect_reports(&cluster.topology, [(&cluster.leaders[&0], true), (&report, false)]);
    assert_eq!((&dead[&1].latest_config, &dead[&1].leader), (&Some(report.clone()), &None));
    assert_eq!(next_commands(&cluster.topology, &dead), []);
    let other_incarnation = WorkerReport { incarnation: 7, ..report.clone() };
    assert_eq!(collect_reports(&cluster.topology, [(&other_incarnation, true)]), BTreeMap::new());
    let wrong_uuid = WorkerReport { uuid: "x".into(), ..report.clone() };
    assert_eq!(collect_reports(&cluster.topology, [(&wrong_uuid, true)]), BTreeMap::new());
    // No migration starts if the source does not report owning the slots.
    cluster.leaders.insert(1, report);
    cluster.leaders.get_mut(&0).unwrap().slots = SlotSet::default();
    assert_eq!(cluster.commands(), [TopologyCommand::Rebalance(Some(AUTOMATIC))]);
}

#[test]
fn manual_rebalance_runs_once_when_auto_rebalance_is_disabled() {
    let mut cluster = TestCluster::new(2);
    let change = ClusterSettings { rebalance: Some(false), ..ClusterSettings::default() };
    cluster.apply(&TopologyCommand::UpdateSettings(SettingsChange::Operator(change)));
    assert_eq!(cluster.settle(), 0);
    let options = RebalanceOptions { accept_fewer_copies: false };
    let plan = plan(&cluster.topology, &cluster.reports(), Some(options));
    assert_eq!((plan.migrations.len(), plan.migrations[0].slots.hash_count()), (1, 8192));
    cluster.apply(&TopologyCommand::Rebalance(Some(options)));
    assert_eq!((cluster.settle(), cluster.counts()), (1, vec![8192, 8192]));
    assert_eq!(cluster.topology.requested_rebalance, None, "the rebalance has finished");
    cluster.add_group();
    assert_eq!(cluster.settle(), 0);
    cluster.apply(&TopologyCommand::DrainGroup { group: 0, undo: false });
    cluster.settle();
    assert_eq!(cluster.counts(), [0, 8192, 8192], "a drain runs even with rebalancing disabled");
}

#[test]
fn reducing_replication_requires_accept_fewer_copies() {
    let mut cluster = TestCluster::new(2);
    cluster.leaders.get_mut(&0).unwrap().voters = vec![0, 5, 6];
    cluster.sizes.insert(0, 4 * MIB);
    assert_eq!(cluster.settle(), 0);
    let current = obstacles(&cluster.topology, &cluster.reports());
    assert_eq!(current[0].detail, "group 1 needs 2 more members before it receives slots");
    let options = RebalanceOptions { accept_fewer_copies: true };
    let plan = plan(&cluster.topology, &cluster.reports(), Some(options));
    assert_eq!((plan.migrations[0].keys, plan.migrations[0].bytes, plan.obstacles.len()), (512, 2 * MIB, 0));
    cluster.apply(&TopologyCommand::Rebalance(Some(options)));
    assert_eq!((cluster.settle(), cluster.counts()), (1, vec![8192, 8192]));
}

#[test]
fn drained_group_is_dissolved() {
    let mut cluster = TestCluster::new(3);
    cluster.settle();
    cluster.apply(&TopologyCommand::DrainGroup { group: 1, undo: false });
    let plan = plan(&cluster.topology, &cluster.reports(), None);
    assert_eq!(plan.migrations.iter().map(|planned| planned.slots.hash_count()).sum::<u16>(), 5461);
    cluster.settle();
    assert_eq!(cluster.counts(), [8192, 0, 8192]);
    assert!(cluster.topology.group(1).dissolved);
    assert!(cluster.topology.workers[&1].removal_reason.is_some());
    cluster.leaders.remove(&1);
    cluster.add_group();
    cluster.settle();
    assert_eq!(cluster.counts(), [5462, 0, 5461, 5461]);
}

#[test]
fn drain_during_a_rebalance_needs_one_migration_for_each_pair_of_groups() {
    let mut cluster = TestCluster::new(3);
    cluster.settle();
    for _ in 0..2 {
        cluster.add_group();
    }
    cluster.round();
    cluster.apply(&TopologyCommand::DrainGroup { group: 2, undo: false });
    let planned = plan(&cluster.topology, &cluster.reports(), Some(AUTOMATIC)).migrations.len() as u64;
    let started = cluster.settle();
    assert!(started <= planned + 1, "{started} migrations for a plan of {planned}");
    assert_eq!(cluster.counts(), [4096, 4096, 0, 4096, 4096]);
}

#[test]
fn unreachable_draining_group_is_dissolved_once_marked_dead() {
    let mut cluster = TestCluster::new(2);
    cluster.apply(&TopologyCommand::DrainGroup { group: 1, undo: false });
    cluster.leaders.remove(&1);
    assert_eq!(cluster.settle(), 0);
    cluster.apply(&TopologyCommand::SetWorkerDead { index: 1, dead: true });
    cluster.settle();
    assert!(cluster.topology.group(1).dissolved);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "make test-all"]
    fn slots_balance_after_adds_and_drains(steps in prop::collection::vec((0..3u8, 0..8u32), 1..12)) {
        let mut cluster = TestCluster::new(1);
        for (action, group) in steps {
            let group = group % cluster.topology.next_worker_index;
            match action {
                0 => cluster.add_group(),
                1 => drop(cluster.topology.apply(&TopologyCommand::DrainGroup { group, undo: false })),
                _ => {
                    let id = cluster.topology.next_migration_id.max(1) - 1;
                    cluster.topology.apply(&TopologyCommand::CancelMigration { id });
                }
            }
            cluster.round();
        }
        cluster.settle();
        let counts: Vec<u16> = cluster.topology.group_ids().into_iter()
            .filter(|group| !cluster.topology.group(*group).dissolved)
            .map(|group| cluster.topology.slots.slots_of(group).hash_count()).collect();
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
    }
}

#[test]
fn planner_skips_groups_awaiting_their_slots() {
    for group in [0, 1] {
        let mut cluster = TestCluster::new(2);
        cluster.leaders.get_mut(&group).unwrap().awaiting_slots = true;
        cluster.apply(&TopologyCommand::Rebalance(Some(AUTOMATIC)));
        assert_eq!(cluster.commands(), []);
        cluster.leaders.get_mut(&group).unwrap().awaiting_slots = false;
        assert_eq!(cluster.commands().len(), 1);
    }
}
