//! "The token of one application leaks." Every endpoint and every Redis command is asked with every role. What there is comes from
//! the node's own tables; who may do it is written down here once more, so that a new one fails until somebody has decided.

use crate::common::redis_client::{Redis, Value};
use crate::common::{Cluster, Node, Reply, TestEnv, listed_keys, wait_until};

/// Tokens, with the rank of their role and whether they are for all keys.
const TOKENS: [(&str, usize, bool); 5] =
    [("r-app", 0, false), ("r", 0, true), ("w-app", 1, false), ("w", 1, true), ("a", 2, true)];
/// The tokens are padded to the minimum length.
const FILE: &str = "read r-app----------- app/\nread r---------------\nwrite w-app----------- app/\n\
    write w---------------\nadmin a---------------\n";

fn cluster() -> Cluster {
    let home = TestEnv::new();
    std::fs::write(home.path("here/tokens"), FILE).expect("a file");
    std::fs::write(home.path("here/x"), "x").expect("a file");
    let master = home.start("master", &["--token-file", "tokens"]);
    Cluster { worker: home.worker_with(&master, &["--token-file", "tokens"]), master, env: home }
}

fn ask(node: &Node, token: &str, method: &str, path: &str, body: &str) -> Reply {
    node.request(method, path, &[("Authorization", &format!("Bearer {token:-<16}"))], Some(body.as_bytes()))
}

fn redis(node: &Node, token: &str) -> Redis {
    let mut redis = Redis::connect(node.port).expect("a connection");
    redis.query(&format!("AUTH {token:-<16}")).expect("a reply");
    redis
}

fn is_refused(redis: &mut Redis, command: &str, word: &str) -> bool {
    matches!(redis.query(command).expect("a reply"), Value::Error(text) if text.starts_with(word))
}

#[test]
fn every_endpoint_against_every_role() {
    let Cluster { worker, master, env: _home } = &cluster();
    let document = ask(master, "r", "GET", "/openapi.json", "").assert_status(200).json();
    let mut endpoints = Vec::new();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        endpoints
            .extend(methods.as_object().expect("methods").keys().map(|it| (it.to_uppercase(), &path[..])));
    }
    for row in include_str!("../../src/server/route.rs").split("internal(\"").skip(1) {
        let words: Vec<&str> = row.split('"').collect();
        endpoints.push((words[0].to_owned(), words[2]));
    }
    assert!(endpoints.len() > 60, "{endpoints:?}");
    endpoints.sort_by_key(|(_, path)| path.starts_with("/close"));
    for (method, template) in endpoints {
        let name = template.split('/').nth(1).expect("a path");
        let (needed, has_key) = match (name, &method[..]) {
            // These need no token; see `health_checks.rs`.
            ("livez" | "readyz", _) => continue,
            ("" | "cluster" | "health" | "metrics" | "openapi.json" | "master" | "worker", _) => (0, false),
            ("kv" | "get", "GET" | "HEAD") => (0, true),
            ("kv" | "put" | "delete" | "batch" | "clear", _) => (1, true),
            ("put_file" | "close" | "verify" | "internal", _) => (2, false),
            _ => panic!("who may ask {method} {template}?"),
        };
        for (node, key) in [worker, master].into_iter().flat_map(|it| [(it, "app/k"), (it, "other")]) {
            let path = if template == "/kv" { "/kv?prefix={key}" } else { template };
            let path = path.replace("{key}", &key.replace('/', "%2F")).replace("{index}", "0");
            let path = path.replace("{value}", "x").replace("{path}", "x");
            let body = format!(r#"{{"ops":[{{"op":"delete","key":"{key}"}}]}}"#);
            node.request(&method, &path, &[], None).assert_status(401);
            ask(node, "wrong", &method, &path, &body).assert_status(401);
            for (token, rank, for_all) in TOKENS {
                let may = rank >= needed && (for_all || !has_key || key == "app/k" && name != "clear");
                let status = ask(node, token, &method, &path, &body).status;
                assert!(status != 401 && (status != 403) == may, "{token}: {method} {path}: {status}");
            }
        }
    }
    // Both are closed by now. Whoever may only look opens nothing, not by way of another node either.
    let relayed = [("Authorization", "Bearer w---------------"), ("Catstore-Node", &worker.address())];
    assert_eq!(master.request("GET", "/worker", &relayed, None).json()["state"], "closed");
    assert_eq!(ask(worker, "a", "GET", "/worker", "").json()["state"], "open");
}

