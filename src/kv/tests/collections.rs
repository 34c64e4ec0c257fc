//! Tests for the life cycle of collections, covering their rows, counters and space usage.

use super::bounded_work::command;
use super::*;
use std::collections::BTreeSet;

fn members(count: usize) -> Vec<Blob> {
    (0..count).map(|number| format!("member {number}").into()).collect()
}

fn add(name: &str, count: usize) -> Command {
    SetCommand::Add { key: key(name), members: members(count) }.into()
}

/// Returns a command that fills a hash with values large enough to be stored in the value log.
fn fill_hash(name: &str, count: usize) -> Command {
    let pairs = members(count).into_iter().map(|field| (field, vec![7; 600].into())).collect();
    HashCommand::Set { key: key(name), pairs, reply_ok: false }.into()
}

/// Returns a command that fills a list, in which every tenth element has an overflow row.
fn fill_list(name: &str, count: usize) -> Command {
    let elements: String =
        (0..count).map(|number| "x".repeat(if number % 10 == 0 { 600 } else { 20 }) + " ").collect();
    command(&format!("RPUSH {name} {elements}"))
}

fn fill_sorted_set(name: &str, count: usize) -> Command {
    let pairs: String = (0..count).map(|number| format!("{} member{number} ", number * 7 % 100)).collect();
    command(&format!("ZADD {name} {pairs}"))
}

/// Verifies every collection. Returns the number of garbage rows, which account for all rows without a collection.
fn garbage(group: &Group) -> usize {
    group.check_counts();
    let rows = group.rows();
    let view = group.snapshot().view;
    let mut bytes = 0;
    for (name, value) in rows.iter().filter_map(|(row, value)| Some((keys::record_key(row)?, value))) {
        bytes += name.len() as u64 + crate::store::record::decode_meta(value).unwrap().0.stored_size();
        verify::check_parts(&*view, name, &|| Ok(())).unwrap();
    }
    assert_eq!(group.machine.publish().counters.bytes, bytes);
    assert_eq!(verify::count_leaked_rows(&*view, &|_| true, &|| Ok(())).unwrap(), 0);
    rows.keys().filter_map(|row| keys::decode_garbage(row)).count()
}

#[test]
fn collection_is_packed_by_the_command_that_creates_it() {
    let tables =
        |group: &Group| verify::layout_of(&group.rows()[&keys::record(b"a")]).unwrap().tables.iter().count();
    let pairs = |count| String::from_iter((0..count).map(|number| format!("{number} member{number:030} ")));
    for (create, change, read) in [
        ("HSET", "HSET a 7 x", "HGET a 8"),
        ("HSET", "HDEL a 7", "HGET a 8"),
        ("HSET", "EXPIRE a 200", "HGETALL a"),
        ("SADD", "SADD a x", "SISMEMBER a 8"),
        ("SADD", "SREM a 7", "SISMEMBER a 8"),
        ("SADD", "EXPIRE a 200", "SCARD a"),
        ("ZADD", "ZADD a 100 x", "ZRANGE a 0 50 WITHSCORES"),
    ] {
        let mut group = Group::new();
        group.run(command(&format!("{create} a {}", pairs(60))));
        group.run(command("EXPIRE a 100"));
        assert_eq!((tables(&group), garbage(&group)), (0, 0), "{create}");
        let before = group.run(command(read));
        group.run(command(change));
        assert_eq!((tables(&group), garbage(&group)), (1, 0), "{change}");
        assert_eq!(group.run(command(read)), before, "{change}");
        group.run(command("EXPIRE a 300"));
        assert!(group.entry_bytes < 1000, "after {change}, EXPIRE logged {} bytes", group.entry_bytes);
    }
    for (count, expected) in [(128, 0), (129, 1)] {
        for create in ["HSET", "ZADD"] {
            let mut group = Group::new();
            group.run(command(&format!("{create} a {}", pairs(count))));
            assert_eq!((tables(&group), garbage(&group)), (expected, 0), "{create} of {count}");
        }
    }
}

#[test]
fn small_collection_is_deleted_inline() {
    let mut group = Group::new();
    group.multi([fill_hash("a", 50), fill_list("b", 50), delete("b")]).unwrap();
    group.run(delete("a"));
    assert_eq!((garbage(&group), group.machine.publish().counters.unreferenced), (0, 0));
}

