//! Tests every HTTP endpoint and Redis command with every role.
//!
//! The endpoints and commands come from the node's own tables, but the expected permissions are listed here
//! independently. A new endpoint or command therefore fails these tests until it is classified.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{
    ADMIN, DATABASE_WRITER, MONITOR, READER, TENANT_READER, TENANT_WRITER, TenantCluster, Token, WRITER,
};
use catstore_harness::{Node, Reply, Session, listed_keys, wait_until};

/// Each token, the rank of its role (monitor, read, write, admin), and whether it covers all databases.
const TOKENS: [(Token, usize, bool); 6] = [
    (MONITOR, 0, true),
    (TENANT_READER, 1, false),
    (READER, 1, true),
    (TENANT_WRITER, 2, false),
    (WRITER, 2, true),
    (ADMIN, 3, true),
];
const WRONG: Token = Token { secret: "wrong", role: "admin" };

fn request_as(node: &Node, token: Token, method: &str, path: &str, body: &str) -> Reply {
    token.request(&mut Session::new(node.port), method, path, &[], Some(body.as_bytes()))
}

fn log_in(node: &Node, token: Token) -> Redis {
    let mut redis = Redis::connect(node.port).unwrap();
    redis.call(&["AUTH", token.secret]);
    redis
}

fn fails_with(redis: &mut Redis, command: &str, prefix: &str) -> bool {
    matches!(redis.query(command).unwrap(), Value::Error(text) if text.starts_with(prefix))
}

#[test]
#[ignore = "make test-all"]
fn every_http_endpoint_enforces_its_role() {
    let cluster = TenantCluster::start(1);
    std::fs::write(cluster.env.path("cwd/x"), "x").unwrap();
    let server = &cluster.servers[0];
    let gateway = cluster.gateway();
    let document = request_as(gateway, READER, "GET", "/openapi.json", "").assert_status(200).json();
    let mut endpoints = Vec::new();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        endpoints.extend(
            methods.as_object().expect("methods").keys().map(|method| (method.to_uppercase(), &path[..])),
        );
    }
    // Unstable endpoints are not in the OpenAPI document.
    for row in include_str!("../../../src/server/http/endpoint.rs").split("unstable(\"").skip(1) {
        let parts: Vec<&str> = row.split('"').collect();
        endpoints.push((parts[0].to_owned(), parts[2]));
    }
    assert!(
        endpoints.len() > 50 && endpoints.iter().any(|(_, path)| path.starts_with("/admin/")),
        "{endpoints:?}"
    );
    endpoints.sort_by_key(|(_, path)| path.starts_with("/close"));
    for (method, template) in endpoints {
        let name = template.split('/').nth(1).expect("a path");
        let (required_rank, needs_all_databases) = match (name, &method[..]) {
            // These endpoints do not require a token. The console's files have its page to sign in.
            ("livez" | "readyz" | "ui", _) => continue,
            ("metrics" | "master" | "worker" | "history", _) => (0, true),
            ("" | "cluster" | "health" | "openapi.json" | "session" | "sizes" | "events", _) => (0, false),
            ("databases", "GET") if template == "/databases" => (0, false),
            // These apply the token's limits to each command or entry; see `database_tokens.rs`.
            ("command" | "slowlog" | "top" | "clients", _) => (1, false),
            ("kv" | "get" | "watch" | "usage" | "uploads", "GET" | "HEAD") => (1, false),
            ("kv" | "put" | "delete" | "batch" | "uploads" | "flush", _) => (2, false),
            ("clear", _) => (2, true),
            ("put_file" | "close" | "verify" | "admin" | "databases" | "tokens", _) => (3, true),
            _ => panic!("no expected role for {method} {template}"),
        };
        let has_key =
            ["kv", "get", "watch", "usage", "uploads", "put", "delete", "batch", "flush"].contains(&name);
        for (node, database) in [(server, 0), (server, 1), (gateway, 0), (gateway, 1)] {
            let key = "k";
            let path = match template {
                "/kv" => "/kv?prefix={key}",
                "/watch" => "/watch?prefix={key}",
                "/usage" => "/usage?prefix={key}",
                template => template,
            };
            let path = path.replace("{key}", key).replace("{index}", "0");
            let mut path = path
                .replace("{value}", "x")
                .replace("{path}", "x")
                .replace("{id}", "1")
                .replace("{database}", "absent")
                .replace("{name}", "x")
                .replace("{file}", "x");
            if has_key {
                path += &format!("{}db={database}", if path.contains('?') { '&' } else { '?' });
            }
            let body = format!(r#"{{"ops":[{{"op":"delete","key":"{key}"}}]}}"#);
            node.request(&method, &path, &[], None).assert_status(401);
            request_as(node, WRONG, &method, &path, &body).assert_status(401);
            for (token, rank, is_unrestricted) in TOKENS {
                let is_allowed = rank >= required_rank
                    && (is_unrestricted || !needs_all_databases && (!has_key || database == 0));
                let status = request_as(node, token, &method, &path, &body).status;
                assert!(
                    status != 401 && (status != 403) == is_allowed,
                    "{token:?}: {method} {path}: {status}"
                );
            }
        }
    }
    // Both nodes are closed by now. Only an admin may reopen one, even if the request is relayed.
    let relayed = [("Authorization", &WRITER.bearer()[..]), ("Catstore-Node", &server.address())];
    assert_eq!(gateway.request("GET", "/worker", &relayed, None).json()["state"], "closed");
    assert_eq!(request_as(server, ADMIN, "GET", "/worker", "").json()["state"], "open");
}

