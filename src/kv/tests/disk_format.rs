//! Pins the encoding of rows, log entries and log frames in `tests/golden/disk-format.txt`.
//!
//! `tests/processes/storage/format_compatibility.rs` tests the other direction: that stored data can still be read.

use super::*;
use crate::api::{Condition, DatabasePolicy, Layout, MigrationTask};
use crate::cluster::topology::{RebalanceOptions, Secret, Topology};
use crate::kv::libraries::{Catalog, FunctionInfo, Library, LibraryOwner};
use crate::kv::migration::Step;
use crate::kv::model::entry::{self, Change, EntryItem, Instruction};
use crate::kv::model::migrations::{InPhase, OutPhase, SourceEntry, TargetState, TransferPosition};
use crate::kv::types::function::{CopyStep, FunctionCommand};
use crate::kv::types::script_call::parse_script_call;
use crate::store::disk::SystemDisk;
use crate::store::log::{LogWrite, RaftLog as _, SEGMENT_SIZE};
use crate::store::record::ValuePointer;
use crate::store::record::{self, Meta, ValueType};
use crate::version::NEWEST_VERSION;
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState};
use serde::de::{self, DeserializeOwned};
use std::collections::BTreeSet;

/// Formats bytes as described at the top of the golden file.
fn show(mut bytes: &[u8]) -> String {
    let mut parts = Vec::new();
    while let Some(first) = bytes.first() {
        let repeated = bytes.iter().take_while(|byte| *byte == first).count();
        let letters = bytes.iter().take_while(|byte| byte.is_ascii_lowercase()).count();
        let (part, length) = match (repeated, letters) {
            (4.., _) => (format!("{first:02x}*{repeated}"), repeated),
            (_, 3..) => (format!("'{}'", bytes[..letters].escape_ascii()), letters),
            _ => (format!("{first:02x}"), 1),
        };
        parts.push(part);
        bytes = &bytes[length..];
    }
    if parts.is_empty() { "(empty)".into() } else { parts.join(" ") }
}

/// Records a group's log entries and row changes as text.
struct Transcript {
    group: Group,
    lines: Vec<String>,
    rows: Rows,
    seen_kinds: BTreeSet<&'static str>,
}

impl Transcript {
    fn new() -> Transcript {
        // Use low limits so that a small amount of data exercises the encodings for large collections.
        let tree = TreeSizes { root: 64, ..TreeSizes::default() };
        let group = Group::with_config(Config {
            max_packed_bytes: 64,
            max_compact_bytes: 64,
            step_rows: 2,
            tree,
            ..Config::default()
        });
        let mut transcript =
            Transcript { group, lines: vec![], rows: Rows::new(), seen_kinds: BTreeSet::new() };
        transcript.lines.push("\n## A new group".into());
        transcript.record_rows();
        transcript
    }

    fn record_rows(&mut self) {
        let mut rows = self.group.rows();
        let counters = self.group.generations.live().get(&keys::COUNTERS_ROW).unwrap().unwrap();
        rows.insert(keys::COUNTERS_ROW.to_vec(), counters);
        for (row, value) in rows.iter().filter(|(row, value)| self.rows.get(*row) != Some(value)) {
            let kind = keys::kind_of(row).unwrap().name;
            self.seen_kinds.insert(kind);
            self.lines.push(format!("{kind:<14} {} = {}", show(row), show(value)));
        }
        self.rows = rows;
    }

    fn record(&mut self, title: &str, request: &Request) {
        let term = self.group.term;
        let clock = self.group.clock;
        let space = self.group.space;
        let context = BatchContext { space, ..BatchContext::at(term, GroupTime { clock, wall_offset: 0 }) };
        let snapshot = self.group.snapshot();
        let mut batch = self.group.machine.begin_batch(&*snapshot.view, context);
        let response = batch.evaluate(request, Effort::Heavy).unwrap();
        assert!(matches!(response.results[..], [Ok(_)]), "{title}: {response:?}");
        let payload = batch.finish().unwrap().payload;
        let (_, mut body) = crate::replica::parse_payload(&payload, entry::FORMAT).unwrap();
        self.lines.push(format!("\n## {title}"));
        self.lines.push(format!("entry          {}", show(&payload[..payload.len() - body.len()])));
        while !body.is_empty() {
            let (_, rest) = postcard::take_from_bytes::<EntryItem<'_>>(body).unwrap();
            self.lines.push(format!("  item         {}", show(&body[..body.len() - rest.len()])));
            body = rest;
        }
        self.group.apply(payload.into());
        self.record_rows();
    }

    fn run(&mut self, title: &str, command: impl Into<Command>) {
        self.record(title, &pipeline([Transaction::single(command)]));
    }

    /// Runs a Redis command. `LONG` is replaced with a 300-byte string.
    fn redis(&mut self, database: u8, line: &str) {
        let args: Vec<Bytes> =
            line.split(' ').map(|arg| arg.replace("LONG", &"X".repeat(300)).into()).collect();
        let Ok(ScriptCall::Command { command, .. }) = parse_script_call(database, Default::default(), &args)
        else {
            panic!("{line}")
        };
        self.run(line, command);
    }
}

