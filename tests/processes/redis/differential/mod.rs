//! Sends the same random commands, transactions and pipelines to catstore and to a current Redis, and compares
//! the replies and the resulting data. `CATSTORE_DIFFERENTIAL_STEPS` sets the length of a run.

mod replies;
mod script_values;

use catstore_harness::random_commands::{
    BEGIN_COMMANDS, BITMAP_KEYS, CONTROL_COMMANDS, Command, DATABASES, FAMILIES, FLUSH_COMMANDS, HASH_KEYS,
    KEYS, KEYSPACE_COMMANDS, LARGE_COMMANDS, LIST_KEYS, SET_KEYS, SORTED_SET_KEYS, STREAM_KEYS,
    SUBSCRIBER_COMMANDS, WATCH_COMMANDS, expand, family, generate, generate_pipeline,
};
use catstore_harness::redis_client::{Redis, current_redis, encode_command, start_redis_server};
use catstore_harness::{ChildGuard, Cluster, Rng};
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io::{BufRead as _, Read as _};

/// The commands that have no template, and why.
const EXCEPTIONS: &[(&str, &str)] = &[
    (
        "CLUSTER COMMAND CONFIG INFO LATENCY LOLWUT MEMORY MONITOR ROLE SLOWLOG WAIT WAITAOF",
        "the reply describes the server",
    ),
    ("BGSAVE LASTSAVE PSYNC REPLCONF SAVE SYNC", "it concerns the files of the server"),
    ("ACL AUTH CLIENT HELLO QUIT RESET", "it manages the connection"),
    ("ASKING READONLY READWRITE", "it needs the cluster port"),
];

/// The fields of `XINFO` whose values are times or details of the encoding, and those that Redis 7.4 lacks.
const UNSTABLE_FIELDS: &str = "idle inactive seen-time active-time radix-tree-keys radix-tree-nodes";
const NEWER_FIELDS: &str =
    "idmp-duration idmp-maxsize pids-tracked iids-tracked iids-added iids-duplicates nacked-count";

/// A RESP2 or RESP3 value with its type byte. Unlike a client library, this preserves the exact type.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Frame {
    Scalar(char, Vec<u8>),
    /// The elements of a map alternate between keys and values.
    Aggregate(char, Vec<Frame>),
}

impl Frame {
    fn read(connection: &mut Redis) -> Frame {
        let mut line = Vec::new();
        connection.0.read_until(b'\n', &mut line).expect("the server replies");
        let (kind, text) = line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first).expect("a complete line");
        match (char::from(*kind), String::from_utf8_lossy(text).parse::<usize>()) {
            (kind @ ('$' | '='), Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                connection.0.read_exact(&mut bytes).unwrap();
                bytes.truncate(length);
                Frame::Scalar(kind, bytes)
            }
            (kind @ ('*' | '~' | '>' | '%'), Ok(length)) => {
                let length = if kind == '%' { 2 * length } else { length };
                Frame::Aggregate(kind, (0..length).map(|_| Frame::read(connection)).collect())
            }
            // The length of a RESP2 null is negative, and it must not be mistaken for a string.
            ('$' | '*', Err(_)) => Frame::Scalar('_', vec![*kind]),
            (kind, _) => Frame::Scalar(kind, text.to_vec()),
        }
    }

    fn items(&self) -> &[Frame] {
        if let Frame::Aggregate(_, items) = self { items } else { &[] }
    }

    fn integer(&self) -> Option<i64> {
        if let Frame::Scalar(':', text) = self { String::from_utf8_lossy(text).parse().ok() } else { None }
    }

    fn is(&self, text: &str) -> bool {
        matches!(self, Frame::Scalar(_, bytes) if bytes == text.as_bytes())
    }

    fn map_scalars(&self, map: &impl Fn(char, &[u8]) -> Vec<u8>) -> Frame {
        match self {
            Frame::Scalar(kind, bytes) => Frame::Scalar(*kind, map(*kind, bytes)),
            Frame::Aggregate(kind, items) => {
                Frame::Aggregate(*kind, items.iter().map(|item| item.map_scalars(map)).collect())
            }
        }
    }

    /// Sorts an aggregate, treating each group of `width` consecutive elements as a unit.
    fn sorted(&self, width: usize) -> Frame {
        let Frame::Aggregate(kind, items) = self else { return self.clone() };
        let mut runs: Vec<&[Frame]> = items.chunks(width).collect();
        runs.sort();
        Frame::Aggregate(*kind, runs.concat())
    }

    /// Removes timing fields and encoding details from an `XINFO` or `XPENDING` reply.
    fn without_times(&self) -> Frame {
        let Frame::Aggregate(kind, items) = self else { return self.clone() };
        let is_unstable = |index: usize| match &items[..] {
            // A pending entry, with or without its consumer.
            [.., Frame::Scalar(':', _), Frame::Scalar(':', _)] => index + 2 == items.len(),
            _ => {
                let mut fields = UNSTABLE_FIELDS.split(' ').chain(NEWER_FIELDS.split(' '));
                NEWER_FIELDS.split(' ').any(|field| items[index].is(field))
                    || fields.any(|field| index > 0 && items[index - 1].is(field))
            }
        };
        let kept = (0..items.len()).filter(|index| !is_unstable(*index));
        Frame::Aggregate(*kind, kept.map(|index| items[index].without_times()).collect())
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Frame::Scalar(kind, bytes) if bytes.len() > 200 => {
                write!(formatter, "{kind}{}... ({} bytes)", bytes[..20].escape_ascii(), bytes.len())
            }
            Frame::Scalar(kind, bytes) => write!(formatter, "{kind}{}", bytes.escape_ascii()),
            Frame::Aggregate(kind, items) => write!(formatter, "{kind}{items:?}"),
        }
    }
}

