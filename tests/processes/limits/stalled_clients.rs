//! Hundreds of clients use every feature that holds memory, and never read a reply. No node exceeds its memory limit.
//!
//! The requests with large replies are found by trying every command and every endpoint that a node lists, so a new one
//! is covered without a change to this test.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::node_process::NodeSpec;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tenants::{ADMIN, BYSTANDER, TENANT_WRITER, TenantCluster, Token, WRITER};
use catstore_harness::{Node, peak_rss_bytes, wait_until};
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

const MIB: usize = 1 << 20;
const CLIENTS_PER_FEATURE: usize = 45;

fn encode(commands: &[&[&str]]) -> Vec<u8> {
    commands.iter().flat_map(|command| encode_command(command)).collect()
}

/// Returns what a client sends for each feature of the Redis protocol. Unchecked, each would hold over 1 GiB.
fn redis_requests() -> Vec<Vec<u8>> {
    let large = "x".repeat(MIB);
    let long_script = format!("return 1 --{}", &large[..250_000]);
    let publisher = "local s = ('x'):rep(4e6) for i = 1, 8 do redis.call('publish', 't/news', s) end";
    vec![
        encode(&[&["GET", "t/value"], &["LRANGE", "t/list", "0", "-1"]]).repeat(1000),
        [encode(&[&["MULTI"]]), encode(&[&["SET", "t/queued", &large]]).repeat(7)].concat(),
        encode(&[&["MULTI"], &["INCR", "t/n"], &["LRANGE", "t/list", "0", "-1"], &["EXEC"]]).repeat(20),
        encode(&[&["XREAD", "BLOCK", "0", "STREAMS", "t/stream", "$"]]).repeat(20),
        encode(&[&["SUBSCRIBE", "t/news"]]),
        encode(&[&["EVAL", publisher, "0"]]).repeat(2),
        encode(&[&["EVAL", &long_script, "0"], &["EVAL", "return ('x'):rep(3e7)", "0"]]).repeat(4),
    ]
}

/// Sends as much of `bytes` as the node accepts. It may reject requests, stop reading or disconnect.
fn send_without_reading(port: u16, bytes: &[u8]) -> TcpStream {
    let mut stream = connect(port).unwrap();
    stream.set_write_timeout(Some(Duration::from_millis(50))).unwrap();
    let _ = stream.write_all(bytes);
    stream
}

/// Repeats `command` until it is not rejected.
fn insist(port: u16, token: Token, command: &[&str]) {
    wait_until(&format!("{} succeeds", command[0]), || {
        let mut redis = Redis::connect(port).ok()?;
        redis.send(&encode(&[&["AUTH", token.secret], command])).ok()?;
        let reply = redis.read().and_then(|_| redis.read()).ok()?;
        (!matches!(reply, Value::Error(_))).then_some(())
    });
}

/// Starts a server in each of `cgroups`.
fn start_within(cgroups: &[Cgroup], memory: usize) -> TenantCluster {
    cgroups.iter().for_each(|cgroup| cgroup.set_limit(&memory.to_string()));
    let mut unused = cgroups.iter();
    TenantCluster::start_with(cgroups.len(), |spec| {
        // Return freed memory to the system, as the allocator of a release build does.
        NodeSpec { cgroup_procs: unused.next().map(Cgroup::procs_file), ..spec }
            .env("MALLOC_MMAP_THRESHOLD_", "131072")
    })
}

/// A reply of this size is large.
const LARGE_BYTES: usize = 16 << 10;
/// The data types, and how to add the element `#` to the key `t/TYPE`.
const FIXTURES: [(&str, &str); 6] = [
    ("string", "APPEND t/string #"),
    ("hash", "HSET t/hash # #"),
    ("list", "RPUSH t/list #"),
    ("set", "SADD t/set #"),
    ("sortedset", "ZADD t/sortedset 1 #"),
    ("stream", "XADD t/stream * f #"),
];
/// The arguments to try. `%` stands for a key.
const ARGUMENTS: &str = ",%,% 0 -1,% - +,% + -,% -inf +inf,% +inf -inf,% 0,% 9,% -9,% %,1 %,% ALPHA,STREAMS % 0,\
    1 % LEFT,1 % MIN,% % LEFT LEFT,% x GET,*,0 COUNT 999,DOCS,LIST,GET -1,ALL";