#[test]
fn large_collection_is_deleted_in_the_background() {
    for removal in [delete("a"), set("a", "v"), expire("a", 10), copy("other", "a"), rename("other", "a")] {
        for fill in [add("a", 1000), fill_hash("a", 1000), fill_list("a", 1000), fill_sorted_set("a", 1000)] {
            let mut group = Group::with_config(Config { step_rows: 64, ..Config::default() });
            group.multi([fill, fill_hash("other", 5)]).unwrap();
            group.run(removal.clone());
            assert!(group.entry_bytes < 10_000);
            group.clean_up_after(1000);
            group.clean_up_after(1000);
            let counters = group.machine.publish().counters;
            assert_eq!(
                (garbage(&group), counters.unreferenced, counters.unreferenced_bytes),
                (0, 0, 0),
                "{removal:?}"
            );
        }
    }
}

#[test]
fn background_deletion_takes_smaller_steps_on_a_slow_leader() {
    for fill in [add("a", 5000), fill_list("a", 20_000)] {
        let rows_deleted_with = |us_per_reading: u64| {
            let mut group = Group::with_config(Config { step_rows: 64, ..Config::default() });
            group.run(fill.clone());
            group.run(delete("a"));
            let before = group.rows().len();
            let snapshot = group.snapshot();
            let elapsed = std::cell::Cell::new(0);
            let elapsed_us = &|| elapsed.replace(elapsed.get() + us_per_reading);
            let time = GroupTime { clock: group.clock, wall_offset: 0 };
            let context = BatchContext { elapsed_us, ..BatchContext::at(1, time) };
            let mut batch = group.machine.begin_batch(&*snapshot.view, context);
            batch
                .evaluate(
                    &Request::internal(InternalCommand::CleanDatabase { database: 0, payer: 0 }),
                    Effort::Heavy,
                )
                .unwrap();
            let payload = batch.finish().unwrap().payload;
            group.apply(payload.into());
            assert!(group.machine.due(group.clock).iter().any(|step| step.payer() == Some(0)));
            before - group.rows().len()
        };
        let slow = rows_deleted_with(20_000);
        let fast = rows_deleted_with(0);
        assert!(0 < slow && 2 * slow < fast, "{slow} rows on a slow leader, {fast} on a fast one");
    }
}

#[test]
fn members_move_away_from_their_tombstones() {
    let mut group =
        Group::with_config(Config { max_packed_bytes: 0, max_compact_bytes: 0, ..Config::default() });
    let tables = |group: &Group| {
        let layout = verify::layout_of(&group.rows()[&keys::record(b"a")]).unwrap();
        layout.tables.iter().map(|table| table.id).collect::<Vec<_>>()
    };
    group.run(add("a", 200));
    let first = tables(&group);
    let mut has_had_two = false;
    for number in 0..1500 {
        group
            .multi([
                command(&format!("SREM a churn{number}")),
                command(&format!("SADD a churn{}", number + 1)),
            ])
            .unwrap();
        if number > 1000 && tables(&group).len() == 2 {
            let Reply::Set(members) = group.run(SetCommand::Members(key("a"))) else { panic!() };
            assert_eq!((members.len(), garbage(&group)), (201, 0));
            has_had_two = true;
        }
    }
    assert!(has_had_two && tables(&group).len() == 1 && tables(&group) != first);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// Names with tails, and values with chunks.
    #[test]
    #[ignore = "make test-all"]
    fn large_elements_are_read_back_and_leave_no_rows(
        steps in prop::collection::vec((0..9u8, 0..5usize, 0..4usize), 1..40),
    ) {
        let config = Config { max_ignored_tombstones: 0, max_tombstones_per_row: 0, ..Config::default() };
        let mut group = Group::with_config(Config { max_inline_delete_rows: 4, ..config });
        let text = |length: usize, last: usize| "x".repeat(length) + &last.to_string();
        let names = [1, 1017, 1018, 2000, 2 * MIB].map(|length| text(length, 0));
        let mut model = BTreeMap::new();
        for (number, (step, name, size)) in steps.into_iter().enumerate() {
            let name = &names[name];
            let value = text([0, MIB - 1, MIB, 3 * MIB][size], number % 10);
            let lines = match step {
                0..=4 => {
                    let pushed = format!("RPUSH list {value}");
                    let lines = [format!("HSET hash {name} {value}"), format!("ZADD zset 1 {name}"), pushed];
                    model.insert(name.clone(), value);
                    lines
                }
                5..=7 => {
                    model.remove(name);
                    [format!("HDEL hash {name}"), format!("ZREM zset {name}"), "LTRIM list 1 -2".into()]
                }
                _ => {
                    for name in ["hash", "zset", "list"] {
                        group.multi([copy(name, "other"), delete(name), rename("other", name)]).unwrap();
                    }
                    continue;
                }
            };
            group.multi(lines.iter().map(|line| command(line))).unwrap();
        }
        garbage(&group);
        let bytes = |text: &String| Reply::Bytes(text.clone().into());
        let Reply::Map(fields) = group.run(command("HGETALL hash")) else { panic!() };
        prop_assert!(fields.len() == model.len());
        prop_assert!(model.iter().all(|(name, value)| fields.contains(&(bytes(name), bytes(value)))));
        prop_assert!(group.run(command("ZRANGE zset 0 -1")) == Reply::Array(model.keys().map(bytes).collect()));
        group.run(command("DEL hash zset list"));
        group.clean_up_after(1000);
        group.clean_up_after(1000);
        prop_assert!(!group.rows().keys().any(|row| keys::kind_of(row).unwrap().migrates));
    }
}