/// Normalizes the parts of a reply that may differ between two correct servers: random choices, times and
/// unspecified ordering.
fn normalize(command: &[String], reply: &Frame) -> Frame {
    let has = |argument: &str| command.iter().any(|candidate| candidate == argument);
    let shape =
        || reply.map_scalars(&|kind, bytes| if "$,".contains(kind) { Vec::new() } else { bytes.into() });
    if has("random") {
        return shape();
    }
    match (&command[0][..], reply) {
        ("TIME" | "RANDOMKEY", _) => shape(),
        // No collection has 1,000 elements, so a count of 1,000 returns all of them.
        ("HRANDFIELD" | "SRANDMEMBER" | "ZRANDMEMBER", _) if !has("1000") => shape(),
        ("HRANDFIELD" | "ZRANDMEMBER", _) => {
            let is_flat = reply.items().iter().all(|item| item.items().is_empty());
            reply.sorted(if command.len() == 4 && is_flat { 2 } else { 1 })
        }
        ("HGETALL", _) => reply.sorted(2),
        (
            "KEYS" | "HKEYS" | "HVALS" | "SMEMBERS" | "SPOP" | "SRANDMEMBER" | "SUNION" | "SINTER" | "SDIFF",
            _,
        ) => reply.sorted(1),
        ("FUNCTION", _) if has("LIST") => reply.sorted(1),
        ("PUBSUB", _) if has("CHANNELS") => reply.sorted(1),
        // Redis keeps the order only of a sorted set that has always been small.
        ("ZSCAN", _) if has("kept") => reply.clone(),
        (name @ ("SCAN" | "SSCAN" | "HSCAN" | "ZSCAN"), Frame::Aggregate(kind, items)) => {
            let width = if name.starts_with('S') || has("NOVALUES") { 1 } else { 2 };
            Frame::Aggregate(*kind, items.iter().map(|item| item.sorted(width)).collect())
        }
        // Redis converts 2^63 to an integer with a C cast, whose result depends on the CPU.
        ("EVAL" | "EVAL_RO" | "FCALL", _) => reply.map_scalars(&|kind, bytes| match (kind, bytes) {
            (':', b"-9223372036854775808") => i64::MAX.to_string().into(),
            _ => bytes.into(),
        }),
        // In units of 1,000 seconds. The templates use multiples of that.
        (name @ ("HTTL" | "HEXPIRETIME" | "HPTTL" | "HPEXPIRETIME"), Frame::Aggregate(kind, times)) => {
            let unit = if name.starts_with("HP") { 1_000_000 } else { 1000 };
            let round = |time: &Frame| match time.integer() {
                Some(time @ 0..) => Frame::Scalar(':', ((time + unit / 2) / unit).to_string().into()),
                _ => time.clone(),
            };
            Frame::Aggregate(*kind, times.iter().map(round).collect())
        }
        ("XINFO" | "XPENDING", _) => reply.without_times(),
        _ => reply.clone(),
    }
}

