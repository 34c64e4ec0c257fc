//! Fixtures for checking that every kind of node handles every kind of key in the same way.

use super::{Cluster, Node};

/// A server that owns all slots, a worker that is its clone, a server in a group without slots, and a master.
pub struct MixedCluster {
    pub clone: Node,
    pub slotless: Node,
    pub master: Node,
    pub cluster: Cluster,
}

impl MixedCluster {
    /// Starts the four nodes, passing `args` to those that store keys.
    pub fn start(args: &[&str]) -> MixedCluster {
        let cluster = Cluster::start_with(args);
        let clone = cluster.env.worker_with(&cluster.server, &[&["--clone", "0"], args].concat());
        let slotless = cluster.env.join_new_group(&cluster.server, args);
        let master = cluster.env.start("master", &["--join", &cluster.server.address()]);
        MixedCluster { clone, slotless, master, cluster }
    }

    /// Returns all nodes, each with a name for assertion messages.
    pub fn nodes(&self) -> [(&'static str, &Node); 4] {
        let MixedCluster { clone, slotless, master, cluster } = self;
        [("owner", &cluster.server), ("clone", clone), ("slotless", slotless), ("master", master)]
    }
}

/// Keys that need special handling in URLs, in JSON or on disk.
pub fn edge_case_keys() -> Vec<Vec<u8>> {
    let text = [
        "with space",
        "with/slash",
        "/",
        "//",
        "/leading",
        "trailing/",
        "100%",
        "%41",
        "a+b",
        "a&b=c?d#e",
        "grüße",
        "😀🐈",
        "..",
        ".",
        "a/../b",
        "\"quoted\"",
        "back\\slash",
        "new\nline",
        "{tag}x",
    ];
    let bytes = [vec![0], vec![0xff], b"a\0b\xff\xfe/".to_vec(), vec![b'k'; 4096]];
    text.iter().map(|text| text.as_bytes().to_vec()).chain(bytes).collect()
}