fn keyspace() -> Vec<String> {
    let mut transcript = Transcript::new();
    for line in [
        "SET string happy",
        "SET expiring soon PX 500",
        "SET large LONG",
        "PEXPIRE large 900000000",
        "RENAME large renamed",
        "COPY string copied",
        "DEL copied",
        "SETRANGE blocks 5000 middle",
        "HSET packed name tom",
        "HSET hash name LONG",
        "SADD small member",
        "SADD set LONG",
        "RPUSH list second",
        "LPUSH list LONG",
        "RPUSH pages aaaaaaaaaaaaaaaa bbbbbbbbbbbbbbbb cccccccccccccccc dddddddddddddddd eeeeeeeeeeeeeeee",
        "ZADD indexed 1 LONG",
        "ZADD zset -1.5 low 2 high",
        "XADD stream 1-2 field value",
        "XGROUP CREATE stream workers 0",
        "XREADGROUP GROUP workers ann STREAMS stream >",
    ] {
        transcript.redis(0, line);
    }
    transcript
        .run("A long member", SetCommand::Add { key: key("set"), members: vec![vec![b'X'; 1030].into()] });
    transcript.redis(5, "SET database five");
    transcript.record(
        "A request ID",
        &pipeline([with_id("order", [set("once", "paid"), StringCommand::Get(key("once")).into()])]),
    );

    let receipt = Some(receipts::ReceiptId { session: [7; 16], number: 2 });
    let swap = [StringCommand::Get(key("renamed")).into(), get("renamed"), set("once", "forwarded")];
    transcript.record("A receipt", &Request { receipt, ..pipeline([Transaction::atomic(swap)]) });

    let upload = |name| UploadId::new(Tenant(258), b"chunked", name);
    let chunk = |name, number| UploadCommand::put_chunk(key("chunked"), upload(name), number, "part".into());
    transcript.run("A chunk that arrives early", chunk("first", 1));
    transcript.run("The missing chunk", chunk("first", 0));
    let finish = FinishUpload {
        key: key("chunked"),
        upload: upload("first"),
        size: 8,
        checksum: None,
        content_type: "text/plain\ngzip".into(),
        ttl: Ttl::from_millis(None),
        condition: Condition::default(),
    };
    transcript.run("The end of the upload", UploadCommand::Finish(finish));
    transcript.redis(0, "DEL chunked");
    transcript.run("An unfinished upload", chunk("second", 0));
    transcript.run("Another unfinished upload", chunk("third", 0));
    transcript.group.clock += 60_000;
    for cleanup in transcript.group.machine.due(transcript.group.clock) {
        transcript.record("A step of the cleanup, a minute later", &cleanup);
    }

    let spread = DatabasePolicy { revision: (1, 2), layout: Layout::Spread, ..DatabasePolicy::default() };
    let cache = DatabasePolicy {
        revision: (1, 3),
        max_size: Some(1000),
        evict: crate::api::Eviction::AllKeys,
        ..DatabasePolicy::default()
    };
    transcript.run("Policies", set_policies(vec![(0, spread), (5, cache)]));
    transcript.redis(6, "SET flushed 1");
    transcript.redis(6, "FLUSHDB");
    transcript.redis(5, "SET large LONGLONG");
    let receipt = Some(receipts::ReceiptId { session: [7; 16], number: 3 });
    let take = StringCommand::GetDelete(Key::new(5, "large".into()));
    transcript.record(
        "A large receipt under a limit",
        &Request { receipt, ..pipeline([Transaction::single(take)]) },
    );

    let slot = key("string").slot();
    let slots = SlotSet::from_spans([SlotSpan { first: slot, last: slot }]);
    transcript.run("The start of a migration", migrate(Step::Begin { id: 1, slots, to: 7 }));
    transcript.redis(0, "SET string moving");
    transcript.run("A throttle", migrate(Step::Throttle { id: 1, limit: 9, duration_ms: 100 }));
    transcript.run("The freeze", migrate(Step::Freeze(1)));
    transcript.run("The end of the migration", migrate(Step::Finish(1)));

    let function = FunctionInfo { name: "function".into(), description: Some("text".into()), flags: 1 };
    let library = Library { source: "source".into(), functions: vec![function], import: Some(3) };
    let catalog = Catalog { version: 2, libraries: [("library".into(), library)].into() };
    transcript.run("Libraries", FunctionCommand::Copy(LibraryOwner::Cluster, CopyStep::Install(catalog)));

    transcript.redis(0, "HSETEX fields EX 100 FIELDS 4 first 1 second 2 third 3 fourth 4");
    transcript.redis(0, "HEXPIRE fields 200 FIELDS 1 second");

    let missing =
        keys::ROW_KINDS.iter().map(|kind| kind.name).filter(|name| !transcript.seen_kinds.contains(name));
    assert_eq!(
        missing.collect::<Vec<_>>(),
        ["topology", "lineage", "flush marker"],
        "add a step that writes the new kind of row"
    );
    transcript.lines
}

