//! Watchers that stop reading, and the history that is kept for them, use bounded memory and disk space.

use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::watcher::{Change, EventStream, Watcher};
use catstore_harness::{Cluster, Node, Session, TestEnv, anon_rss_bytes, free_port, sleep_ms, wait_until};

const MIB: u64 = 1 << 20;
const QUERY: &str = "prefix=hot&values=true";

/// Overwrites `key` with `count` values of `size` bytes, and returns their versions.
fn overwrite(node: &Node, key: &str, count: usize, size: usize) -> Vec<u64> {
    let mut session = Session::new(node.port);
    let value = vec![b'v'; size];
    let mut put = |number| {
        let reply = session.request("PUT", &format!("/kv/{key}"), &[], Some(&value));
        assert!(reply.status < 300, "write {number} was rejected: {}", reply.text());
        reply.version()
    };
    (0..count).map(&mut put).collect()
}

/// Reads a stream that has fallen behind, resuming it if the node has closed it, and asserts that no change is
/// skipped. Returns whether all `versions` were delivered with their values, which are available only in the log.
fn catches_up(node: &Node, mut stream: EventStream, versions: &[u64]) -> bool {
    let mut remaining = versions;
    let mut cursor = None::<String>;
    while let Some((expected, rest)) = remaining.split_first() {
        let Ok(event) = stream.read() else {
            let cursor = cursor.take().expect("a stream starts with a cursor");
            match EventStream::try_open(node.port, QUERY, &[("Last-Event-ID", &cursor)]).unwrap() {
                Ok(resumed) => stream = resumed,
                Err(reply) => {
                    reply.assert_problem(410, "cursor_expired");
                    return false;
                }
            }
            continue;
        };
        match event.name.as_str() {
            "reset" => return false,
            "progress" => {}
            _ => {
                assert_eq!(event.data["version"], *expected, "a change was skipped or repeated");
                if event.data.get("value").is_none() {
                    return false;
                }
                remaining = rest;
            }
        }
        cursor = event.id;
    }
    true
}

#[test]
#[ignore = "make test-all"]
fn stalled_watchers_use_bounded_memory_and_block_neither_writers_nor_other_watchers() {
    const STALLED: usize = 10;
    let cluster = Cluster::start();
    let nodes = [&cluster.server, cluster.gateway()];
    let stall = |node: &Node| (0..STALLED).map(|_| EventStream::open(node.port, QUERY)).collect::<Vec<_>>();
    let stalled = nodes.map(stall);
    let active = nodes.map(|node| Watcher::start(&[node.port], "prefix=hot", usize::MAX));
    active.iter().for_each(Watcher::wait_until_synced);

    // These values fill the socket buffers and the node's internal buffers.
    let mut versions = overwrite(&cluster.server, "hot", 200, 200_000);
    let before = nodes.map(|node| anon_rss_bytes(node.pid()));
    versions.extend(overwrite(&cluster.server, "hot", 600, 200_000));
    let changes: Vec<Change> = versions.iter().copied().map(Change::Put).collect();
    for watcher in &active {
        wait_until("the other watchers have received every change", || {
            watcher.inspect(|received| received.changes.get("hot") == Some(&changes)).then_some(())
        });
    }
    for (node, before) in nodes.into_iter().zip(before) {
        // Even one shared copy of the backlog would take 114 MiB.
        let after = anon_rss_bytes(node.pid());
        println!("{}: {} MiB, then {} MiB", node.ready_line, before / MIB, after / MIB);
        assert!(after < before + 64 * MIB && after < 256 * MIB, "memory grew from {before} to {after} bytes");
    }
    for (node, mut streams) in nodes.into_iter().zip(stalled) {
        assert!(catches_up(node, streams.remove(0), &versions), "the history should be retained");
    }
}

/// Starts a cluster whose server has a dedicated disk and rejects writes when less than 128 MiB is free.
fn start_on_disk(size: &str) -> Option<(Cluster, Tmpfs)> {
    let env = TestEnv::new();
    let disk = Tmpfs::mount(env.path("disk"), &format!("size={size}"))?;
    let arguments = ["--reserve", "128MiB"];
    let server = env.node_spec("server", free_port(), &arguments).data(&disk.path.join("server")).spawn();
    Some((Cluster::of(server, env), disk))
}

/// Overwrites one key until `megabytes` MB have been written, and returns the versions.
fn churn(node: &Node, megabytes: usize) -> Vec<u64> {
    let burst = |_| {
        // Pause so that background flushes and free-space checks can keep up with writes to a RAM disk.
        sleep_ms(150);
        overwrite(node, "hot", 20, 500_000)
    };
    (0..megabytes / 10).flat_map(burst).collect()
}

/// Fills the disk with a single allocation, leaving `free` bytes available.
fn fill(disk: &Tmpfs, free: u64) {
    let ballast = std::fs::File::create(disk.path.join("ballast")).unwrap();
    let length = free_bytes(&disk.path) as u64 - free;
    rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, length).unwrap();
}

#[test]
#[ignore = "make test-all"]
fn history_neither_fills_a_small_disk_nor_causes_a_rejected_write() {
    let Some((cluster, _disk)) = start_on_disk("576m") else { return };
    let stalled = EventStream::open(cluster.server.port, QUERY);
    let versions = churn(&cluster.server, 600);
    assert!(!catches_up(&cluster.server, stalled, &versions), "the disk cannot hold this history");
}

#[test]
#[ignore = "make test-all"]
fn history_is_released_when_other_files_fill_the_disk() {
    let Some((cluster, disk)) = start_on_disk("1500m") else { return };
    let [early, late] = [(); 2].map(|()| EventStream::open(cluster.server.port, QUERY));
    let mut versions = churn(&cluster.server, 200);
    assert!(catches_up(&cluster.server, early, &versions), "the history should be retained");

    // Free space stays below the reserve until the history has been released.
    fill(&disk, 100 * MIB);
    versions.extend(churn(&cluster.server, 100));
    assert!(!catches_up(&cluster.server, late, &versions), "the disk cannot hold this history");
}

#[test]
#[ignore = "make test-all"]
fn follower_releases_its_history_before_its_log_runs_out_of_space() {
    let Cluster { server, env, .. } = &Cluster::start();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=1500m") else { return };
    let arguments = ["--peers", &server.address(), "--reserve", "128MiB"];
    let follower = env.node_spec("server", free_port(), &arguments).data(&disk.path.join("server")).spawn();
    let replicate = |count| {
        let version = overwrite(server, "hot", count, 500_000).pop();
        wait_until("the follower has caught up", || {
            (follower.get("/worker").json()["version"].as_u64() >= version).then_some(())
        });
    };
    // A follower needs the log entries covered by its last two flushes. Older entries are kept only as history.
    [1, 200, 200, 200].into_iter().for_each(replicate);

    fill(&disk, 30 * MIB);
    // The follower measures its free space ten times a second.
    sleep_ms(150);
    replicate(120);
    assert_eq!(follower.get("/worker").json()["state"], "open");
}
