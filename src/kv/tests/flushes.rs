use super::*;
use crate::kv::migration::Step;
use crate::store::doubles::SeededRng;
use bytes::Bytes;

const DATABASES: [u8; 2] = [0, 7];

fn parse(database: u8, line: &str) -> Command {
    let arguments: Vec<_> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    let Ok(ScriptCall::Command { command, .. }) = parse_script_call(database, Default::default(), &arguments)
    else {
        panic!("{line:.80}")
    };
    command
}

fn names(group: &mut Group, database: u8) -> Vec<Blob> {
    let prefix = crate::api::slots::database_prefix(database).into();
    let query = ListQuery { prefix, limit: 100, ..ListQuery::default() };
    let Reply::Page(page) = group.run(KeyspaceCommand::List(query)) else { panic!() };
    page.entries.into_iter().map(|entry| entry.key).collect()
}

/// One group flushes, and is swept at random. Another deletes the same keys one by one. No reply may differ.
#[test]
fn flush_looks_like_deleting_every_key() {
    let members: String = (0..200).map(|number| format!(" m{number}")).collect();
    let lines = [
        "SET A v",
        "SET A v PX 900",
        "SET A v NX",
        "APPEND A x",
        "GET A",
        "DEL A",
        "EXISTS A B",
        "PTTL A",
        "PERSIST A",
        "RENAME A B",
        "COPY A B",
        "MOVE A 0",
        "MOVE A 7",
        "RPUSH A x",
        "LLEN A",
        "SCARD A",
        "TYPE A",
        "HLEN A",
        "HSETEX A PX 700 FIELDS 1 f v",
        "HSET A g v",
        &format!("SADD A{members}"),
        "SETRANGE A 300000 x",
        "FLUSHDB",
    ];
    let first: u64 = std::env::var("CATSTORE_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut random = SeededRng::new(first);
    let mut flushing = Group::with_config(Config { step_rows: 2, ..Config::default() });
    let mut deleting = Group::new();
    for round in 0..500 {
        let mut commands = [Vec::new(), Vec::new()];
        for _ in 0..=random.up_to(3) {
            let database = DATABASES[random.up_to(1)];
            let [a, b] = [(); 2].map(|()| format!(" k{}", random.up_to(4)));
            let line = lines[random.up_to(lines.len() - 1)].replace(" A", &a).replace(" B", &b);
            if line == format!("MOVE{a} {database}") || line == format!("COPY{a}{a}") {
                continue;
            }
            commands[0].push(parse(database, &line));
            commands[1].push(parse(database, &line.replace("FLUSHDB", "DEL k0 k1 k2 k3 k4")));
        }
        let actual = flushing.multi(commands[0].clone()).unwrap();
        let expected = deleting.multi(commands[1].clone()).unwrap();
        for ((command, actual), expected) in commands[0].iter().zip(actual).zip(expected) {
            let context = format!("round {round} of seed {first}: {command:?}");
            // The two groups use different versions.
            match (actual, expected) {
                _ if matches!(command, Command::Keyspace(_)) => {}
                (Reply::Stored { created: actual, .. }, Reply::Stored { created: expected, .. }) => {
                    assert_eq!(actual, expected, "{context}")
                }
                (Reply::Value(_), Reply::Value(_))
                | (Reply::Streamed(_), Reply::Streamed(_))
                | (Reply::ConditionFailed { .. }, Reply::ConditionFailed { .. }) => {}
                (actual, expected) => assert_eq!(actual, expected, "{context}"),
            }
        }

        let elapsed = random.up_to(100) as u64;
        flushing.clock += elapsed;
        deleting.clock += elapsed;
        for database in DATABASES {
            if random.up_to(5) == 0 {
                flushing.run(InternalCommand::CleanDatabase { database, payer: database });
            }
            assert_eq!(
                names(&mut flushing, database),
                names(&mut deleting, database),
                "round {round} of seed {first}"
            );
        }
        flushing.check_counts();
    }

    // Nothing is left of the keys, their members and the floors.
    flushing.run(KeyspaceCommand::flush(Databases::ALL));
    for _ in 0..100 {
        flushing.clean_up_after(1000);
    }
    let published = flushing.machine.publish();
    assert_eq!((published.counters.keys, published.counters.unreferenced), (0, 0));
    assert!(published.control.floors.is_empty());
    flushing.check_counts();
    let rows = flushing.rows();
    let left = rows.keys().filter(|row| keys::slot_of(row).is_some());
    let kinds = Vec::from_iter(left.map(|row| keys::kind_of(row).unwrap().name));
    assert!(kinds.iter().all(|kind| *kind == "key count"), "{kinds:?}");
}

#[test]
fn flush_follows_a_transaction_that_has_overwritten_its_own_writes_in_one_batch() {
    let mut group = Group::new();
    group.run(parse(7, "SET cached v"));
    let overwriting = Transaction::atomic((0..5).map(|_| set("job", vec![b'v'; 300])));
    let response = group.submit(&pipeline([overwriting, Transaction::single(parse(7, "FLUSHDB"))]));
    assert!(matches!(response.results[..], [Ok(_), Ok(_)]), "{:?}", response.results);
    assert!(names(&mut group, 7).is_empty());
}

#[test]
fn flush_writes_as_much_for_many_keys_as_for_one() {
    let mut group = Group::new();
    group.multi((0..2000).map(|number| parse(7, &format!("SET {number} v")))).unwrap();
    group.run(KeyspaceCommand::flush(Databases::only(7)));
    assert!(group.entry_bytes < 400, "{}", group.entry_bytes);
    assert_eq!(group.machine.publish().databases.get(7).keys, 0);
}

#[test]
fn flush_spares_the_slots_that_the_same_command_has_emptied_elsewhere() {
    let mut group = Group::new();
    group.multi(DATABASES.map(|database| parse(database, "SET later v"))).unwrap();
    let emptied = crate::api::slots::database_slots(7);
    group.run(KeyspaceCommand::Flush(Box::new(crate::kv::FlushQuery { databases: Databases::ALL, emptied })));
    assert_eq!(DATABASES.map(|database| names(&mut group, database).len()), [0, 1]);
}

#[test]
fn watch_notices_a_key_that_was_created_and_flushed_even_after_the_sweep() {
    let mut group = Group::new();
    let absent = group.watch("a");
    let untouched = group.watch("b");
    group.run(set("a", "1"));
    group.run(KeyspaceCommand::flush(Databases::ALL));
    for _ in 0..2 {
        assert!(!group.holds(&absent) && group.holds(&untouched));
        group.clean_up_after(1000);
    }
}

#[test]
fn slots_are_frozen_only_after_the_sweep() {
    let mut group = Group::with_config(Config { step_rows: 5, ..Config::default() });
    group.multi((0..20).map(|number| set(&number.to_string(), "v"))).unwrap();
    group.run(migrate(Step::Begin { id: 1, slots: SlotSet::all(), to: 1 }));
    group.run(KeyspaceCommand::flush(Databases::ALL));
    while !group.machine.publish().control.migrations.has_frozen_slots() {
        group.run(migrate(Step::Freeze(1)));
    }
    assert_eq!(group.machine.publish().counters.keys, 0);
    let flush = group.submit(&Request::internal(KeyspaceCommand::flush(Databases::ALL)));
    assert!(matches!(flush.stop, Some(Stop::Retry(_))));
}