#[test]
fn large_replies_are_streamed_from_their_snapshot() {
    let mut group =
        Group::with_config(Config { max_unstreamed_bytes: 1000, piece_bytes: 500, ..Config::default() });
    let entries = (1..200).map(|number| command(&format!("XADD stream {number}-1 field value")));
    let fills =
        [fill_hash("hash", 200), add("set", 200), fill_list("list", 200), fill_sorted_set("sorted", 200)];
    group.multi(fills.into_iter().chain(entries)).unwrap();
    let elements = |reply| match reply {
        Reply::Array(elements) | Reply::Set(elements) => elements,
        Reply::Map(pairs) | Reply::Pairs(pairs) => pairs.into_iter().flat_map(<[Reply; 2]>::from).collect(),
        reply => panic!("{reply:?}"),
    };
    for line in [
        "HGETALL hash",
        "HKEYS hash",
        "SMEMBERS set",
        "LRANGE list 3 -3",
        "ZRANGE sorted 0 -1 REV WITHSCORES",
        "ZRANGEBYSCORE sorted 5 95",
        "XRANGE stream - +",
        "XREVRANGE stream + - COUNT 150",
    ] {
        let Ok(Reply::Streamed(reply)) = group.read(command(line), ReadBudget::Large).1.into_reply() else {
            panic!("{line}")
        };
        let StreamedReply { head, key, mut rest, .. } = *reply;
        let mut found = elements(head);
        while rest.count() > 0 {
            found.extend(elements(read_piece(&group.snapshot(), &key, &mut rest, u64::MAX).unwrap()));
        }
        assert_eq!(found, elements(group.run(command(line))), "{line}");
    }
}

#[test]
fn recreated_key_does_not_see_old_members() {
    let mut group = Group::new();
    group.multi([add("a", 1000), delete("a"), add("a", 200)]).unwrap();
    assert_eq!(garbage(&group), 1);
    group.clean_up_after(1000);
    assert_eq!(garbage(&group), 0);
    let Reply::Set(members) = group.run(SetCommand::Members(key("a"))) else { panic!() };
    assert_eq!(members.len(), 200);
}

#[test]
fn rename_rewrites_members_only_across_slots() {
    let mut group = Group::new();
    group.run(fill_hash("{a}1", 300));
    let contents = group.run(HashCommand::GetAll(key("{a}1")));
    group.run(rename("{a}1", "{a}2"));
    assert!(group.entry_bytes < 1000);
    group.multi([rename("{a}2", "b"), copy("b", "c"), delete("b")]).unwrap();
    group.clean_up_after(1000);
    assert_eq!((group.run(HashCommand::GetAll(key("c"))), garbage(&group)), (contents, 0));
}

