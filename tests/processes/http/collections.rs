//! Collections over HTTP, in the client library and in the CLI.

use catstore_client::Client;
use catstore_client::api::KeyType;
use catstore_client::error::ErrorCode;
use catstore_harness::Cluster;
use catstore_harness::collections::{LARGE_LEN, create_samples};
use catstore_harness::redis_client::Redis;
use serde_json::json;
use std::collections::BTreeSet;

#[test]
#[ignore = "make test-all"]
fn collections_are_read_in_pages() {
    let cluster = Cluster::start();
    let node = cluster.gateway();
    create_samples(&mut Redis::connect(node.port).unwrap());

    let list = node.get("/kv/list").assert_status(200);
    let version = list.version();
    assert_eq!(
        list.json(),
        json!({"type": "list", "version": version, "length": 4, "items": ["a", "b", "a", ""]})
    );
    let head = node.request("HEAD", "/kv/hash", &[], None).assert_status(200);
    assert_eq!((head.header("catstore-type"), head.header("catstore-length")), (Some("hash"), Some("3")));
    assert!(head.header("catstore-ttl-ms").is_some() && head.header("accept-ranges").is_none());
    assert_eq!(node.get("/kv/bitmap").header("catstore-type"), Some("string"));
    assert_eq!(node.get("/get/zset?limit=2").json()["items"][1], json!({"member": "tenth", "score": "0.1"}));
    let entry = json!([{"id": "1-1", "fields": [["f", "v"], ["f", "w"]]}]);
    assert_eq!(node.get("/kv/stream?limit=1&consistency=stale").json()["items"], entry);
    node.request("GET", "/kv/list", &[("If-None-Match", &format!("\"{version}\""))], None).assert_status(304);
    node.request("GET", "/kv/list", &[("If-Match", "\"0\"")], None).assert_status(412);
    for query in ["cursor=x", "cursor=AAE", "limit=0"] {
        node.get(&format!("/kv/zset?{query}")).assert_problem(400, "bad_request");
    }

    for key in ["large-hash", "large-list", "large-set", "large-zset", "large-stream"] {
        let mut items = Vec::new();
        let mut query = String::new();
        loop {
            let page = node.get(&format!("/kv/{key}?limit=700{query}")).assert_status(200).json();
            assert!(page["items"].as_array().unwrap().len() <= 700);
            items.extend(page["items"].as_array().unwrap().iter().map(ToString::to_string));
            let Some(cursor) = page["cursor"].as_str() else { break };
            query = format!("&cursor={cursor}");
        }
        assert_eq!((items.len(), BTreeSet::from_iter(&items).len()), (LARGE_LEN, LARGE_LEN), "{key}");
        assert_eq!(cluster.run(&["get", key]).assert_exit(0).text().lines().count(), LARGE_LEN, "{key}");
    }

    assert_eq!(cluster.run(&["get", "stream"]).assert_exit(0).text(), "1-1\tf\tv\tf\tw\n3-0\tf\tv\n");
    cluster.run(&["get", "list", "-o", "list.txt"]).assert_exit(0);
    assert_eq!(std::fs::read(cluster.env.path("cwd/list.txt")).unwrap(), b"a\nb\na\n\n");
    let stat = cluster.run(&["stat", "large-set", "--json"]).assert_exit(0).json();
    assert!(stat["type"] == "set" && stat["length"] == LARGE_LEN, "{stat}");
    assert!(cluster.run(&["list", "zset"]).assert_exit(0).text().ends_with("\tzset\n"));
    assert_eq!(node.get("/kv?prefix=hash&values=true").json()["keys"][0]["type"], "hash");

    let client = Client::connect(&node.address()).unwrap();
    assert_eq!(client.get("set").unwrap_err().code(), ErrorCode::BadRequest);
    assert_eq!(client.collection_page("string", None, false).unwrap_err().code(), ErrorCode::BadRequest);
    assert_eq!(client.collection_page("set", None, false).unwrap().unwrap().key_type, KeyType::Set);
    assert_eq!(client.collection_page("absent", None, false).unwrap(), None);
    assert_eq!(client.get("bitmap").unwrap().unwrap().bytes.len(), 9_000_001);

    node.request("PUT", "/kv/large-list", &[], Some(b"replaced")).assert_status(200);
    node.assert_value("large-list", "replaced");
    node.request("DELETE", "/kv/large-stream", &[], None).assert_status(204);
    assert_eq!(node.value("large-stream"), None);
}