/// Comma-separated commands, in which `K` stands for a key.
const READ_COMMANDS: &str = "\
    asking,client id,cluster info,command count,config get save,dbsize,discard,echo x,exec,exists app/a K,\
    expiretime K,function list,fcall_ro f 1 K,get K,getrange K 0 1,info,keys K*,latency latest,memory usage K,\
    mget app/a K,multi,pexpiretime K,ping,pttl K,randomkey,readonly,readwrite,role,scan 0 match K*,\
    script flush,select 1,strlen K,substr K 0 1,time,touch K,ttl K,type K,unwatch,wait 0 0,watch app/a K,\
    eval_ro LUA 1 K x,evalsha_ro SHA 1 K x,acl whoami,hello 2,monitor,slowlog get,\
    bgsave,lastsave,psync ? -1,replconf,save,sync,\
    bitcount K,bitfield_ro K get u8 0,bitpos K 1,getbit K 0,object encoding K,hexists K f,hget K f,\
    hgetall K,hkeys K,hlen K,hmget K f,hrandfield K,hscan K 0,hstrlen K f,hvals K,lindex K 0,llen K,\
    lpos K x,lrange K 0 1,scard K,sdiff app/a K,sinter app/a K,sintercard 2 app/a K,sismember K x,\
    smembers K,smismember K x,srandmember K,sscan K 0,sunion app/a K,zcard K,zcount K 0 1,\
    zdiff 2 app/a K,zinter 2 app/a K,zintercard 2 app/a K,zlexcount K - +,zmscore K x,zrandmember K,\
    zrange K 0 1,zrangebylex K - +,zrangebyscore K 0 1,zrank K x,zrevrange K 0 1,zrevrangebylex K + -,\
    zrevrangebyscore K 1 0,zrevrank K x,zscan K 0,zscore K x,zunion 2 app/a K,xinfo stream K,\
    xinfo groups K,xinfo consumers K g,xlen K,xpending K g,xrange K - +,xread streams app/a K 0 0,\
    xrevrange K + -,psubscribe K*,pubsub numsub K,punsubscribe,subscribe K,unsubscribe,\
    dump K,geodist K a b,geohash K a,geopos K a,georadius_ro K 0 0 1 m,georadiusbymember_ro K a 1 m,\
    geosearch K fromlonlat 0 0 byradius 1 m,lcs app/a K,lolwut,pfcount K,sort_ro K,ssubscribe K,sunsubscribe,\
    hexpiretime K fields 1 f,hpexpiretime K fields 1 f,hpttl K fields 1 f,httl K fields 1 f,waitaof 0 0 0";