fn elements(value: &Value) -> &[Value] {
    if let Value::Array(elements) = value { elements } else { &[] }
}

/// Returns for each command a request with a large reply, if there is one, and the size of the reply. The
/// request restores the key that it may change.
fn large_commands(node: &Node) -> Vec<(Vec<u8>, usize)> {
    let mut redis = WRITER.connect(node);
    let mut found = Vec::new();
    for row in elements(&redis.call(&["COMMAND"])) {
        let [name, _, flags, ..] = elements(row) else { panic!("{row:?}") };
        let name = name.text();
        let flags = flags.text();
        let ends_the_probe = ["flush", "subscribe", "multi", "exec", "discard", "watch", "monitor"];
        if flags.contains("no_auth") || ends_the_probe.iter().any(|part| name.contains(part)) {
            continue;
        }
        // In a transaction, no command blocks.
        let mut probe = |arguments: &str, kind: &str| {
            let key = format!("t/{kind}");
            let copy = ["DEL t/copy".to_owned(), format!("COPY {key} t/copy")];
            let (setup, key) = if flags.contains("write") { (&copy[..], "t/copy") } else { (&[][..], &*key) };
            let line = format!("{name} {}", arguments.replace('%', key));
            let lines: Vec<&str> = setup.iter().map(String::as_str).chain([line.trim_end()]).collect();
            let reply = match redis.transaction(&lines) {
                Value::Array(mut replies) => replies.pop()?,
                _ => return None,
            };
            let request = lines.iter().flat_map(|line| encode_command(&line.split(' ').collect::<Vec<_>>()));
            (!matches!(reply, Value::Error(_))).then(|| (request.collect(), reply.text().len()))
        };
        let valid: Vec<&str> =
            ARGUMENTS.split(',').filter(|arguments| probe(arguments, "none").is_some()).collect();
        let attempts = valid.iter().flat_map(|arguments| FIXTURES.map(|(kind, _)| (arguments, kind)));
        let mut replies = attempts.filter_map(|(arguments, kind)| probe(arguments, kind));
        found.extend(replies.find(|(_, size)| *size >= LARGE_BYTES));
    }
    found
}

/// Like [`large_commands`], for the endpoints that only read.
fn large_endpoints(node: &Node) -> Vec<(Vec<u8>, usize)> {
    let document = WRITER.get(node, "/openapi.json").json();
    let bearer = WRITER.bearer();
    let mut paths = vec!["/kv?values=true".to_owned()];
    for (template, methods) in document["paths"].as_object().unwrap() {
        let changes_or_streams =
            ["delete", "close", "put", "watch"].iter().any(|part| template.contains(part));
        if methods["get"].is_object() && !changes_or_streams {
            paths.extend(FIXTURES.map(|(kind, _)| template.replace("{key}", &format!("t/{kind}"))));
        }
    }
    paths.dedup();
    let probe = |path: &String| {
        let request = encode_request(node.port, "GET", path, &[("Authorization", &bearer)], None);
        (request, WRITER.get(node, path).body.len())
    };
    paths
        .iter()
        .filter(|path| !path.contains('{'))
        .map(probe)
        .filter(|(_, size)| *size >= LARGE_BYTES)
        .collect()
}

