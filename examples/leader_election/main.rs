//! Elects one leader among several processes, with a TTL and a fencing token.
//!
//! Start a cluster with `catstore demo` and run the example in two terminals. Stop the leader, and the other
//! process takes over within five seconds.
//!
//! ```text
//! cargo run --example leader_election -- 3000 alice
//! cargo run --example leader_election -- 3000 bob
//! ```

mod election;

use catstore_client::Client;
use election::Leadership;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(5);

fn main() -> catstore_client::error::Result<()> {
    let node = std::env::args().nth(1).unwrap_or_else(|| "localhost:3000".to_owned());
    let name = std::env::args().nth(2).unwrap_or_else(|| std::process::id().to_string());
    let client = Client::connect(&node)?;
    loop {
        println!("{name} is a candidate");
        let mut leadership = Leadership::campaign(&client, "example/leader", &name, TTL)?;
        println!("{name} leads with fencing token {}", leadership.fencing_token);
        while leadership.renew()? {
            // The leader's work goes here. Each of its requests to other systems carries the fencing token.
            std::thread::sleep(TTL / 3);
        }
    }
}
