//! Tests strings, pipelines, transactions and scans with redis-rs.

use redis::{Commands, RedisResult};
use std::collections::HashSet;

fn main() -> RedisResult<()> {
    let address = std::env::var("CATSTORE_ADDRESS").expect("CATSTORE_ADDRESS must be set");
    let mut client = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    redis::cmd("FLUSHDB").exec(&mut client)?;

    let () = client.set_ex("A", "happy", 60)?;
    assert_eq!(client.get::<_, String>("A")?, "happy");
    assert_eq!(client.get::<_, Option<String>>("missing")?, None);
    let binary_value: Vec<u8> = (0..1 << 20).map(|number| number as u8).collect();
    let () = client.set("bytes", &binary_value)?;
    assert_eq!(client.get::<_, Vec<u8>>("bytes")?, binary_value);

    let mut pipeline = redis::pipe();
    for number in 0..5000 {
        pipeline.set(format!("many:{number}"), number).ignore();
    }
    pipeline.exec(&mut client)?;
    let seen: HashSet<String> = client.scan_match("many:*")?.collect::<RedisResult<_>>()?;
    assert_eq!(seen.len(), 5000);

    let replies: (i64, i64) =
        redis::pipe().atomic().set("B", 20).ignore().incr("B", 1).incr("B", 21).query(&mut client)?;
    assert_eq!(replies, (21, 42));
    let doubled: (i64,) = redis::transaction(&mut client, &["B"], |client, pipeline| {
        let value: i64 = client.get("B")?;
        pipeline.set("B", value * 2).ignore().get("B").query(client)
    })?;
    assert_eq!(doubled, (84,));
    let error = client.incr::<_, _, i64>("A", 1).expect_err("A is not an integer");
    assert!(error.to_string().contains("not an integer"), "{error}");
    Ok(())
}
