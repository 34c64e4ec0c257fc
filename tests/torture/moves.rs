//! Moves databases to another group and back, while the first group suffers the faults.

use catstore_client::api::ClusterView;
use catstore_client::api::slots::database_slots;
use catstore_harness::fleet::try_get;
use catstore_harness::test_env::binary;
use catstore_harness::{Fleet, Node, Rng, TestEnv, sleep_ms, wait_up_to};
use std::time::{Duration, Instant};

/// The databases that the clients use.
pub const DATABASES: [u8; 2] = [0, 1];
/// The ID of the group that no fault affects.
const OTHER_GROUP: u32 = 3;
/// The faults may block a move until they are healed.
const MOVE_TIMEOUT: Duration = Duration::from_secs(180);

pub struct Mover {
    other_group: Vec<Node>,
    masters: String,
    env: TestEnv,
}

impl Mover {
    /// Pins the databases to the group of `fleet`, and starts another group.
    pub fn start(fleet: &Fleet) -> Mover {
        fleet.env.run_at(&fleet.members[0], &["database", "set", "0", "--whole", "--yes"]).assert_exit(0);
        for database in DATABASES {
            let args = ["database", "set", &database.to_string(), "--group", "0", "--yes"];
            fleet.env.run_at(&fleet.members[0], &args).assert_exit(0);
        }
        let masters =
            fleet.members.iter().map(|server| server.spec.advertised()).collect::<Vec<_>>().join(",");
        let mut other_group = vec![fleet.spec("worker", &["--master", &masters]).spawn()];
        for _ in 0..2 {
            other_group.push(
                fleet.spec("worker", &["--master", &masters, "--clone", &OTHER_GROUP.to_string()]).spawn(),
            );
        }
        Mover { other_group, masters, env: TestEnv::new() }
    }

    /// Makes round trips until `end`, and returns the number of moves. The databases end up in the first group.
    pub fn run_until(&self, end: Instant, mut rng: Rng) -> u64 {
        let mut moves = 0;
        while Instant::now() < end {
            sleep_ms(rng.below(5000));
            let database = DATABASES[rng.below(DATABASES.len() as u64) as usize];
            for group in [OTHER_GROUP, 0] {
                self.move_to(database, group);
                moves += 1;
            }
        }
        moves
    }

    /// Repeats the command until it has had its effect, because it fails while the masters have no leader.
    fn move_to(&self, database: u8, group: u32) {
        wait_up_to(MOVE_TIMEOUT, &format!("database {database} is in group {group}"), || {
            let mut command = self.env.command(binary());
            command.args(["database", "set", &database.to_string(), "--group", &group.to_string()]);
            command.args(["--yes", "--no-wait", "--master", &self.masters]).output().expect("run catstore");
            sleep_ms(1000);
            let view: ClusterView =
                serde_json::from_slice(&try_get(self.other_group[0].port, "/cluster")?.body).ok()?;
            let has_arrived = database_slots(database).difference(&view.slots.slots_of(group)).is_empty();
            (has_arrived && view.migrations.is_empty()).then_some(())
        });
    }

    /// Asserts that no worker of the other group has exited.
    pub fn assert_running(&mut self) {
        for worker in &mut self.other_group {
            assert_eq!(worker.exit_code(), None, "{}", worker.log());
        }
    }
}
