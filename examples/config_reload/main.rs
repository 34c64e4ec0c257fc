//! Keeps an application's configuration up to date with the keys under `config/`.
//!
//! Start a cluster with `catstore demo`, run the example, and change a setting in another terminal:
//!
//! ```text
//! cargo run --example config_reload -- 3000
//! catstore put config/color blue
//! ```

mod config;

use catstore_client::Client;
use std::ops::ControlFlow;

fn main() -> catstore_client::error::Result<()> {
    let node = std::env::args().nth(1).unwrap_or_else(|| "localhost:3000".to_owned());
    config::follow(&Client::connect(&node)?, "config/", |config| {
        println!("configuration: {config:?}");
        ControlFlow::Continue(())
    })
}
