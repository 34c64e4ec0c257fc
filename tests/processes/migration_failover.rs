//! "What if somebody dies in the middle of it?" Leaders of the source, of the target and of the masters are killed one
//! after the other while slots move: nothing that was acknowledged is lost, every history is linearizable, and the migration
//! ends.

use crate::common::sharded_cluster::ShardedCluster;
use crate::common::workload::{Workload, WorkloadConfig, keys_with_prefix};
use crate::common::{WAIT_TIMEOUT, fill, sleep_ms, wait_up_to};
use std::time::Duration;

/// How long a node is left dead.
const DEAD: u64 = 700;

/// There are 100 keys for each of `tags`, and moves take less than `longest`.
fn leaders_die(tags: usize, arguments: &[&str], longest: Duration) {
    let mut six = ShardedCluster::start(arguments);
    fill(&six.workers[0], tags, 500);
    let habits =
        WorkloadConfig { timeout: Duration::from_secs(4), max_delay_ms: 20, ..WorkloadConfig::default() };
    let clients = Workload::start(&six.ports(), habits);
    clients.wait_for_progress(50);
    six.add_group();
    clients.set_ports(&six.ports());
    wait_up_to(longest, "a migration is under way", || (six.slot_counts()?.2 > 0).then_some(()));
    let mut turn = 0;
    wait_up_to(longest, "the shares are even, whoever dies", || {
        if turn >= 3 && six.slot_counts() == Some((8192, 8192, 0)) {
            return Some(());
        }
        turn += usize::from(six.restart_leader(turn, DEAD));
        sleep_ms(DEAD);
        None
    });
    clients.wait_for_progress(50);
    clients.finish_and_check(&six.ports());
    assert_eq!(keys_with_prefix("%7Btag", six.masters[0].port).len(), 100 * tags);
    six.assert_running();
}

#[test]
fn one_after_the_other() {
    leaders_die(20, &["--move-rate", "150000"], 2 * WAIT_TIMEOUT);
}

#[test]
#[ignore = "minutes: make million"]
fn with_a_million_keys() {
    leaders_die(10_000, &[], Duration::from_secs(900));
}