#[test]
#[ignore = "make test-all"]
fn no_command_or_endpoint_escapes_the_limit_on_replies() {
    // Together, the clients of one request ask for more memory than the node has.
    const MEMORY: usize = 256 * MIB;
    const CLIENTS: usize = 24;
    const BYTES_PER_CLIENT: usize = 12 * MIB;
    let _turn = catstore_harness::heavy_test();
    let Some(cgroup) = Cgroup::new("memory") else { return };
    let mut cluster = start_within(std::slice::from_ref(&cgroup), MEMORY);
    let server = &mut cluster.servers[0];
    for letter in ["a", "b", "c", "d"] {
        let replies = ADMIN
            .connect(server)
            .pipeline(&FIXTURES.map(|(_, line)| line.replace('#', &letter.repeat(60_000))));
        assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))));
    }
    let commands = large_commands(server);
    let endpoints = large_endpoints(server);
    assert!(commands.len() > 40 && endpoints.len() > 8, "{} and {}", commands.len(), endpoints.len());
    let repeated = |(request, size): &(Vec<u8>, usize)| request.repeat(BYTES_PER_CLIENT / size);
    let redis = |request: &(Vec<u8>, usize)| {
        let [auth, multi, exec] = [&["AUTH", WRITER.secret][..], &["MULTI"], &["EXEC"]].map(encode_command);
        [auth, multi, repeated(request), exec, repeated(request)].concat()
    };
    // JSON makes each of these bytes six times larger, and a Redis command can also be sent to `/command`.
    let script = br#"{"args": ["EVAL", "return ('\\1'):rep(2e6)", "0"]}"#;
    let escaped =
        encode_request(server.port, "POST", "/command", &[("Authorization", &WRITER.bearer())], Some(script));
    let mut peak = 0;
    for bytes in commands.iter().map(redis).chain(endpoints.iter().map(repeated)).chain([escaped.repeat(4)]) {
        let _clients = [(); CLIENTS].map(|()| send_without_reading(server.port, &bytes));
        insist(server.port, BYSTANDER, &["INCR", "b/count"]);
        // Wait until the node has done all that it will do for them.
        let before = peak;
        peak = 0;
        wait_until("the node's memory stops growing", || {
            catstore_harness::sleep_ms(100);
            assert_eq!(server.exit_code(), None, "killed by {:.200}", bytes.escape_ascii().to_string());
            (std::mem::replace(&mut peak, peak_rss_bytes(server.pid())) == peak).then_some(())
        });
        if peak > before {
            println!("{} MiB after {:.200}", peak >> 20, bytes[..200].escape_ascii().to_string());
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn no_node_is_killed_at_1_gib() {
    let _turn = catstore_harness::heavy_test();
    let Some(cgroups) = (0..3).map(|_| Cgroup::new("memory")).collect::<Option<Vec<_>>>() else { return };
    let mut cluster = start_within(&cgroups, 1024 * MIB);
    // The requests to the second worker are forwarded.
    let ports = [cluster.servers[0].port, cluster.servers[1].port];
    let large = "x".repeat(MIB);
    insist(ports[0], ADMIN, &["SET", "t/value", &large]);
    for _ in 0..8 {
        insist(ports[0], ADMIN, &["RPUSH", "t/list", &large]);
    }

    let requests = redis_requests();
    let mut clients = Vec::new();
    for number in 0..CLIENTS_PER_FEATURE {
        let port = ports[number % 2];
        let token = [ADMIN, WRITER, TENANT_WRITER][number % 3];
        for request in &requests {
            clients.push(send_without_reading(
                port,
                &[&encode(&[&["AUTH", token.secret]]), &request[..]].concat(),
            ));
        }
        let headers = [("Authorization", &token.bearer()[..])];
        let watch = encode_request(port, "GET", "/watch?prefix=t/&values=true", &headers, None);
        clients.push(send_without_reading(port, &watch));
    }
    let entry = "x".repeat(3 * MIB);
    for round in 0..12 {
        insist(ports[0], ADMIN, &["XADD", "t/stream", "MAXLEN", "1", "*", "field", &entry]);
        insist(ports[1], ADMIN, &["PUBLISH", "t/news", &entry]);
        insist(ports[0], ADMIN, &["SET", "t/watched", &large]);
        insist(ports[round % 2], BYSTANDER, &["INCR", "b/count"]);
    }

    for worker in &mut cluster.servers {
        assert_eq!(worker.exit_code(), None, "a worker was killed");
        println!("peak memory: {} MiB", peak_rss_bytes(worker.pid()) >> 20);
    }
}