fn agree(command: &[String], ours: &Frame, theirs: &Frame) -> bool {
    const LCS_TOO_LARGE: &str =
        "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
    const REWORDED: &str = "DELEX HEXPIRE HEXPIREAT HEXPIRETIME HGETDEL HGETEX HPERSIST HPEXPIRE HPEXPIREAT \
        HPEXPIRETIME \
                            HPTTL HSETEX HTTL";
    let is_error = |reply: &Frame| matches!(reply, Frame::Scalar('-', _));
    match (&command[0][..], ours.integer(), theirs.integer()) {
        ("TTL" | "EXPIRETIME", Some(ours @ 0..), Some(theirs @ 0..)) => ours.abs_diff(theirs) <= 60,
        ("PTTL" | "PEXPIRETIME", Some(ours @ 0..), Some(theirs @ 0..)) => ours.abs_diff(theirs) <= 60_000,
        // catstore needs a bit for each cell of the table, and Redis four bytes, so Redis gives up sooner.
        ("LCS", ..) if theirs.is(LCS_TOO_LARGE) => !is_error(ours),
        // Redis 8 has changed the order and the words of their checks.
        (name, ..) if REWORDED.split(' ').any(|known| known == name) && is_error(ours) => is_error(theirs),
        _ => ours == theirs || normalize(command, ours) == normalize(command, theirs),
    }
}

/// Returns a description of the first pair of replies that disagree.
fn first_difference(pipeline: &[Command], ours: &[Frame], theirs: &[Frame]) -> Option<String> {
    let mut queued = Vec::new();
    for ((command, ours), theirs) in pipeline.iter().zip(ours).zip(theirs) {
        match (&command[0][..], ours, theirs) {
            ("EXEC", Frame::Aggregate('*', ours), Frame::Aggregate('*', theirs))
                if ours.len() == theirs.len() =>
            {
                if let Some(difference) = first_difference(&queued, ours, theirs) {
                    return Some(difference);
                }
            }
            _ => {
                if !agree(command, ours, theirs) {
                    return Some(format!(
                        "{}: catstore replied {ours:?}, Redis replied {theirs:?}",
                        show(command)
                    ));
                }
            }
        }
        if matches!(&command[0][..], "EXEC" | "DISCARD") {
            queued.clear();
        } else if theirs.is("QUEUED") {
            queued.push(command.clone());
        }
    }
    None
}

fn show(command: &[String]) -> String {
    command.iter().map(|argument| format!("'{argument:.70}'")).collect::<Vec<_>>().join(" ")
}

/// Returns commands that read all the data.
fn dump() -> Vec<Command> {
    let mut commands = vec![vec!["FUNCTION", "LIST", "WITHCODE"]];
    for database in DATABASES {
        commands.extend([vec!["SELECT", database], vec!["KEYS", "*"]]);
        commands.extend(STREAM_KEYS.map(|key| vec!["XINFO", "STREAM", key, "FULL", "COUNT", "0"]));
        commands.extend(BITMAP_KEYS.iter().chain(&["float"]).map(|key| vec!["GET", key]));
        commands.extend(KEYS.iter().flat_map(|key| [vec!["GET", key], vec!["EXPIRETIME", key]]));
        for key in KEYS.iter().chain(&LIST_KEYS).chain(&SORTED_SET_KEYS).chain(&["lex"]) {
            commands.extend([vec!["LRANGE", key, "0", "-1"], vec!["ZRANGE", key, "0", "-1", "WITHSCORES"]]);
        }
        for key in KEYS.iter().chain(&HASH_KEYS).chain(&SET_KEYS) {
            commands.extend(["HGETALL", "SMEMBERS", "EXPIRETIME"].map(|name| vec![name, key]));
            commands.push(vec!["HEXPIRETIME", key, "FIELDS", "7", "", "a", "b", "ab", "1", "-2", "10"]);
        }
    }
    commands.into_iter().map(|command| command.into_iter().map(str::to_owned).collect()).collect()
}