/// The blocking commands follow an `MSET`, so they fail with a type error instead of blocking.
const WRITE_COMMANDS: &str = "\
    append K x,copy K app/a,copy app/a K db 2,decr K,decrby K 1,del app/a K,delex K,eval LUA 1 K x,\
    evalsha SHA 1 K x,expire K 9,expireat K 9,fcall f 1 K,function flush,flushall,flushdb,getdel K,getex \
    K,getset K x,incr K,\
    incrby K 1,incrbyfloat K 1,mset app/a x K x,msetnx app/a x K x,persist K,pexpire K 9,pexpireat K 9,\
    psetex K 9 x,rename app/a K,renamenx K app/a,set K x,setex K 9 x,setnx K x,setrange K 0 x,unlink K,\
    move K 1,publish K x,mset app/a x K x,blmove K app/a left left 1,blmove app/a K left left 1,\
    blmpop 1 2 app/a K left,blpop app/a K 1,brpop app/a K 1,brpoplpush K app/a 1,brpoplpush app/a K 1,\
    bzmpop 1 2 app/a K min,bzpopmax app/a K 1,bzpopmin app/a K 1,bitfield K set u8 0 1,bitop or K app/a,\
    bitop or app/a K,setbit K 0 1,hdel K f,hincrby K f 1,hincrbyfloat K f 1,hmset K f x,hset K f x,\
    hsetnx K f x,linsert K before x y,lmove K app/a left left,lmove app/a K left left,\
    lmpop 2 app/a K left,lpop K,lpush K x,lpushx K x,lrem K 0 x,lset K 0 x,ltrim K 0 1,rpop K,\
    rpoplpush K app/a,rpoplpush app/a K,rpush K x,rpushx K x,sadd K x,sdiffstore K app/a,\
    sdiffstore app/a K,sinterstore K app/a,sinterstore app/a K,smove K app/a x,smove app/a K x,spop K,\
    srem K x,sunionstore K app/a,sunionstore app/a K,zadd K 1 x,zdiffstore K 1 app/a,\
    zdiffstore app/a 1 K,zincrby K 1 x,zinterstore K 1 app/a,zinterstore app/a 1 K,zmpop 2 app/a K min,\
    zpopmax K,zpopmin K,zrangestore K app/a 0 1,zrangestore app/a K 0 1,zrem K x,zremrangebylex K - +,\
    zremrangebyrank K 0 1,zremrangebyscore K 0 1,zunionstore K 1 app/a,zunionstore app/a 1 K,xack K g 1,\
    xackdel K g ids 1 1,xdelex K ids 1 1,\
    xadd K * f x,xautoclaim K g c 0 0,xclaim K g c 0 1,xdel K 1,xgroup create K g 0,xgroup destroy K g,\
    xreadgroup group g c streams app/a K > >,xsetid K 1,xtrim K maxlen 1,geoadd K 0 0 a,georadius K 0 0 1 m,\
    georadiusbymember app/absent a 1 m store K,geosearchstore app/a K fromlonlat 0 0 byradius 1 m,pfadd K x,\
    pfmerge app/absent K,restore K 0 x replace,sort K,sort app/absent store K,spublish K x,\
    hexpire K 9 fields 1 f,hexpireat K 9 fields 1 f,hpexpire K 9 fields 1 f,hpexpireat K 9 fields 1 f,\
    hpersist K fields 1 f,hgetdel K fields 1 f,hgetex K fields 1 f,hsetex K fields 1 f x,\
    msetex 2 app/a x K x ex 9,restore-asking K 0 x replace";
const LUA: &str =
    "if\tredis.call('get',KEYS[1])==ARGV[1]\tthen\treturn\tredis.call('del',KEYS[1])\telse\treturn\t0\tend";

