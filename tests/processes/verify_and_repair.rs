//! "A disk has rotted my files, and nobody noticed." Bits are flipped in values and tables of members; `catstore
//! verify` finds each, mends what another member has, and names what nobody has whole.

use crate::common::group::Group;
use crate::common::{Node, Rng, WAIT_TIMEOUT, corrupt_bytes, free_port, list_files, wait_until};
use std::fs;
use std::os::unix::fs::FileExt;

const PART: usize = 1 << 20;

/// A group of three with small values and a large one, which is given.
fn group() -> (Group, Vec<u8>) {
    let group = Group::start(3, &[]);
    let mut dice = Rng::from_env();
    for number in 0..50 {
        group.workers[0].put(format!("small/{number}"), dice.bytes(if number == 7 { 2000 } else { 200 }));
    }
    let large = dice.bytes(3 * PART + 17);
    group.workers[0].put("large", &large);
    group.wait_stable();
    (group, large)
}

#[test]
fn a_flipped_bit_is_mended_where_somebody_has_the_value_whole() {
    let (mut group, large) = group();
    let leader = group.wait_stable();
    let follower = (leader + 1) % 3;
    let small = group.workers[0].value("small/7").unwrap();
    for (index, bytes) in [(leader, &large[..PART]), (follower, &large[PART..2 * PART]), (follower, &small)] {
        assert!(corrupt_bytes(&group.workers[index].data, bytes) > 0);
    }
    // Whoever reads before gets what is right.
    group.nodes().iter().for_each(|(_, node)| node.assert_value("small/7", &small));
    let said = group.env.run_at(&group.master, &["verify"]).assert_exit(0).text();
    assert!(said.lines().count() == 3 && said.contains(" damaged, and mended"), "{said}");
    let whole = group.env.run_at(&group.master, &["verify"]).assert_exit(0).text();
    assert_eq!(whole.matches(": 51 keys, ").count(), 3, "{whole}");
    assert_eq!(whole.matches("everything is whole").count(), 3, "{whole}");
    group.nodes().iter().for_each(|(_, node)| node.assert_value("large", &large));
    // Nobody has it whole any more: it is named, and never given.
    group.workers.iter().for_each(|node| assert!(corrupt_bytes(&node.data, &large[..PART]) > 0));
    let said = group.env.run_at(&group.master, &["verify"]).assert_exit(5).stderr;
    assert!(said.contains("1 key is hurt and could not be mended: large;"), "{said}");
    for (_, node) in group.nodes() {
        let reply = node.get("/kv/large").assert_problem(503, "value_hurt");
        assert!(reply.text().contains("the value of large"), "{}", reply.text());
        node.assert_value("small/7", &small);
    }
    assert!(group.env.run_at(&group.master, &["get", "large"]).assert_exit(5).stdout.is_empty());
    // The folder of a worker that does not run can be verified too.
    group.workers[follower].stop();
    let folder = group.workers[follower].data.display().to_string();
    let said = group.env.run(&["verify", "--data", &folder]).assert_exit(5).stderr;
    assert!(said.contains("large"), "{said}");
    group.workers[follower].restart();
    // Put again, it is whole again.
    group.workers[0].put("large", &large);
    group.wait_stable();
    group.env.run_at(&group.master, &["verify"]).assert_exit(0);
}

/// Flips a bit in the largest table of a worker, which has it open. It is restarted before, so that its rows are in
/// tables and not in memory.
fn rot_a_table(node: &mut Node) {
    node.stop();
    node.restart();
    let tables =
        list_files(&node.data).into_iter().filter(|file| file.extension().is_some_and(|end| end == "ldb"));
    let table = tables.max_by_key(|file| fs::metadata(file).map_or(0, |meta| meta.len())).expect("a table");
    let file = fs::OpenOptions::new().read(true).write(true).open(table).expect("the table");
    let mut byte = [0];
    file.read_exact_at(&mut byte, 300).expect("a byte of it");
    file.write_all_at(&[byte[0] ^ 4], 300).expect("the damage");
}

/// Such a worker stops as soon as somebody reads there, the others serve, and another one takes its place.
#[test]
fn a_worker_whose_tables_are_damaged_stops_and_is_replaced() {
    let (mut group, large) = group();
    rot_a_table(&mut group.workers[1]);
    group.wait_stable();
    let said = group.env.run_at(&group.master, &["verify", "1"]).assert_exit(5).stderr;
    assert!(said.contains("worker 1 has stopped, because its store is damaged"), "{said}");
    let mut damaged = group.workers.remove(1);
    assert_eq!(damaged.wait(WAIT_TIMEOUT), 5, "{}", damaged.log());
    let master = group.master.port.to_string();
    let launch = group.env.node_spec("worker", free_port(), &["--master", &master, "--replace", "1"]);
    // The masters must have seen that it is down.
    group.workers.push(wait_until("it may be replaced", || launch.try_spawn().ok()));
    group.wait_stable();
    let said = group.env.run_at(&group.master, &["verify"]).assert_exit(0).text();
    assert_eq!(said.matches("everything is whole").count(), 3, "{said}");
    group.workers.iter().for_each(|node| node.assert_value("large", &large));
}