#[test]
fn scan_returns_each_member_once() {
    let mut group = Group::new();
    group.run(add("a", 500));
    let mut cursor = 0;
    let mut seen = BTreeSet::new();
    loop {
        let options = ScanOptions { cursor, pattern: None, count: 7 };
        let Reply::Array(page) = group.run(SetCommand::Scan { key: key("a"), options }) else { panic!() };
        let [Reply::Bytes(next), Reply::Array(members)] = &page[..] else { panic!() };
        assert!(members.len() <= 7 && members.iter().all(|member| seen.insert(format!("{member:?}"))));
        cursor = parse_integer(next).unwrap() as u64;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(seen.len(), 500);
}

#[test]
fn throttle_holds_up_the_heavy_writer_but_not_the_others() {
    let mut group = Group::new();
    group.run(migrate(migration::Step::Begin { id: 1, slots: SlotSet::all(), to: 1 }));
    group.run(migrate(migration::Step::Throttle { id: 1, limit: 10, duration_ms: 60_000 }));
    let mut is_throttled = |command| {
        matches!(group.submit(&pipeline([Transaction::single(command)])).stop, Some(Stop::Throttled))
    };
    assert_eq!([add("a", 1000), add("b", 1000)].map(&mut is_throttled), [false, true]);
    let mut accepted = 0;
    for _ in 0..20 {
        if !is_throttled(increment("n")) {
            accepted += 1;
        }
    }
    assert_eq!(accepted, 10);
}

#[test]
fn srandmember_rejects_a_huge_count() {
    let mut group = Group::new();
    group.run(add("a", 3));
    let command = SetCommand::Random { key: key("a"), count: Some(-i64::MAX) };
    assert_eq!(group.transact(Transaction::single(command)).unwrap_err().code(), ErrorCode::RequestTooLarge);
}

#[test]
fn collections_migrate_with_their_garbage() {
    let mut source = Group::new();
    let mut target = Group::new();
    source
        .multi([
            fill_hash("a", 200),
            add("b", 300),
            add("c", 3),
            fill_list("e", 500),
            add("d", 500),
            delete("d"),
        ])
        .unwrap();
    let rows = source.rows().into_iter().filter(|(row, _)| keys::kind_of(row).unwrap().migrates);
    let rows = rows.map(|(row, value)| migration::MigratedRow { row, value: Some(value.into()) }).collect();
    let slots = SlotSet::all();
    let begin = migration::Step::Begin { id: 1, slots: slots.clone(), to: 1 };
    let freeze = migration::Step::Freeze(1);
    for step in [begin, freeze, migration::Step::Finish(1), migration::Step::Purge] {
        target.run(migrate(step));
    }
    let (at, next) = Default::default();
    let last = Some(source.machine.publish().counters.version);
    let clock = source.clock;
    let import = migration::Import {
        id: 2,
        slots,
        to: 0,
        at,
        next,
        rows,
        clock,
        last,
        databases: Vec::new(),
        source: Default::default(),
        is_archived: false,
        whole_uses: Vec::new(),
    };
    target.run(migrate(migration::Step::Import(import)));
    assert_eq!(garbage(&target), 1);
    target.clean_up_after(1000);
    assert_eq!(garbage(&target), 0);
    let reads: [Command; 4] = [
        command("LRANGE e 0 -1"),
        HashCommand::GetAll(key("a")).into(),
        SetCommand::Members(key("b")).into(),
        SetCommand::Members(key("c")).into(),
    ];
    assert_eq!(source.multi(reads.clone()).unwrap(), target.multi(reads).unwrap());

    let begin = migration::Step::Begin { id: 3, slots: SlotSet::all(), to: 1 };
    for step in [begin, migration::Step::Freeze(3), migration::Step::Finish(3)] {
        source.run(migrate(step));
    }
    let after_migration = source.rows();
    source.clean_up_after(1000);
    assert!(source.rows() == after_migration, "cleanup must skip slots that are not served");
    source.run(migrate(migration::Step::Purge));
    assert_eq!((garbage(&source), source.machine.publish().counters.keys), (0, 0));
}

#[test]
#[ignore = "make test-all"]
fn fields_expire_as_in_a_model() {
    // `make qualify SUITES=random` continues with other seeds.
    let first: u64 = std::env::var("CATSTORE_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + 9 {
        let mut random = crate::store::doubles::SeededRng::new(seed);
        let mut group = Group::with_config(Config { step_rows: 16, ..Config::default() });
        let mut model: BTreeMap<String, Option<u64>> = BTreeMap::new();
        let size = [3, 40, 700][seed as usize % 3];
        for _ in 0..120 {
            let names: BTreeSet<String> =
                (0..=random.up_to(size)).map(|_| random.up_to(size).to_string()).collect();
            let fields = format!("FIELDS {} {}", names.len(), Vec::from_iter(names.clone()).join(" "));
            let pairs: String = names.iter().map(|name| format!(" {name} v")).collect();
            let ttl = 1 + random.up_to(3000) as u64;
            let deadline = Some(group.clock + ttl);
            let mut update = |time| {
                model.iter_mut().filter(|(name, _)| names.contains(*name)).for_each(|field| *field.1 = time)
            };
            match random.up_to(8) {
                0 | 1 => {
                    group.run(command(&format!("HPEXPIRE h {ttl} {fields}")));
                    update(deadline);
                }
                2 => {
                    group.run(command(&format!("HPERSIST h {fields}")));
                    update(None);
                }
                3 => {
                    group.run(command(&format!("HSET h{pairs}")));
                    model.extend(names.into_iter().map(|name| (name, None)));
                }
                4 | 5 => {
                    group.run(command(&format!("HSETEX h PX {ttl} FIELDS {}{pairs}", names.len())));
                    model.extend(names.into_iter().map(|name| (name, deadline)));
                }
                6 => {
                    group.run(command(&format!("HGETDEL h {fields}")));
                    model.retain(|name, _| !names.contains(name));
                }
                7 => drop(group.multi([copy("h", "other"), rename("other", "h")])),
                _ => drop(group.clean_up_after(0)),
            }
            group.clock += random.up_to(900) as u64;
            model.retain(|_, deadline| deadline.is_none_or(|time| time > group.clock));
            let all: String = (0..=size).map(|name| format!(" {name}")).collect();
            let ttl_of = |name: usize| match model.get(&name.to_string()) {
                Some(deadline) => Reply::Integer(deadline.map_or(-1, |time| (time - group.clock) as i64)),
                None => Reply::Integer(-2),
            };
            let expected = [
                Reply::Array((0..=size).map(ttl_of).collect()),
                Reply::Integer(model.len() as i64),
                Reply::from_bool(!model.is_empty()),
            ];
            let reads = [&format!("HPTTL h FIELDS {}{all}", size + 1), "HLEN h", "EXISTS h", "HKEYS h"];
            let replies = group.multi(reads.map(command)).unwrap();
            assert_eq!(replies[..3], expected, "seed {seed}");
            assert!(matches!(&replies[3], Reply::Array(names) if names.len() == model.len()), "seed {seed}");
            garbage(&group);
        }
        group.clean_up_after(4000);
        // A pass over the garbage rows leaves those for which it had no allowance to the next one.
        for _ in 0..4 {
            group.clean_up_after(1000);
        }
        assert_eq!((garbage(&group), group.machine.publish().counters.expiring), (0, 0), "seed {seed}");
    }
}

#[test]
fn field_ttls_in_a_large_hash_log_less_than_a_page() {
    let mut group = Group::new();
    let page_bytes = Config::default().tree.page;
    let fill = |number| command(&format!("HSETEX hash EX {} FIELDS 1 user:{number} online", 1000 + number));
    group.multi((0..2000).map(fill)).unwrap();
    let lines = [
        "HSETEX hash EX 5000 FIELDS 1 NAME away",
        "HEXPIRE hash RANDOM FIELDS 1 NAME",
        "HGETEX hash EX 6000 FIELDS 1 NAME",
        "HPERSIST hash FIELDS 1 NAME",
    ];
    for line in lines {
        // A page that is split off is logged whole, so only the average is small.
        let mut logged = 0;
        for number in 1..=50 {
            let line = line.replace("NAME", &format!("user:{}", number * 37));
            group.run(command(&line.replace("RANDOM", &(1000 + number * 731 % 2000).to_string())));
            logged += group.entry_bytes;
        }
        assert!(logged < 50 * page_bytes, "{line} logged {logged} bytes");
    }
    group.clock += 1_000_500;
    group.run(InternalCommand::CleanDatabase { database: 0, payer: 0 });
    assert!((1..page_bytes).contains(&group.entry_bytes), "the expiry logged {} bytes", group.entry_bytes);
    assert_eq!(group.run(command("HLEN hash")), Reply::Integer(1999));
    assert_eq!(garbage(&group), 0);
}
