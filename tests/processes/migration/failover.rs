//! The leaders of the source group, the target group and the masters are killed in turn during a slot
//! migration. No acknowledged write is lost, the history is linearizable, and the migration completes.

use catstore_harness::workload::{Workload, WorkloadConfig, keys_with_prefix};
use catstore_harness::{Fleet, WAIT_TIMEOUT, fill, sleep_ms, wait_up_to};
use std::time::Duration;

/// How long a killed node stays down.
const DOWNTIME_MS: u64 = 700;

/// Migrates 100 keys for each of `tags` hash tags while killing leaders. The migration must finish within
/// `timeout`.
fn migrate_while_killing_leaders(tags: usize, move_rate: Option<u64>, timeout: Duration) {
    let mut cluster = Fleet::start_rebalancing();
    if let Some(rate) = move_rate {
        cluster.members[0].set_move_rate(rate);
    }
    fill(&cluster.members[0], tags, 500);
    let config =
        WorkloadConfig { timeout: Duration::from_secs(4), max_delay_ms: 20, ..WorkloadConfig::default() };
    let workload = Workload::start(&cluster.ports(), config);
    workload.wait_for_progress(50);
    cluster.add_second_group();
    workload.set_ports(&cluster.ports());
    wait_up_to(timeout, "a migration is in progress", || (cluster.slot_counts()?.2 > 0).then_some(()));
    let mut turn = 0;
    wait_up_to(timeout, "the slots are balanced despite the failures", || {
        if turn >= 3 && cluster.slot_counts() == Some((8192, 8192, 0)) {
            return Some(());
        }
        turn += usize::from(cluster.restart_leader(turn, DOWNTIME_MS));
        sleep_ms(DOWNTIME_MS);
        None
    });
    workload.wait_for_progress(50);
    workload.finish_and_check(&cluster.ports());
    assert_eq!(keys_with_prefix("%7Btag", cluster.members[0].port).len(), 100 * tags);
    cluster.assert_running();
}

#[test]
#[ignore = "make test-all"]
fn migration_survives_leader_failures() {
    migrate_while_killing_leaders(20, Some(150_000), WAIT_TIMEOUT);
}

#[test]
#[ignore = "make qualify SUITES=million-keys"]
fn migration_survives_leader_failures_with_a_million_keys() {
    migrate_while_killing_leaders(10_000, None, Duration::from_secs(900));
}
