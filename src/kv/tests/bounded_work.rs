//! Tests for requests whose cost is not apparent from the size of the request or the reply.

use super::*;
use crate::api::{CollectionPage, Item};
use crate::kv::types::export::PageQuery;
use crate::kv::types::script_call::parse_script_call;
use bytes::Bytes;
use std::cell::Cell;

/// Parses a Redis command whose arguments are separated by spaces.
pub(super) fn command(line: &str) -> Command {
    let arguments: Vec<_> = line.split_whitespace().map(|word| Bytes::from(word.to_owned())).collect();
    let Ok(ScriptCall::Command { command, .. }) = parse_script_call(0, Default::default(), &arguments) else {
        panic!("{line:.80}")
    };
    command
}

fn numbers(count: u64) -> String {
    (0..count).map(|number| format!("{number} ")).collect()
}

fn group_with_work_limit(work_bytes: u64) -> Group {
    let defaults = Config::default();
    let heavy = Limits { work_bytes, ..defaults.heavy };
    let long = Limits { work_bytes, ..defaults.long };
    Group::with_config(Config { heavy, long, ..defaults })
}

#[track_caller]
fn assert_too_large(group: &mut Group, commands: impl IntoIterator<Item = Command>) {
    assert_eq!(group.multi(commands).err().map(|error| error.code()), Some(ErrorCode::RequestTooLarge));
}

#[test]
fn reads_check_the_time_before_each_seek() {
    let mut group =
        Group::with_config(Config { max_packed_bytes: 0, max_compact_bytes: 0, ..Config::default() });
    group.run(command("SADD t a"));
    let read_slowly = |command: Command, budget| {
        let request = pipeline([Transaction::single(command)]);
        let mut response = Response::default();
        let time = Cell::new(0);
        let elapsed_us = &|| time.replace(time.get() + 20_000_000);
        (read(&group.snapshot(), &request, &mut response, 0, budget, elapsed_us).unwrap(), response)
    };
    assert_eq!(read_slowly(command("SUNION t t"), ReadBudget::Small).0, ReadProgress::OutOfBudget);
    let error = read_slowly(command("SUNION t t"), ReadBudget::Large).1.into_reply().unwrap_err();
    assert!(error.detail().contains("did not finish"));
    assert_eq!(read_slowly(command("SISMEMBER t a"), ReadBudget::Small).0, ReadProgress::Done);
    let list = KeyspaceCommand::List(ListQuery { limit: 10, ..ListQuery::default() });
    assert!(read_slowly(list.into(), ReadBudget::Large).1.into_reply().is_ok());
}

#[test]
#[ignore = "make test-all"]
fn positions_in_a_large_collection_take_few_rows() {
    let mut group = Group::new();
    for first in (0..50_000).step_by(10_000) {
        let numbers = first..first + 10_000;
        let pairs: String = numbers.clone().map(|number| format!("{number} member{number} ")).collect();
        let entries = numbers.map(|number| command(&format!("XADD stream {number}-1 field value")));
        let lines = [format!("ZADD sorted {pairs}"), format!("RPUSH list {pairs}")];
        group.multi(lines.iter().map(|line| command(line)).chain(entries)).unwrap();
    }
    let rows_read = || group.machine.publish().rows_read.load(std::sync::atomic::Ordering::Relaxed);
    for line in [
        "ZRANK sorted member25000",
        "ZRANGE sorted 25000 25001",
        "ZCOUNT sorted 10000 40000",
        "ZRANGEBYSCORE sorted 0 +inf LIMIT 25000 1",
        "LINDEX list 50000",
        "XRANGE stream 25000 + COUNT 1",
    ] {
        let before = rows_read();
        assert_eq!(group.read(command(line), ReadBudget::Small).0, ReadProgress::Done);
        assert!(rows_read() - before < 30, "{line} visited {} rows", rows_read() - before);
    }
    for line in [
        "LINSERT list BEFORE member10 x",
        "LREM list 1 member20",
        "LTRIM list 40000 -40000",
        "XTRIM stream MAXLEN 9",
    ] {
        let request = pipeline([Transaction::single(command(line))]);
        assert!(group.evaluate_on(&*group.snapshot().view, &request, Effort::Light).is_some(), "{line}");
        assert!(group.entry_bytes < 16 << 10, "{line} logged {} bytes", group.entry_bytes);
    }
}

