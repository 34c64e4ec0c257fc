//! Demonstrates the client library: put, get, compare-and-swap, scan and delete.
//!
//! Start a cluster with `catstore demo`, then pass the address of any node:
//!
//! ```text
//! cargo run --example client -- 3000
//! ```
//!
//! The example writes keys that start with `example/`, and deletes all such keys before it exits.

use catstore_client::Client;

fn main() -> anyhow::Result<()> {
    let node = std::env::args().nth(1).unwrap_or_else(|| "localhost:3000".to_owned());
    let client = Client::connect(&node)?;

    let response = client.put("example/A", "happy")?;
    println!("stored example/A at version {}", response.version);

    if let Some(value) = client.get("example/A")? {
        println!("example/A is {:?}", String::from_utf8_lossy(&value.bytes));
    }

    increment_counter(&client)?;
    increment_counter(&client)?;

    for entry in client.scan("example/") {
        let entry = entry?;
        let key = String::from_utf8_lossy(&entry.key.0);
        println!("{key}: {} bytes, version {}", entry.size, entry.version);
        client.delete(&entry.key.0)?;
    }
    println!(
        "version of example/A after deletion: {:?}",
        client.get("example/A")?.map(|value| value.version)
    );
    Ok(())
}

/// Increments a counter atomically. If another client changes it between the read and the write, the
/// compare-and-swap fails and the loop tries again.
fn increment_counter(client: &Client) -> anyhow::Result<()> {
    loop {
        let (number, version) = match client.get("example/counter")? {
            Some(value) => (String::from_utf8_lossy(&value.bytes).parse().unwrap_or(0), Some(value.version)),
            None => (0, None),
        };
        if let Some(response) =
            client.compare_and_swap("example/counter", version, (number + 1).to_string())?
        {
            println!("example/counter is {} at version {}", number + 1, response.version);
            return Ok(());
        }
    }
}
