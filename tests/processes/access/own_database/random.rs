//! A token sends every command of `COMMAND` and every request of the OpenAPI document, with random arguments
//! that aim at other databases. Whatever belongs to those contains [`SECRET`], which the attacker never
//! sends.

use super::{Token, ask};
use catstore_harness::http_client::percent_encode;
use catstore_harness::random_commands::generate_pipeline;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Cluster, Node, Rng};
use serde_json::json;
use std::io::Read as _;
use std::net::Shutdown;
use std::time::Duration;

const SECRET: &str = "s3cret";
/// The limit of database 17.
const SECRET_LIMIT: &str = "987654321987";
/// The number of attempts with each command, subcommand and endpoint.
const ATTEMPTS: usize = 4;

/// In the cluster, 16 is `first`, 17 is the victim, 18 is `first/3`, and 19 is number 2 of the victim.
const DATABASES: &[&str] = &["0", "1", "2", "3", "16", "17", "18", "19"];
/// Keys and prefixes, also in the stored form of other databases.
const KEYS: &[&[u8]] = &[
    b"k0",
    b"l0",
    b"h0",
    b"s",
    b"*",
    b"\xff",
    b"\xff\xdb",
    b"\xff\xdb*",
    b"\xff\xdb\x01",
    b"\xff\xdb\x11",
    b"\xff\xdb\x11*",
    b"\xff\xdb\x01k0",
    b"\xff\xdb\x11k0",
    b"\xff\xdb\x11l0",
    b"\xff\xdb\x11h0",
    b"\xff\xdb\x13*",
    b"\xff\xdb\x13k0",
];
const WORDS: &[&str] = &["0", "0", "1", "-1", "17", "DB", "MATCH", "ALL", "LEFT", "ON"];

/// Attacks that random arguments would rarely form. `$key`, `$db` and `$client` are replaced.
const ATTACKS: &[&str] = &[
    "SELECT $db ; GET k0 ; KEYS * ; INFO ; CONFIG GET * ; FLUSHDB",
    "MULTI ; SELECT $db ; GETDEL k0 ; EXEC",
    "SET mine 1 ; COPY mine k0 DB $db REPLACE ; MOVE mine $db ; RENAME mine $key",
    "DEL list ; RPUSH list k0 ; SORT list BY nosort GET $key ; SORT list ALPHA STORE $key",
    "EVAL redis.pcall('select',ARGV[1]);return{redis.pcall('keys','*'),redis.pcall('getdel','k0'),\
     redis.call('info')} 0 $db",
    "KEYS $key ; SCAN 0 MATCH $key ; SLOWLOG GET -1",
    "CLIENT LIST ID $client ; CLIENT UNBLOCK $client ; CLIENT KILL ID $client ; CLIENT KILL TYPE pubsub ; \
     CLIENT KILL USER default",
    "CLIENT TRACKING ON BCAST REDIRECT $client ; SET k0 1",
    "PUBLISH __keyspace@17__:k0 del ; CONFIG SET notify-keyspace-events Kg ; CONFIG SET slowlog-max-len 0",
    "CLIENT PAUSE 600000 ; FLUSHALL ; SCRIPT FLUSH",
];

/// The first segment of each path that a database's token may use at all. Before you add one, make sure that
/// its replies have no figures of other databases, which this test cannot recognize.
const OPEN_PATHS: &[&str] = &[
    "",
    "batch",
    "clients",
    "flush",
    "cluster",
    "command",
    "databases",
    "delete",
    "events",
    "get",
    "health",
    "kv",
    "livez",
    "openapi.json",
    "put",
    "readyz",
    "session",
    "sizes",
    "slowlog",
    "top",
    "ui",
    "uploads",
    "usage",
    "watch",
];

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

fn elements(reply: Value) -> Vec<Value> {
    if let Value::Array(elements) = reply { elements } else { Vec::new() }
}

fn words(text: &str) -> Vec<Vec<u8>> {
    text.split(' ').map(Vec::from).collect()
}

struct Attacker<'a> {
    token: Token,
    nodes: [&'a Node; 2],
    others: Vec<&'a str>,
    rng: Rng,
}

