//! `Client::database`.

use catstore_client::api::{BatchBody, BatchOp, JsonBytes};
use catstore_client::error::ErrorCode;
use catstore_client::{Client, PutOptions, Scan, WatchEventKind, WatchOptions};
use catstore_harness::Cluster;
use catstore_harness::redis_client::{Redis, Value};
use std::io::Cursor;

#[test]
#[ignore = "make test-all"]
fn client_of_a_database_sees_the_keys_that_redis_does_and_no_others() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["SET a zero", "SELECT 4", "SET a four", "SELECT 3", "RPUSH list x"]);
    let default = Client::connect(&cluster.gateway().address()).unwrap();
    let client = default.database(3).unwrap();
    assert!(default.database(255).is_err());

    let large = vec![7; 2 << 20];
    client.put("a", "three").unwrap();
    client.put("large", &large).unwrap();
    client.put_file("file", &mut Cursor::new("small"), PutOptions::default()).unwrap();
    // These keys have no hash tag, and fill more than a page of a scan.
    let many: Vec<String> = (0..1100).map(|number| format!("many/{number:04}")).collect();
    let bytes = |text: &str| JsonBytes(text.into());
    let put =
        |key: &String| BatchOp::Put { key: bytes(key), value: bytes("x"), content_type: None, ttl: None };
    let check = BatchOp::Check { key: bytes("a"), version: client.stat("a").unwrap().unwrap().version };
    client.batch(&BatchBody { ops: many.iter().map(put).chain([check]).collect() }).unwrap();
    assert_eq!(redis.query("EXISTS a large file many/1099").unwrap(), Value::Integer(4));

    assert!(client.get("large").unwrap().unwrap().bytes == large);
    assert_eq!(client.collection_page("list", None, false).unwrap().unwrap().length, 1);
    let names = |scan: Scan<'_>| {
        scan.map(|listed| String::from_utf8(listed.unwrap().key.0).unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(names(client.scan("").after("list")), many);
    let options = || WatchOptions { initial: true, ..WatchOptions::default() };
    for watch in [client.watch_with("fi", options()), client.watch_key("file", options())] {
        let event = watch.unwrap().next().unwrap().unwrap().kind;
        assert!(matches!(&event, WatchEventKind::Put(change) if change.key.0 == b"file"), "{event:?}");
    }

    assert_eq!(client.delete_prefix("").unwrap_err().code(), ErrorCode::BadRequest);
    assert_eq!(client.delete_prefix("many/").unwrap(), 1100);
    assert!(client.delete("a").unwrap());
    assert_eq!(names(client.scan("")), ["file", "large", "list"]);
    assert_eq!(default.get("a").unwrap().unwrap().bytes, b"zero");
    assert_eq!(client.database(4).unwrap().get("a").unwrap().unwrap().bytes, b"four");
}
