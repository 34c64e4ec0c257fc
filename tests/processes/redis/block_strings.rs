//! A string that is modified in place is stored as blocks, but clients still read it as an ordinary string.

use catstore_harness::Cluster;
use catstore_harness::redis_client::{Redis, Value};

#[test]
#[ignore = "make test-all"]
fn http_reads_ranges_and_the_checksum_of_a_modified_string() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let mut expected = vec![b'a'; 3 << 19];
    redis.call(&[&b"SET"[..], b"log", &expected]);
    for (offset, text) in [(1020, "across a boundary"), (2 << 20, "after a gap"), (5, "\0\0\0")] {
        redis.call(&["SETRANGE", "log", &offset.to_string(), text]);
        expected.resize(expected.len().max(offset + text.len()), 0);
        expected[offset..][..text.len()].copy_from_slice(text.as_bytes());
    }
    let get = |headers: &[(&str, &str)]| cluster.gateway().request("GET", "/kv/log", headers, None);
    let checksum = format!("crc32={:08X}", crc32fast::hash(&expected));
    for reply in [get(&[]), get(&[("Range", "bytes=0-9"), ("If-Range", "\"1\"")])] {
        assert_eq!(reply.header("catstore-checksum"), Some(&checksum[..]));
        assert!(reply.assert_status(200).body == expected);
    }
    assert_eq!(
        cluster.gateway().request("HEAD", "/kv/log", &[], None).header("catstore-checksum"),
        Some(&checksum[..])
    );
    assert_eq!(get(&[("Range", "bytes=1020-1025")]).assert_status(206).text(), "across");
    assert_eq!(get(&[("Range", "bytes=-3")]).assert_status(206).text(), "gap");
    get(&[("Range", "bytes=9999999-")]).assert_status(416);
}

#[test]
#[ignore = "make test-all"]
fn a_sparse_bitmap_of_the_maximum_length_is_cheap() {
    let cluster = Cluster::start_with(&["--max-transaction-size", "32MiB"]);
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let mut query = |command| redis.query(command).unwrap();
    assert_eq!(query("SETBIT bits 4294967295 1"), Value::Integer(0));
    assert_eq!(query("BITOP OR copy bits missing"), Value::Integer(512 << 20));
    assert_eq!(query("BITCOUNT copy 1 -1"), Value::Integer(1));
    assert_eq!(query("BITPOS copy 1"), Value::Integer(u32::MAX.into()));
    query("APPEND bits x").assert_error("maximum allowed size");
    assert_eq!(query("SETBIT shorter 600000000 1"), Value::Integer(0));
    assert!(
        matches!(query("GET shorter"), Value::Bulk(bits) if bits.len() == 75_000_001 && bits.ends_with(&[0, 128]))
    );
    assert!(matches!(query("GETRANGE shorter 1 -1"), Value::Bulk(bits) if bits.len() == 75_000_000));
    assert_eq!(cluster.gateway().get("/kv/shorter").assert_status(200).body.len(), 75_000_001);
    let last = cluster.gateway().request("GET", "/kv/bits", &[("Range", "bytes=-2")], None);
    assert_eq!(last.assert_status(206).body, [0, 1]);
}