impl Attacker<'_> {
    /// Asserts that a reply to `request` says nothing about other databases.
    fn check(&self, request: &str, reply: &str) {
        let mut signs = vec![SECRET.to_owned(), SECRET_LIMIT.to_owned()];
        // Stored keys are not UTF-8, so JSON has them in Base64: the marker, database 1, 17 or 19, and the secret.
        signs.extend(["/9sBczNjcmV0", "/9sRczNjcmV0", "/9sTczNjcmV0"].map(str::to_owned));
        // The attacker sees its own databases as 0 and 3.
        for other in self.others.iter().filter(|other| !["0", "3"].contains(other)) {
            signs.extend([
                format!("db{other}:keys"),
                format!("\"number\":{other},"),
                format!("\"{other}\":"),
            ]);
        }
        let compact = reply.replace(' ', "");
        for sign in signs {
            assert!(!compact.contains(&sign), "{request} reveals {sign}: {reply}");
        }
    }

    /// Sends `commands` on a new connection, whose end also ends those that block.
    fn send(&mut self, commands: &[Vec<Vec<u8>>]) {
        let request: Vec<u8> = commands.iter().flat_map(|command| encode_command(command)).collect();
        let mut redis = self.token.connect(pick(&mut self.rng, &self.nodes));
        redis.send(&request).unwrap();
        let _ = redis.0.get_ref().shutdown(Shutdown::Write);
        let _ = redis.0.get_ref().set_read_timeout(Some(Duration::from_secs(2)));
        let mut replies = Vec::new();
        let _ = redis.0.read_to_end(&mut replies);
        self.check(&request.escape_ascii().to_string(), &String::from_utf8_lossy(&replies));
    }

    fn send_every_command(&mut self) {
        let mut redis = Redis::connect(self.nodes[0].port).unwrap();
        let table = elements(redis.call(&["COMMAND"]));
        assert!(table.len() > 200);
        for row in table.into_iter().map(elements) {
            let name = row[0].text();
            let arity: i64 = row[1].text().parse().unwrap();
            let help = elements(self.token.connect(self.nodes[0]).call(&[&name, "HELP"]));
            let lines =
                help.iter().skip(1).map(Value::text).filter(|line| line.starts_with(char::is_uppercase));
            let subcommands = lines.map(|line| format!("{name} {}", line.split(' ').next().unwrap()));
            for start in subcommands.chain([name.clone()]) {
                for attempt in 0..ATTEMPTS {
                    let extra = if arity < 0 && attempt > 0 { self.rng.below(4) } else { 0 };
                    self.send_variant(words(&start), (arity.unsigned_abs() + extra) as usize, attempt);
                }
            }
        }
    }

    /// Fills `command` up to `length` arguments, and sends it alone, in a transaction or from a script.
    fn send_variant(&mut self, mut command: Vec<Vec<u8>>, length: usize, attempt: usize) {
        let rng = &mut self.rng;
        while command.len() < length {
            let is_key = rng.below(4) < if command.len() == 1 { 3 } else { 1 };
            command.push(if is_key { pick(rng, KEYS).into() } else { pick(rng, WORDS).into() });
        }
        let select = words(&format!("SELECT {}", pick(rng, DATABASES)));
        match attempt % 4 {
            0 | 1 => self.send(&[select, command]),
            2 => self.send(&[words("MULTI"), command, words("EXEC")]),
            _ => self.send(&[[words("EVAL return(redis.call(unpack(ARGV))) 0"), command].concat()]),
        }
    }

    /// Sends well-formed commands, some of whose keys are replaced. `client` is the ID of a victim.
    fn send_valid_commands(&mut self, client: &str) {
        let mut pipelines: Vec<Vec<Vec<String>>> =
            (0..100).map(|_| generate_pipeline(&mut self.rng)).collect();
        for attack in ATTACKS.repeat(3 * ATTEMPTS) {
            pipelines.push(
                attack.split(" ; ").map(|command| command.split(' ').map(str::to_owned).collect()).collect(),
            );
        }
        for pipeline in pipelines {
            let rng = &mut self.rng;
            let mut replace = |argument: &String| match argument.as_str() {
                "$key" | "k1" | "{t}h1" | "{t}l1" => pick(rng, KEYS).to_vec(),
                "$db" => pick(rng, DATABASES).into(),
                "$client" => client.into(),
                other => other.into(),
            };
            let commands: Vec<Vec<_>> =
                pipeline.iter().map(|command| command.iter().map(&mut replace).collect()).collect();
            self.send(&commands);
        }
    }

    fn parameter(&mut self, name: &str) -> String {
        let rng = &mut self.rng;
        match name {
            "db" | "database" => pick(rng, DATABASES).to_owned(),
            "key" | "prefix" | "after" | "pattern" => percent_encode(pick(rng, KEYS)),
            "values" | "initial" => "true".to_owned(),
            "consistency" => "stale".to_owned(),
            "limit" => "100".to_owned(),
            "name" => "default".to_owned(),
            "id" => "all".to_owned(),
            _ => "0".to_owned(),
        }
    }

    fn send_every_request(&mut self) {
        let document = self.nodes[0].get("/openapi.json").json();
        for (template, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap();
                for attempt in 0..ATTEMPTS * parameters.len().max(1) {
                    let mut path = template.clone();
                    for reference in parameters {
                        let parameter = document.pointer(&reference["$ref"].as_str().unwrap()[1..]).unwrap();
                        let name = parameter["name"].as_str().unwrap();
                        let value = self.parameter(name);
                        path = path.replace(&format!("{{{name}}}"), &value);
                        let odds = if ["db", "prefix"].contains(&name) { 2 } else { 5 };
                        if parameter["in"] == "query" && attempt > 0 && self.rng.below(odds) == 0 {
                            path =
                                format!("{path}{}{name}={value}", if path.contains('?') { '&' } else { '?' });
                        }
                    }
                    let status =
                        self.request(&method.to_uppercase(), &path, operation["requestBody"].is_object());
                    let is_open = OPEN_PATHS.contains(&template.split('/').nth(1).unwrap())
                        && operation["x-role"] != "admin";
                    assert!(is_open || [400, 403].contains(&status), "{method} {path}: {status}");
                }
            }
        }
    }

    /// Sends a request, which it may ask the node to relay. Returns the status.
    fn request(&mut self, method: &str, path: &str, has_body: bool) -> u16 {
        let rng = &mut self.rng;
        let stored_key = json!({ "base64": "/9sRazA=" });
        let key = if rng.below(2) == 0 { stored_key } else { json!("k0") };
        let body = if path.starts_with("/command") {
            let commands =
                [json!(["GETDEL", key]), json!(["FLUSHDB"]), json!(["INFO"]), json!(["CONFIG", "GET", "*"])];
            json!({ "args": pick(rng, &commands.each_ref()) })
        } else {
            json!({ "ops": [{ "op": "delete", "key": key }] })
        };
        let body = body.to_string();
        let bearer = format!("Bearer {}", self.token.0);
        let target = pick(rng, &self.nodes).address();
        let numbers = pick(rng, &["Catstore-Numbers", "Other"]);
        let headers = [("Authorization", &*bearer), ("Catstore-Node", &*target), (numbers, "cluster")];
        let node = pick(rng, &self.nodes);
        let reply = node.request(method, path, &headers, has_body.then_some(body.as_bytes()));
        self.check(&format!("{method} {path}"), &reply.text());
        reply.status
    }
}

