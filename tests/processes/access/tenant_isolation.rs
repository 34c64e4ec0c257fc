//! A database's token cannot exhaust or interfere with the uploads, request IDs and list capacity of other
//! tenants.

use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::tenants::{
    ADMIN, BYSTANDER, TENANT_READER, TENANT_WRITER, TenantCluster, Token, WRITER, worker_status,
};
use catstore_harness::{Node, Reply, Session, wait_until};
use std::io::Write as _;
use std::net::TcpStream;

const MIB: usize = 1 << 20;

/// Calls `send` for each number below `count`, over many connections to `node`. Returns how many calls got a
/// 2xx reply.
fn flood(node: &Node, count: usize, send: impl Fn(&mut Session, usize) -> Reply + Sync) -> usize {
    const CONNECTIONS: usize = 64;
    let port = node.port;
    let send = &send;
    std::thread::scope(|scope| {
        let run = |first| {
            scope.spawn(move || {
                let mut session = Session::new(port);
                let numbers = (first..count).step_by(CONNECTIONS);
                numbers.filter(|number| send(&mut session, *number).status < 300).count()
            })
        };
        let threads: Vec<_> = (0..CONNECTIONS).map(run).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

fn put_once(token: Token, node: &Node, key: &str, id: &str) -> Reply {
    let headers = [("Catstore-Request-Id", id)];
    token.request(&mut Session::new(node.port), "PUT", &format!("/kv/{key}"), &headers, Some(b"x"))
}

fn start_uploads(token: Token, node: &Node, count: usize) -> usize {
    flood(node, count, |session, number| {
        token.request(session, "PUT", &format!("/kv/t/{number}?upload=u&part=0"), &[], Some(b"x"))
    })
}

#[test]
#[ignore = "make test-all"]
fn unfinished_uploads_count_only_against_their_tenant() {
    let mut cluster = TenantCluster::start(3);
    assert_eq!(start_uploads(TENANT_WRITER, cluster.gateway(), 4200), 4096);
    assert_eq!(start_uploads(WRITER, &cluster.servers[1], 4200), 4096);
    let leader = worker_status(&cluster.servers[0])["leader"].as_u64().unwrap() as usize;
    cluster.servers[leader].kill_and_restart();
    for (number, node) in cluster.nodes().into_iter().enumerate() {
        wait_until("the node serves again", || {
            (ADMIN.put(node, "/kv/probe", b"x").status < 300).then_some(())
        });
        TENANT_WRITER.put(node, "/kv/t/more?upload=u&part=0", b"x").assert_problem(503, "overloaded");
        for token in [ADMIN, BYSTANDER] {
            token.put(node, &format!("/kv/b/named?upload={number}&part=0"), b"x").assert_status(204);
            assert_eq!(token.put(node, "/kv/b/large", &vec![7; 2 * MIB]).status / 100, 2);
        }
    }
}

#[test]
fn upload_is_invisible_to_other_tenants() {
    let cluster = TenantCluster::start(1);
    let path = "/kv/t/file?upload=1";
    WRITER.put(cluster.gateway(), &format!("{path}&part=0"), b"happy").assert_status(204);
    for node in cluster.nodes() {
        let mut session = Session::new(node.port);
        for (method, query) in [("GET", ""), ("POST", "&size=5"), ("DELETE", "")] {
            TENANT_WRITER
                .request(&mut session, method, &format!("{path}{query}"), &[], None)
                .assert_status(404);
        }
        assert_eq!(WRITER.get(node, path).assert_status(200).text(), "1\n");
    }
    TENANT_WRITER.put(cluster.gateway(), &format!("{path}&part=1"), b"evil").assert_status(204);
    let mut session = Session::new(cluster.gateway().port);
    WRITER.request(&mut session, "POST", &format!("{path}&size=5"), &[], None).assert_status(201);
    assert_eq!(WRITER.get(cluster.gateway(), "/kv/t/file").text(), "happy");
}

#[test]
#[ignore = "make test-all"]
fn request_ids_and_upload_quotas_remain_isolated_across_a_migration() {
    let cluster = TenantCluster::start(1);
    let gateway = cluster.gateway();
    let worker = &cluster.servers[0];
    let session = |number: usize| format!("{:032x}", number + 1);
    // Write enough keys that some of them are migrated.
    let write_all = |node| -> Vec<u64> {
        let write = |number: usize| {
            let numbered = put_once(WRITER, node, &format!("b/{number}"), &format!("{}:1", session(number)));
            let plain = put_once(WRITER, node, &format!("b/{{{number}}}"), "plain");
            [numbered.assert_status(201).version(), plain.assert_status(201).version()]
        };
        (0..16).flat_map(write).collect()
    };
    for number in 0..16 {
        put_once(TENANT_WRITER, worker, &format!("t/{number}"), &format!("{}:99", session(number)))
            .assert_status(201);
        put_once(TENANT_WRITER, worker, &format!("t/{{{number}}}"), "plain").assert_status(201);
    }
    let versions = write_all(gateway);
    assert_eq!(start_uploads(TENANT_WRITER, gateway, 4096), 4096);

    cluster.env.run_at(gateway, &["rebalance", "--token-file", "tokens"]).assert_exit(0);
    wait_until("half of the slots have moved", || {
        let view = ADMIN.get(gateway, "/cluster").json();
        let has_slots = view["slots"].as_array()?.iter().any(|range| range["group"] == 1);
        (has_slots && view["migrations"].as_array().is_none_or(Vec::is_empty)).then_some(())
    });
    assert_eq!(write_all(worker), versions, "each retry returns the original reply");
    // The quota is per group, and migrated uploads count only against the quota of their new group.
    wait_until("both groups are at their quota", || {
        start_uploads(TENANT_WRITER, gateway, 9000);
        let open = flood(gateway, 9000, |session, number| {
            TENANT_WRITER.request(session, "GET", &format!("/kv/t/{number}?upload=u"), &[], None)
        });
        assert!(open <= 8192, "{open}");
        (open == 8192).then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn request_ids_count_only_against_their_tenant() {
    const LIMIT: usize = 65_536;
    let _turn = catstore_harness::heavy_test();
    let cluster = TenantCluster::start(1);
    let worker = &cluster.servers[0];
    let limit = ["database", "set", "0", "--whole", "--max-size", "1MiB", "--yes", "--token-file", "tokens"];
    cluster.env.run_at(worker, &limit).assert_exit(0);
    let first = put_once(BYSTANDER, worker, "b/key", "first").assert_status(201).version();
    let accepted = flood(worker, LIMIT + 100, |session, number| {
        let headers = [("Catstore-Request-Id", &number.to_string()[..])];
        TENANT_WRITER.request(session, "PUT", "/kv/t/key", &headers, Some(b"x"))
    });
    assert_eq!(accepted, LIMIT);
    put_once(TENANT_WRITER, cluster.gateway(), "t/key", "more").assert_problem(503, "overloaded");
    put_once(BYSTANDER, cluster.gateway(), "b/key", "second").assert_status(200);
    assert_eq!(put_once(BYSTANDER, worker, "b/key", "first").assert_status(201).version(), first);
}

#[test]
#[ignore = "make test-all"]
fn list_backlog_does_not_delay_other_tenants() {
    const BACKLOG: usize = 400;
    let cluster = TenantCluster::start(1);
    let worker = &cluster.servers[0];
    let put = |number| serde_json::json!({"op": "put", "key": format!("t/{{t}}{number}"), "value": ""});
    let batch = serde_json::json!({"ops": (0..10_000).map(put).collect::<Vec<_>>()}).to_string();
    ADMIN
        .request(&mut Session::new(worker.port), "POST", "/batch", &[], Some(batch.as_bytes()))
        .assert_status(200);

    let headers = [("Authorization", &TENANT_READER.bearer()[..])];
    let list = encode_request(worker.port, "GET", "/kv?limit=10000", &headers, None);
    let mut backlog: Vec<TcpStream> = (0..BACKLOG).map(|_| connect(worker.port).unwrap()).collect();
    backlog.iter_mut().for_each(|stream| stream.write_all(&list).unwrap());
    BYSTANDER.get(worker, "/kv").assert_status(200);
    let has_reply =
        |stream: &&TcpStream| stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0])).is_ok();
    let served_first = backlog.iter().filter(has_reply).count();
    assert!(served_first < BACKLOG / 2, "the bystander waited for {served_first} lists");
}