/// Returns samples of the encodings that [`keyspace`] does not exercise.
fn samples() -> Vec<String> {
    let mut lines = vec!["\n## Instructions".to_owned()];
    for instruction in [
        Instruction::Digest { id: 1, members: vec![2, 3] },
        Instruction::Acquired { migration: 1, source: SourceEntry { group: 2, incarnation: 3, index: 4 } },
    ] {
        let bytes = crate::encoding::codec::encode(&EntryItem::Instruction(instruction.clone())).unwrap();
        lines.push(format!("{} is {instruction:?}", show(&bytes)));
    }
    let header = record::encode(&Meta { version: 1, modified: 2, checksum: 3, ..Meta::default() }, &[]);
    let indirect = record::encode_indirect(&header, ValuePointer { file: 4, offset: 5 }, 6);
    lines.push(format!("\n## A record that points to 6 bytes at offset 5 of file 4\n{}", show(&indirect)));

    let task =
        MigrationTask { id: 1, slots: SlotSet::all(), from: 0, to: 1, cancelled: false, switched: true };
    let topology = Topology {
        secret: Secret::new("random".into()),
        workers: [(0, Default::default())].into(),
        groups: [(0, Default::default())].into(),
        slots: SlotTable::with_single_owner(0),
        migrations: [(1, task)].into(),
        requested_rebalance: Some(RebalanceOptions { accept_fewer_copies: true }),
        ..Topology::default()
    };
    let json = serde_json::to_string_pretty(&topology).unwrap();
    lines.push(format!("\n## The topology, which is stored without whitespace\n{json}"));
    lines
}

/// A deserializer that always returns an error listing the names of an enum's variants.
struct VariantNames;

impl<'de> de::Deserializer<'de> for VariantNames {
    type Error = de::value::Error;

    fn deserialize_any<V: de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        panic!("not an enum")
    }

    fn deserialize_enum<V: de::Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom(format!("{name}: {}", variants.join(" "))))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

fn enums() -> Vec<String> {
    fn variants<T: DeserializeOwned>() -> String {
        T::deserialize(VariantNames).err().unwrap().to_string()
    }
    vec![
        "\n## Enums, whose variants are stored by position. Session rows contain replies.".into(),
        variants::<Change>(),
        variants::<entry::Removal>(),
        variants::<Layout>(),
        variants::<crate::kv::model::UseKind>(),
        variants::<Instruction>(),
        variants::<ValueType>(),
        variants::<Outcome>(),
        variants::<Reply>(),
        variants::<ValueData>(),
        variants::<OutPhase>(),
        variants::<InPhase>(),
        variants::<TransferPosition>(),
        variants::<TargetState>(),
        variants::<crate::error::ErrorOutcome>(),
        variants::<crate::kv::CommandErrorKind>(),
    ]
}

fn frames() -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let membership = ConfState { voters: vec![1, 2], learners: vec![3], ..ConfState::default() };
    let mut log =
        SegmentLog::create(Arc::new(SystemDisk::new(dir.path())), 9, SEGMENT_SIZE, membership).unwrap();
    let entry = |index, entry_type, data: &'static str| Entry {
        entry_type,
        term: 3,
        index,
        data: data.into(),
        context: "context".into(),
        ..Entry::default()
    };
    let entries =
        vec![entry(1, EntryType::EntryNormal, "first"), entry(2, EntryType::EntryConfChangeV2, "second")];
    let hard_state = Some(HardState { term: 3, vote: 2, commit: 1, ..HardState::default() });
    log.write(LogWrite { entries, hard_state, ..LogWrite::default() }).unwrap();
    log.close().unwrap();
    let segment = std::fs::read(dir.path().join("00000001.log")).unwrap();
    let frames = segment.chunks(512).filter(|block| block.iter().any(|byte| *byte != 0)).map(show);
    let end = std::fs::read(dir.path().join("end")).unwrap();
    ["\n## The frames and the end of a log that is created, receives two entries, and is closed".into()]
        .into_iter()
        .chain(frames)
        .chain([show(&end)])
        .collect()
}

#[test]
fn golden_disk_format() {
    let heading = format!(
        "# Data directory format {NEWEST_VERSION}, generated by src/kv/tests/disk_format.rs.\n\
         # Bytes are hexadecimal, 'abc' is text, and 00*8 is eight zeros. Each step lists its log entry, and then the\n\
         # rows that it created or changed."
    );
    let text = [vec![heading], keyspace(), samples(), enums(), frames()].concat().join("\n") + "\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/disk-format.txt");
    if std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        std::fs::write(path, &text).unwrap();
    }
    let golden = std::fs::read_to_string(path).unwrap();
    let line = golden.lines().zip(text.lines()).take_while(|(old, new)| old == new).count();
    assert!(
        golden == text,
        "the on-disk format differs from {path}:{}\n  was: {}\n  now: {}\n\
         If that is intended, raise NEWEST_VERSION unless the previous release can read the new bytes, and regenerate \
         the file with UPDATE_GOLDEN=1. See \"Changing a format\" in CONTRIBUTING.md.",
        line + 1,
        golden.lines().nth(line).unwrap_or_default(),
        text.lines().nth(line).unwrap_or_default(),
    );
}
