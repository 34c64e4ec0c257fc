//! "What if it moves my keys while I write them?" A second founder takes its share, and gives it back when it is
//! drained; nobody who reads, writes or lists meanwhile sees an error, a stale value or a key less, and everything that
//! belongs to a value comes along.

use crate::common::node_process::kv;
use crate::common::workload::{Workload, WorkloadConfig, keys_with_prefix};
use crate::common::{Node, TestEnv, WAIT_TIMEOUT, fill, slot_counts, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};

/// Keys beside those of the clients.
const KEYS: usize = 3000;

/// A master whose migrations are slow enough to be met, and the worker that holds every slot.
fn begin(home: &TestEnv) -> (Node, Node) {
    let master = home.start("master", &["--move-rate", "300000"]);
    let worker = home.worker(&master);
    fill(&worker, KEYS / 100, 300);
    (master, worker)
}

fn await_shares(node: &Node, wanted: &[(u64, u64)]) {
    wait_until(&format!("the shares are {wanted:?}"), || {
        (slot_counts(node.port) == (wanted.to_vec(), 0)).then_some(())
    });
}

fn list_all(node: &Node) {
    assert_eq!(keys_with_prefix("%7Btag", node.port).len(), KEYS, "listed by {}", node.ready_line);
}

#[test]
fn a_second_founder_takes_its_share_and_gives_it_back_and_nobody_notices() {
    let home = TestEnv::new();
    let (master, first) = begin(&home);
    let clients = Workload::start(&[master.port, first.port], WorkloadConfig::default());
    clients.wait_for_progress(100);
    let mut second = home.worker(&master);
    clients.set_ports(&[master.port, first.port, second.port]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let lister = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                [&master, &first, &second].into_iter().for_each(list_all);
            }
        });
        await_shares(&master, &[(0, 8192), (1, 8192)]);
        stop.store(true, Ordering::Relaxed);
        lister.join().expect("lists that are complete");
    });
    clients.wait_for_progress(100);
    [&master, &first, &second].into_iter().for_each(list_all);
    clients.set_ports(&[master.port, first.port]);
    home.run_at(&master, &["drain", "--group", "1"]).assert_exit(0);
    await_shares(&master, &[(0, 16384)]);
    assert_eq!(second.wait(WAIT_TIMEOUT), 0, "{}", second.log());
    clients.wait_for_progress(100);
    assert_eq!(clients.failures(), 0, "{}", clients.last_failure());
    list_all(&first);
    clients.finish_and_check(&[master.port, first.port]);
}

#[test]
fn what_was_written_in_one_group_is_the_same_in_the_next() {
    let home = TestEnv::new();
    let (master, first) = begin(&home);
    let films =
        ["film 1", "film 2", "film 3", "film 4"].map(|key| (key, vec![key.as_bytes()[5]; (1 << 20) + 1]));
    films.iter().for_each(|(key, film)| drop(first.put(key, film)));
    // What a record is beside its bytes comes along: version, type, time, time to live, and the reply to a request id.
    let typed = [("Content-Type", "text/cat"), ("Catstore-Request-Id", "once")];
    let put = |node: &Node, key: &str| {
        node.request("PUT", &format!("{}?ttl=1h", kv(key)), &typed, Some(b"meow"))
            .assert_status(201)
            .version()
    };
    let keys: Vec<String> = (0..64).map(|number| format!("typed/{number}")).collect();
    let before: Vec<_> = keys.iter().map(|key| (key, put(&first, key), first.get(&kv(key)))).collect();
    let second = home.worker(&master);
    await_shares(&master, &[(0, 8192), (1, 8192)]);
    for (key, version, before) in &before {
        for node in [&master, &first, &second] {
            let now = node.get(&kv(key)).assert_status(200);
            assert_eq!(now.body, before.body);
            for name in ["etag", "content-type", "last-modified", "catstore-checksum"] {
                assert_eq!(now.header(name), before.header(name), "{name} of {key}");
            }
        }
        // A repeat gets the first reply, wherever the key is by now; and versions go on.
        assert_eq!(put(&second, key), *version);
        assert!(second.put(key, "purr").version() > *version);
    }
    films
        .iter()
        .for_each(|(key, film)| [&master, &second].iter().for_each(|node| node.assert_value(key, film)));
    // Neither side holds what is the other's.
    let keys =
        |node: &Node| node.get("/worker").assert_status(200).json()["keys"].as_u64().expect("a number");
    wait_until("the source has let go of what it gave", || {
        (keys(&first) + keys(&second) == (KEYS + before.len() + films.len()) as u64).then_some(())
    });
    // Clear of one group clears its share and no more.
    master.request("POST", "/clear/1", &[], None).assert_status(200);
    wait_until("group 1 is empty", || (keys(&second) == 0).then_some(()));
    assert!(keys(&first) > 0);
}