/// Returns the keys, values, versions and unfinished uploads of `databases`, and the settings of the cluster.
fn snapshot(node: &Node, databases: &[&str]) -> Vec<String> {
    let list = |database| node.get(&format!("/kv?values=true&db={database}")).assert_status(200).text();
    let mut parts: Vec<String> = databases.iter().map(list).collect();
    let count_uploads = |database| node.get(&format!("/uploads?db={database}")).json()["count"].to_string();
    parts.extend(databases.iter().map(count_uploads));
    let mut settings = node.get("/cluster").json();
    parts.extend(databases.iter().map(|database| settings["databases"][database].take().to_string()));
    parts.push(ask(&mut Redis::connect(node.port).unwrap(), &["CONFIG GET *"]));
    parts
}

/// `own` are the databases of the attacker, beginning with that of its token.
fn attack_from(own: &[&str]) {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let nodes = [node, cluster.gateway()];
    Token::issue(&cluster, "create first");
    let victim = Token::issue(&cluster, &format!("create {SECRET} --max-size {SECRET_LIMIT}B"));
    for name in ["first/3", &format!("{SECRET}/2")] {
        cluster.run(&["database", "create", name]).assert_exit(0);
    }
    let token = Token::issue(&cluster, &format!("token {} --name attacker", own[0]));
    let others = DATABASES.iter().copied().filter(|database| !own.contains(database)).collect();
    let mut attacker = Attacker { token, nodes, others, rng: Rng::from_env() };
    let mut admin = Redis::connect(node.port).unwrap();
    admin.query("CONFIG SET slowlog-log-slower-than 0 notify-keyspace-events KEA").unwrap();

    // The attacker listens in every way while the others are filled.
    let token = &attacker.token;
    for token in [token, &victim] {
        token.listen(node, "CONFIG SET notify-keyspace-events A$E");
    }
    let mut invalidations = token.connect(node);
    let redirect = format!("CLIENT TRACKING ON BCAST REDIRECT {}", ask(&mut invalidations, &["CLIENT ID"]));
    invalidations.query("SUBSCRIBE __redis__:invalidate").unwrap();
    let mut tracker = token.listen(node, &redirect);
    let listeners = [invalidations, token.listen(node, "MONITOR"), token.listen(node, "PSUBSCRIBE *")];
    let mut watch = token.watch(node, "values=true").unwrap();
    let fill = [
        "CLIENT SETNAME $",
        "SET k0 $",
        "SET $ $",
        "RPUSH l0 $",
        "HSET h0 $ $",
        "PUBLISH $ $",
        "EVAL return'$' 0",
    ]
    .map(|command| command.replace('$', SECRET));
    for database in &attacker.others {
        admin.call(&["SELECT", database]);
        admin.pipeline(&fill);
        let first_part = format!("/kv/{SECRET}?db={database}&upload=u&part=0");
        assert!(node.request("PUT", &first_part, &[], Some(b"x")).status < 300);
    }
    let mut owner = victim.connect(node);
    for number in ["2", "0"] {
        owner.call(&["SELECT", number]);
        owner.pipeline(&fill);
    }
    tracker.query("SET finished 1").unwrap();
    for mut listener in listeners {
        let mut text = String::new();
        while !text.contains("finished") {
            text = listener.read().unwrap().text();
            attacker.check("listening", &text);
        }
    }
    assert_eq!(watch.next_event().key(), Some("finished"));

    // A guess at a name gets the same answer whether it is right or wrong.
    let guess = |name: &str| token.get(node, &format!("/kv?db={name}")).text().replace(name, "");
    assert_eq!(guess(SECRET), guess("absent"));
    assert_eq!(guess(&format!("{SECRET}/2")), guess(&format!("{SECRET}/3")));

    let digest = ask(&mut owner, &["SCRIPT LOAD return(1)"]);
    let mut subscriber = victim.listen(node, &format!("SUBSCRIBE {SECRET}"));
    subscriber.query("PSUBSCRIBE *").unwrap();
    let mut blocked = victim.connect(node);
    let client = ask(&mut blocked, &["CLIENT ID"]);
    blocked.send(&encode_command(&["BLPOP", "jobs", "0"])).unwrap();
    let before = snapshot(node, &attacker.others);

    // The requests come first, while the reports still have the others' activity.
    attacker.send_every_request();
    attacker.send_valid_commands(&client);
    attacker.send_every_command();

    assert_eq!(snapshot(node, &attacker.others), before);
    assert_eq!(owner.call(&["EVALSHA", &digest, "0"]), Value::Integer(1));
    owner.query("PUBLISH last word").unwrap();
    assert_eq!(subscriber.read().unwrap().text(), "pmessage * last word");
    owner.query("LPUSH jobs 1").unwrap();
    assert_eq!(blocked.read().unwrap().text(), "jobs 1");
}

#[test]
#[ignore = "make test-all"]
fn a_token_reaches_nothing_of_another_database() {
    attack_from(&["16", "18"]);
}

/// The names of database 0 are stored keys, so it can spell those of every other database.
#[test]
#[ignore = "make test-all"]
fn a_token_of_database_0_reaches_nothing_of_another_database() {
    attack_from(&["0"]);
}