/// A cluster and a Redis server.
struct Servers {
    cluster: Cluster,
    /// The token of a database with two numbers, if the clients use one.
    token: Option<String>,
    redis_port: u16,
    _redis: ChildGuard,
}

impl Servers {
    fn start() -> Option<Servers> {
        let program = current_redis()?;
        // Some scripts take seconds of CPU time, and much longer on a busy machine.
        let cluster = Cluster::start_with(&["--max-transaction-time", "60s"]);
        let (redis, redis_port) = start_redis_server(&cluster.env, &program, &["--hz", "100"]);
        Some(Servers { cluster, token: None, redis_port, _redis: redis })
    }

    /// Like [`Servers::start`], but the clients get a database, whose numbers are not those of the cluster.
    fn start_with_token() -> Option<Servers> {
        let servers = Servers::start()?;
        servers.cluster.gateway();
        let created = servers.cluster.run(&["database", "create", "shop", "--json"]).assert_exit(0).json();
        servers.cluster.run(&["database", "create", "shop/1"]).assert_exit(0);
        Redis::connect(servers.cluster.server.port).unwrap().pipeline(&["SET k0 other", "COPY k0 k1 DB 1"]);
        Some(Servers { token: created["token"].as_str().map(str::to_owned), ..servers })
    }

    /// Connects to the node on `port` and to Redis.
    fn connect(&self, port: u16, protocol: &str) -> Client {
        let [mut ours, theirs] = [port, self.redis_port].map(|port| Redis::connect(port).unwrap());
        if let Some(token) = &self.token {
            assert_eq!(ours.call(&["AUTH", token]).text(), "OK");
        }
        let mut client = Client { ours, theirs };
        client.send(&[vec!["HELLO".into(), protocol.into()]]);
        client
    }
}

/// A connection to each server.
struct Client {
    ours: Redis,
    theirs: Redis,
}

impl Client {
    /// Sends `pipeline` to both servers. Returns the replies from catstore, followed by those from Redis.
    fn send(&mut self, pipeline: &[Command]) -> [Vec<Frame>; 2] {
        let bytes: Vec<u8> = pipeline.iter().flat_map(|command| encode_command(command)).collect();
        self.ours.send(&bytes).and_then(|()| self.theirs.send(&bytes)).unwrap();
        [&mut self.ours, &mut self.theirs]
            .map(|server| pipeline.iter().map(|_| Frame::read(server)).collect())
    }

    /// Reads all the messages that Redis has delivered, and then reads the same number of messages from catstore.
    /// An extra message from catstore is later read as a reply, which then fails the comparison.
    fn receive_messages(&mut self) -> [Vec<Frame>; 2] {
        self.theirs.send(&encode_command(&["PING", "end"])).unwrap();
        let theirs: Vec<Frame> = std::iter::repeat_with(|| Frame::read(&mut self.theirs))
            .take_while(|frame| !frame.items().last().unwrap_or(frame).is("end"))
            .collect();
        [theirs.iter().map(|_| Frame::read(&mut self.ours)).collect(), theirs]
    }
}