#[test]
#[ignore = "make test-all"]
fn large_sample_reads_a_few_times_what_it_returns() {
    let mut group = Group::new();
    for first in (0..200_000).step_by(10_000) {
        let members: String = (first..first + 10_000).map(|number| format!(" m{number}")).collect();
        group.run(command(&format!("SADD set{members}")));
    }
    let rows_read = || group.machine.publish().rows_read.load(std::sync::atomic::Ordering::Relaxed);
    // With repeats, 19,000 of 20,000 members are expected to be distinct.
    for (count, distinct) in [(20_000, 20_000..=20_000), (-20_000, 18_000..=19_700)] {
        let before = rows_read();
        let reply =
            group.read(command(&format!("SRANDMEMBER set {count}")), ReadBudget::Large).1.into_reply();
        let Ok(Reply::Array(members)) = reply else { panic!("{reply:?}") };
        assert!(rows_read() - before < 140_000, "{count} visited {} rows", rows_read() - before);
        assert_eq!(members.len(), 20_000);
        let names: std::collections::BTreeSet<_> =
            members.iter().map(|member| format!("{member:?}")).collect();
        assert!(distinct.contains(&names.len()), "{} of {count} are distinct", names.len());
    }
}

#[test]
fn work_budget_covers_lookups_set_loading_and_superseded_writes() {
    let mut group = group_with_work_limit(100_000);
    let long = "x".repeat(4000);
    group.run(command(&format!("ZADD long 1 {long}")));
    group.run(command(&format!("ZADD unpacked 1 {}", "y".repeat(9000))));
    assert_too_large(&mut group, [command(&format!("ZDIFF 51 long {}", "unpacked ".repeat(50)))]);
    group.run(command(&format!("SADD packed {}", numbers(100))));
    assert_too_large(&mut group, [command(&format!("SINTERCARD 50 {} LIMIT 1", "packed ".repeat(50)))]);
    assert_too_large(&mut group, vec![increment(&long); 50]);
}

#[test]
fn pattern_matching_is_charged_as_it_proceeds() {
    let mut group = group_with_work_limit(3 << 20);
    let member = "a".repeat(900);
    for (write, scan) in [("HSET h $ v", "HSCAN h"), ("SADD s $", "SSCAN s"), ("ZADD z 1 $", "ZSCAN z")] {
        group.run(command(&write.replace('$', &member)));
        let scan = |set_len| command(&format!("{scan} 0 MATCH *[{}]", "b".repeat(set_len)));
        for scan in [scan(2000), scan(10_000)] {
            assert_eq!(group.read(scan.clone(), ReadBudget::Small).0, ReadProgress::OutOfBudget);
            let request = pipeline([Transaction::single(scan)]);
            assert!(group.evaluate_on(&*group.snapshot().view, &request, Effort::Light).is_none());
        }
        assert!(group.multi([scan(2000)]).is_ok());
        assert_too_large(&mut group, [scan(2000), scan(2000)]);
    }
}

#[test]
fn pagination_resumes_correctly_with_long_names() {
    let mut group = group_with_work_limit(100_000);
    let long = "x".repeat(4000);
    group.run(command("XGROUP CREATE stream small 0 MKSTREAM"));
    group.run(command("XGROUP CREATECONSUMER stream small reader"));
    group.run(command("XADD stream 1-0 a b"));
    group.run(command("XREADGROUP GROUP small reader STREAMS stream >"));
    for number in 0..40 {
        group.run(command(&format!("ZADD sorted 1 {long}{number}")));
        group.run(command(&format!("XGROUP CREATE stream {long}{number} 0")));
        group.run(command(&format!("XGROUP CREATECONSUMER stream small {long}{number}")));
    }
    // The stream's pages also include a group and a consumer with short names, a pending entry, an entry, and the
    // stream's state.
    for (name, expected) in [("sorted", 40), ("stream", 85)] {
        for limit in [1, 3] {
            let mut items = Vec::<Item>::new();
            let mut cursor = None;
            loop {
                let query = PageQuery { key: key(name), cursor, limit, with_state: true };
                let Reply::Bytes(json) = group.run(KeyCommand::Page(Box::new(query))) else { panic!() };
                let page: CollectionPage = serde_json::from_slice(&json).unwrap();
                assert!(page.items.iter().all(|item| !items.contains(item)));
                items.extend(page.items);
                cursor = page.cursor;
                if cursor.is_none() {
                    break;
                }
            }
            assert_eq!(items.len(), expected, "{name}");
        }
    }
}

#[test]
fn published_messages_are_limited() {
    let mut group = Group::with_config(Config { long: Limits::BOUNDED, ..Config::default() });
    let publish = |length, count| vec![command(&format!("PUBLISH {} m", "c".repeat(length))); count];
    assert_too_large(&mut group, publish(1, 8193));
    assert_too_large(&mut group, publish(1024, 129));
    let response = group.submit(&pipeline(vec![Transaction::atomic(publish(1, 8192)); 2]));
    assert!(response.publications.messages.len() == 8192 && matches!(response.stop, Some(Stop::Yield)));
}

#[test]
fn sparse_bitmap_counts_only_its_stored_blocks() {
    let mut group = Group::new();
    group.multi([command("SETBIT a 4294967295 1"), copy("a", "b"), set("c", vec![1; 100])]).unwrap();
    assert!(group.machine.size_of_state() < 4096);
    group.multi([delete("a"), delete("b")]).unwrap();
    assert_eq!(group.machine.size_of_state(), 101);
}