#[test]
#[ignore = "make test-all"]
fn every_redis_command_enforces_its_role() {
    let cluster = TenantCluster::start(1);
    let node = cluster.gateway();
    let Ok(Value::Array(mut names)) = log_in(node, READER).query("COMMAND LIST") else {
        panic!("COMMAND LIST failed")
    };
    // Each token has its own script cache.
    let loaded = TOKENS.map(|(token, ..)| log_in(node, token).query(&format!("SCRIPT LOAD {LUA}")));
    let [.., Ok(Value::Bulk(sha))] = loaded else { panic!("SCRIPT LOAD failed") };
    for (required_rank, line) in
        READ_COMMANDS.split(',').map(|line| (1, line)).chain(WRITE_COMMANDS.split(',').map(|line| (2, line)))
    {
        names.retain(|name| *name != Value::Bulk(line.split(' ').next().expect("a name").into()));
        let command =
            line.replace('K', "k").replace("LUA", LUA).replace("SHA", &String::from_utf8_lossy(&sha));
        let required_rank = if ["hello 2", "info", "ping"].contains(&line) { 0 } else { required_rank };
        let is_outside = ["select 1", "copy app/a K db 2", "move K 1"].contains(&line);
        assert!(fails_with(&mut log_in(node, WRONG), &command, "NOAUTH"), "{command}");
        for (token, rank, is_unrestricted) in TOKENS {
            let is_allowed = rank >= required_rank && (is_unrestricted || !is_outside);
            let is_refused = fails_with(&mut log_in(node, token), &command, "NOPERM");
            assert_eq!(is_refused, !is_allowed, "{token:?}: {command}");
        }
    }
    assert_eq!(
        names,
        ["auth", "quit", "reset"].map(|name| Value::Bulk(name.into())),
        "commands without an expected role"
    );
}

#[test]
fn switching_tokens_in_a_transaction_does_not_combine_their_permissions() {
    let cluster = TenantCluster::start(1);
    let server = &cluster.servers[0];
    let mut connection = log_in(server, DATABASE_WRITER);
    connection.pipeline(&["SET own 1", "MULTI", "DEL own"]);
    assert!(fails_with(&mut connection, "MOVE own 2", "NOPERM"));
    assert!(fails_with(&mut connection, "EXEC", "EXECABORT"));
    connection.pipeline(&["MULTI", "DEL own", "FLUSHALL", &format!("AUTH {}", READER.secret)]);
    assert!(fails_with(&mut connection, "EXEC", "NOPERM"));
    assert_eq!(listed_keys(&DATABASE_WRITER.get(server, "/kv").json()), ["own"]);
}

#[test]
fn monitor_token_reads_the_status_and_no_key_until_it_is_revoked() {
    let cluster = TenantCluster::start(1);
    let server = &cluster.servers[0];
    let env = &cluster.env;
    let old_file = std::fs::read(env.path("cwd/tokens")).unwrap();
    env.run(&["token", "tokens", "--role", "monitor", "--output", "new.token"]).assert_exit(0);
    let run = |command: &[&str]| env.run_at(server, &[command, &["--token-file", "new.token"]].concat());
    wait_until("the new token is accepted", || (run(&["status"]).code == 0).then_some(()));
    WRITER.put(server, "/kv/secret", b"x").assert_status(201);
    assert!(run(&["database", "list"]).assert_exit(0).text().contains("KEYS"));
    WRITER.connect(server).call(&["DEL", "hidden1", "hidden2"]);
    wait_until("an admin sees the keys", || {
        ADMIN.get(server, "/databases").text().contains("hidden1").then_some(())
    });
    assert!(!run(&["database", "list", "--json"]).assert_exit(0).text().contains("hidden"));
    assert!(run(&["get", "secret"]).stderr.contains("requires the read role"));

    let line = std::fs::read_to_string(env.path("cwd/new.token")).unwrap();
    let mut connection = Redis::connect(server.port).unwrap();
    connection.call(&["AUTH", line.split_whitespace().nth(1).unwrap()]);
    std::fs::write(env.path("cwd/tokens"), "raed oops").unwrap();
    server.wait_for_log("invalid token on line 1");
    assert!(connection.query("INFO keyspace").unwrap().text().contains("db0:keys=1"));
    std::fs::write(env.path("cwd/tokens"), old_file).unwrap();
    wait_until("the revoked token's connection is rejected", || {
        fails_with(&mut connection, "INFO", "NOAUTH").then_some(())
    });
}