fn compare_random_commands(servers: Option<Servers>, protocol: &str) {
    const SUBSCRIBER: usize = 2;
    let Some(servers) = servers else { return };
    let worker = servers.cluster.server.port;
    let gateway = servers.cluster.gateway().port;
    // The commands of two clients are interleaved, so that each client modifies keys that the other is watching.
    // One of them connects through the gateway, which forwards its commands.
    let mut clients = [worker, gateway, worker].map(|port| servers.connect(port, protocol));
    let steps = std::env::var("CATSTORE_DIFFERENTIAL_STEPS").map_or(1000, |steps| steps.parse().unwrap());
    let mut rng = Rng::from_env();
    let mut history = VecDeque::new();
    for step in 1..=steps {
        let client = rng.below(2) as usize;
        let (client, pipeline) = if step == steps || step % 100 == 0 {
            (client, dump())
        } else if step % 100 == 1 {
            // Unlike in Redis, a flush can abort a transaction that watches a missing key.
            for client in &mut clients[..SUBSCRIBER] {
                client.send(&[vec!["UNWATCH".into()]]);
            }
            (client, generate(&mut rng, FLUSH_COMMANDS))
        } else if step % 10 == 5 {
            (SUBSCRIBER, generate(&mut rng, SUBSCRIBER_COMMANDS))
        } else {
            (client, generate_pipeline(&mut rng))
        };
        if client == SUBSCRIBER {
            let [ours, theirs] = clients[client].receive_messages();
            assert_eq!(ours, theirs, "step {step}: the messages differ\n{}", Vec::from(history).join("\n"));
        }
        let [ours, theirs] = clients[client].send(&pipeline);
        for (command, reply) in pipeline.iter().zip(&theirs) {
            history.push_back(format!("client {client}: {} -> {:.100}", show(command), format!("{reply:?}")));
        }
        history.drain(..history.len().saturating_sub(1000));
        if let Some(difference) = first_difference(&pipeline, &ours, &theirs) {
            panic!("{}\nstep {step}: {difference}", Vec::from(history).join("\n"));
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn random_commands_get_the_same_replies_as_from_redis_in_resp2() {
    compare_random_commands(Servers::start(), "2");
}

#[test]
#[ignore = "make test-all"]
fn random_commands_get_the_same_replies_as_from_redis_in_resp3() {
    compare_random_commands(Servers::start(), "3");
}

#[test]
#[ignore = "make test-all"]
fn token_of_a_database_gets_the_same_replies_as_from_redis() {
    compare_random_commands(Servers::start_with_token(), "2");
}

/// Cases that random commands reach only once in many runs.
#[test]
#[ignore = "make test-all"]
fn rare_cases_get_the_same_replies_as_from_redis() {
    let Some(servers) = Servers::start() else { return };
    let mut rng = Rng::from_env();
    let mut client = servers.connect(servers.cluster.server.port, "2");
    let differences = [
        "ZADD z 0 a 2 b ; ZCOUNT z (\0 2\0x ; ZADD z 1\0 c",
        "XGROUP CREATE x g 0 MKSTREAM ; XSETID x 3 MAXDELETEDID 2 ; XSETID x 1 ; EVAL $copy 2 x y ; XINFO STREAM y",
        "RPUSH huge 1e999 ; SORT huge",
    ]
    .map(|template| {
        let pipeline = generate(&mut rng, &[template]);
        let [ours, theirs] = client.send(&pipeline);
        first_difference(&pipeline, &ours, &theirs)
    });
    assert!(differences.iter().all(Option::is_none), "{differences:#?}");
}

/// Among all random commands, an entry is rarely pending in one group and acknowledged in another.
#[test]
#[ignore = "make test-all"]
fn referenced_stream_entries_are_removed_as_in_redis() {
    const ROUND: &str = "DEL x ; EVAL $append 1 x 40 v ; XGROUP CREATE x a 0 ; XGROUP CREATE x b 0|$ ; \
        XREADGROUP GROUP a c COUNT 3|30|40 STREAMS x > ; XREADGROUP GROUP b c COUNT 9|40 STREAMS x > ; \
        XACK x a ~$entry ; XACK x b ~$entry ; XDEL x $entry ; \
        XACKDEL x a|b KEEPREF|DELREF|ACKED IDS 3 $id $entry $entry ; \
        XDELEX x KEEPREF|DELREF|ACKED IDS 3 $id $entry $entry ; \
        XTRIM x MAXLEN+0|MAXLEN+25|MAXLEN+35|MINID+$entry DELREF|ACKED|ACKED ; XINFO STREAM x FULL COUNT 0";
    let Some(servers) = Servers::start() else { return };
    let mut rng = Rng::from_env();
    let mut client = servers.connect(servers.cluster.server.port, "2");
    for _ in 0..100 {
        let pipeline = generate(&mut rng, &[ROUND]);
        let [ours, theirs] = client.send(&pipeline);
        assert_eq!(first_difference(&pipeline, &ours, &theirs), None);
    }
}

#[test]
#[ignore = "make test-all"]
fn random_commands_cause_the_same_notifications_as_in_redis() {
    compare_notifications(Servers::start());
}

#[test]
#[ignore = "make test-all"]
fn token_of_a_database_gets_the_same_notifications_as_from_redis() {
    compare_notifications(Servers::start_with_token());
}

fn compare_notifications(servers: Option<Servers>) {
    let Some(servers) = servers else { return };
    let mut rng = Rng::from_env();
    let [mut client, mut subscriber] =
        [&servers.cluster.server, servers.cluster.gateway()].map(|node| servers.connect(node.port, "2"));
    subscriber.send(&[expand(&mut rng, "PSUBSCRIBE __keyevent@*")]);
    client.send(&[expand(&mut rng, "CONFIG SET notify-keyspace-events EA")]);
    let steps = std::env::var("CATSTORE_DIFFERENTIAL_STEPS").map_or(1000, |steps| steps.parse().unwrap());
    for step in 0..steps {
        let templates = match step % 100 {
            99 => FLUSH_COMMANDS,
            30 | 60 => &["SELECT $db"],
            _ => family(&mut rng),
        };
        // Notifications are in order within one number.
        let ends = generate(
            &mut rng,
            &["EVAL for\ti=0,1\tdo\tredis.call('select',i)redis.call('set','end',1)end 0"],
        );
        let pipeline = [generate(&mut rng, templates), ends].concat();
        client.send(&pipeline);
        let [ours, theirs] = [&mut subscriber.ours, &mut subscriber.theirs].map(|server| {
            let messages = std::iter::repeat_with(|| Frame::read(server).items()[2..].to_vec());
            let mut ends = 0;
            let until_ends = messages.take_while(|message| {
                ends += usize::from(message[1].is("end"));
                ends < DATABASES.len()
            });
            let mut messages: Vec<_> = until_ends.filter(|message| !message[1].is("end")).collect();
            messages.sort_by_key(|message| format!("{:?}", message[0]).contains("@1__"));
            // Redis reports the TTL of each key before the key, and Valkey after it, as for `SET`.
            if pipeline[0][0] == "MSETEX" {
                messages.sort();
            }
            messages
        });
        // Redis does not report that a `BITFIELD` has padded a string, if all of its operations fail.
        if pipeline[0].iter().any(|argument| argument == "FAIL") {
            continue;
        }
        assert_eq!(
            ours,
            theirs,
            "step {step}: {}",
            pipeline.iter().map(|command| show(command)).collect::<Vec<_>>().join("; ")
        );
    }
}

#[test]
#[ignore = "make test-all"]
fn large_collections_get_the_same_replies_as_from_redis() {
    let _turn = catstore_harness::heavy_test();
    let Some(servers) = Servers::start() else { return };
    let mut rng = Rng::from_env();
    let mut clients = [(&servers.cluster.server, "2"), (servers.cluster.gateway(), "3")]
        .map(|(node, protocol)| servers.connect(node.port, protocol));
    let steps = std::env::var("CATSTORE_DIFFERENTIAL_STEPS").map_or(1000, |steps| steps.parse().unwrap());
    // One transaction that spans entries, and a reply that is streamed.
    let fill = ["RPUSH".to_owned(), "l".into()]
        .into_iter()
        .chain((0..30_000).map(|number| format!("{number:0200}")));
    let read = expand(&mut rng, "LRANGE l 0 -1");
    let mut pipeline = vec![fill.collect(), read.clone()];
    for step in 0..steps {
        let [ours, theirs] = clients[step % 2].send(&pipeline);
        let difference = first_difference(&pipeline, &ours, &theirs);
        assert!(difference.is_none(), "step {step}: {:.3000}", difference.unwrap());
        pipeline = match step {
            0 => vec![read.clone(), expand(&mut rng, "LTRIM l 100 2000")],
            _ => generate(&mut rng, LARGE_COMMANDS),
        };
    }
    servers.cluster.run(&["verify"]).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn listpack_keeps_the_same_order_as_in_redis() {
    let Some(servers) = Servers::start() else { return };
    let mut rng = Rng::from_env();
    let mut client = servers.connect(servers.cluster.server.port, "2");
    // There are enough deletions to move the rows to a new table, and finally the hash is as large as it can be.
    for step in 0..=40 {
        let set = |field| format!("HSET h {field:064} {step:064}");
        let mut commands: Vec<String> = (0..10 * step)
            .flat_map(|_| [format!("HDEL h {:064}", rng.below(512)), set(rng.below(512))])
            .collect();
        commands.extend((0..if step == 40 { 512 } else { 3 }).map(set));
        commands.extend(
            ["HGETALL h", "HSCAN h 0 COUNT 1", "COPY h copy REPLACE", "HKEYS copy"].map(String::from),
        );
        let pipeline: Vec<Command> = commands.iter().map(|command| expand(&mut rng, command)).collect();
        let [ours, theirs] = client.send(&pipeline);
        assert!(ours == theirs, "step {step}");
    }
}

#[test]
#[ignore = "make test-all"]
fn valid_commands_have_the_same_keys_and_flags_as_in_redis() {
    let Some(servers) = Servers::start() else { return };
    let mut rng = Rng::from_env();
    let mut client = servers.connect(servers.cluster.server.port, "3");
    for template in FAMILIES.iter().copied().flatten().flat_map(|template| [*template; 10]) {
        for command in generate(&mut rng, &[template]) {
            let query = [expand(&mut rng, "COMMAND GETKEYSANDFLAGS"), command.clone()].concat();
            let [ours, theirs] = client.send(&[query, command.clone()]);
            let is_valid = !theirs.iter().any(|reply| matches!(reply, Frame::Scalar('-', _)));
            assert!(!is_valid || ours[0] == theirs[0], "{}: {ours:?}, not {theirs:?}", show(&command));
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn every_command_has_a_template_and_the_same_arity_as_in_redis() {
    let others = [
        KEYSPACE_COMMANDS,
        SUBSCRIBER_COMMANDS,
        CONTROL_COMMANDS,
        WATCH_COMMANDS,
        BEGIN_COMMANDS,
        FLUSH_COMMANDS,
    ];
    let templates = FAMILIES.iter().chain(&others).flat_map(|templates| templates.iter());
    let compared: BTreeSet<&str> = templates
        .flat_map(|template| template.split(" ; "))
        .flat_map(|command| command.split(' ').next().unwrap().split('|'))
        .map(|choice| choice.split('+').next().unwrap())
        .collect();
    let exceptions: BTreeSet<&str> = EXCEPTIONS.iter().flat_map(|(names, _)| names.split(' ')).collect();

    let Some(servers) = Servers::start() else { return };
    let mut client = servers.connect(servers.cluster.server.port, "2");
    let [ours, _] = client.send(&[vec!["COMMAND".into(), "LIST".into()]]);
    let names =
        ours[0].items().iter().map(|name| format!("{name:?}")[1..].to_uppercase()).collect::<Vec<_>>();
    let remaining: BTreeSet<&str> =
        names.iter().map(String::as_str).filter(|name| !compared.contains(name)).collect();
    assert_eq!(remaining, exceptions, "each command needs either a template or an entry in EXCEPTIONS");

    for name in compared {
        let replies = client.send(&[vec!["COMMAND".into(), "INFO".into(), name.into()]]);
        let [ours, theirs] = replies.map(|replies| replies[0].items()[0].items().get(1).cloned());
        assert_eq!(ours, theirs, "the arity of {name}");
    }
}
