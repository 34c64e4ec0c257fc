//! Moves databases through two other groups, while the first group suffers the faults.

use catstore_harness::moves::{assert_reaches, move_database};
use catstore_harness::{Fleet, Node, Rng, TestEnv, sleep_ms};
use rustix::process::Signal;
use std::time::Instant;

/// The databases that the clients use.
pub const DATABASES: [u8; 2] = [0, 1];
/// A database without clients, which stays wherever its last move has left it.
const WANDERER: u8 = 2;
/// The IDs of the groups that no fault affects. Each has three workers.
const OTHER_GROUPS: [u32; 2] = [3, 6];

pub struct Mover {
    /// The workers of the other groups.
    workers: Vec<Node>,
    masters: String,
    env: TestEnv,
}

impl Mover {
    /// Pins the databases to the group of `fleet`, and starts the other groups.
    pub fn start(fleet: &Fleet) -> Mover {
        fleet.run(&["database", "set", "0", "--whole", "--yes"]).assert_exit(0);
        for database in DATABASES {
            fleet.run(&["database", "set", &database.to_string(), "--group", "0", "--yes"]).assert_exit(0);
        }
        let masters = fleet.master_list();
        let mut workers = Vec::new();
        for group in OTHER_GROUPS {
            workers.push(fleet.spec("worker", &["--master", &masters]).spawn());
            for _ in 0..2 {
                workers.push(
                    fleet.spec("worker", &["--master", &masters, "--clone", &group.to_string()]).spawn(),
                );
            }
        }
        Mover { workers, masters, env: TestEnv::new() }
    }

    /// Makes round trips until `end`, and returns the number of moves. The databases end up in the first group.
    pub fn run_until(&self, end: Instant, mut rng: Rng) -> u64 {
        let mut moves = 0;
        while Instant::now() < end {
            sleep_ms(rng.below(5000));
            let database = DATABASES[rng.below(DATABASES.len() as u64) as usize];
            let [second, third] = shuffled_groups(&mut rng);
            for group in [second, third, 0] {
                move_database(&self.env, &self.masters, &[&self.workers[0]], database, group);
                moves += 1;
            }
        }
        moves
    }

    /// Moves a database on through both other groups. Then checks that every node reaches every database,
    /// also while the group in between is suspended. All faults must have been healed.
    pub fn check_routes(&self, fleet: &Fleet, rng: &mut Rng) {
        let nodes: Vec<&Node> = fleet.members.iter().chain(&self.workers).collect();
        let [between, last] = shuffled_groups(rng);
        for group in [0, between, last] {
            move_database(&self.env, &self.masters, &nodes, WANDERER, group);
        }
        assert_all_reach(&nodes);

        let (suspended, running): (Vec<&Node>, Vec<&Node>) =
            nodes.iter().partition(|node| (between..between + 3).contains(&(node.index() as u32)));
        suspended.iter().for_each(|node| node.signal(Signal::STOP));
        assert_all_reach(&running);
        suspended.iter().for_each(|node| node.signal(Signal::CONT));
    }

    /// Asserts that no worker of the other groups has exited.
    pub fn assert_running(&mut self) {
        for worker in &mut self.workers {
            assert_eq!(worker.exit_code(), None, "{}", worker.log());
        }
    }
}

fn shuffled_groups(rng: &mut Rng) -> [u32; 2] {
    let mut groups = OTHER_GROUPS;
    groups.rotate_left(rng.below(2) as usize);
    groups
}

fn assert_all_reach(nodes: &[&Node]) {
    for node in nodes {
        for database in DATABASES.into_iter().chain([WANDERER]) {
            assert_reaches(node, database);
        }
    }
}