/// `K` is a key.
const READS: &str = "asking,client id,cluster info,command count,config get save,dbsize,discard,echo x,exec,exists app/a K,\
    expiretime K,function flush,get K,getrange K 0 1,info,keys K*,latency latest,memory usage K,mget app/a K,multi,pexpiretime K,\
    ping,pttl K,randomkey,readonly,readwrite,role,scan 0 match K*,script flush,select 1,strlen K,substr K 0 1,time,touch K,ttl K,\
    type K,unwatch,wait 0 0,watch app/a K,hello 2";
const WRITES: &str = "append K x,copy K app/a,copy app/a K db 2,decr K,decrby K 1,del app/a K,delex K,eval LUA 1 K x,\
    evalsha SHA 1 K x,expire K 9,expireat K 9,flushall,flushdb,getdel K,getex K,getset K x,incr K,incrby K 1,incrbyfloat K 1,\
    mset app/a x K x,msetnx app/a x K x,persist K,pexpire K 9,pexpireat K 9,psetex K 9 x,rename app/a K,renamenx K app/a,set K x,\
    setex K 9 x,setnx K x,setrange K 0 x,unlink K";
const LUA: &str =
    "if\tredis.call('get',KEYS[1])==ARGV[1]\tthen\treturn\tredis.call('del',KEYS[1])\telse\treturn\t0\tend";

#[test]
fn every_redis_command_against_every_role() {
    let node = &cluster().master;
    let Ok(Value::Array(mut names)) = redis(node, "r").query("COMMAND LIST") else { panic!("no commands") };
    let Ok(Value::Bulk(sha)) = redis(node, "r").query(&format!("SCRIPT LOAD {LUA}")) else {
        panic!("no script")
    };
    for (needed, line) in READS.split(',').map(|it| (0, it)).chain(WRITES.split(',').map(|it| (1, it))) {
        names.retain(|name| *name != Value::Bulk(line.split(' ').next().expect("a name").into()));
        for key in ["app/k", "other"] {
            let command =
                line.replace('K', key).replace("LUA", LUA).replace("SHA", &String::from_utf8_lossy(&sha));
            let is_outside = command.contains("other") || line.starts_with("flush") || line == "dbsize";
            assert!(is_refused(&mut redis(node, "wrong"), &command, "NOAUTH"), "{command}");
            for (token, rank, for_all) in TOKENS {
                let may = rank >= needed && (for_all || !is_outside);
                assert_eq!(
                    is_refused(&mut redis(node, token), &command, "NOPERM"),
                    !may,
                    "{token}: {command}"
                );
            }
        }
    }
    assert_eq!(names, ["auth", "quit", "reset"].map(|name| Value::Bulk(name.into())), "who may ask these?");
}

#[test]
fn a_token_sees_its_own_keys_from_when_it_is_made_until_it_is_taken_out() {
    let Cluster { worker, env: home, .. } = &cluster();
    let line = home.run(&["token", "tokens", "--role", "write", "--for", "new/"]).assert_exit(0).text();
    let token = line.split(' ').nth(1).expect("a token");
    wait_until("it is known", || (ask(worker, token, "PUT", "/kv/new/1", "x").status == 201).then_some(()));
    for key in ["/kv/a", "/kv/z"] {
        ask(worker, "w", "PUT", key, "x").assert_status(201);
    }
    for path in ["/kv", "/kv?prefix=n", "/kv?after=0", "/kv?consistency=stale"] {
        assert_eq!(listed_keys(&ask(worker, token, "GET", path, "").json()), ["new/1"]);
    }
    let mut open = redis(worker, token);
    open.query("MULTI").and_then(|_| open.query("DEL new/1")).expect("replies");
    assert!(is_refused(&mut open, "DEL a", "NOPERM") && is_refused(&mut open, "EXEC", "EXECABORT"));
    // The role of one token does not join the keys of another.
    let mut both = redis(worker, token);
    ["MULTI", "DEL new/1", "FLUSHALL", "AUTH r---------------"]
        .iter()
        .for_each(|line| drop(both.query(line)));
    assert!(is_refused(&mut both, "EXEC", "NOPERM"));
    assert_eq!(open.query("KEYS *").expect("a reply"), Value::Array(vec![Value::Bulk("new/1".into())]));

    std::fs::write(home.path("here/tokens"), "raed oops").expect("a file");
    worker.wait_for_log("line 1 is no token");
    ask(worker, token, "GET", "/kv/new/1", "").assert_status(200);
    worker.get("/kv/new/1").assert_status(401);
    std::fs::write(home.path("here/tokens"), FILE).expect("a file");
    wait_until("its open connection is refused", || {
        is_refused(&mut open, "GET new/1", "NOAUTH").then_some(())
    });
}
