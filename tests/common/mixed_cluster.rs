//! Fixtures for checking that every kind of node handles every kind of key in the same way.

use super::{Cluster, Node};

/// A master, a worker that owns all slots, its clone, and a worker in a second group that owns no slots.
pub struct MixedCluster {
    pub clone: Node,
    pub slotless: Node,
    pub cluster: Cluster,
}

impl MixedCluster {
    /// Starts the four nodes, passing `args` to each worker.
    pub fn start(args: &[&str]) -> MixedCluster {
        let cluster = Cluster::start_with(args);
        let clone = cluster.env.worker_with(&cluster.master, &[&["--clone", "0"], args].concat());
        let slotless = cluster.env.worker_with(&cluster.master, args);
        MixedCluster { clone, slotless, cluster }
    }

    /// Returns all nodes, each with a name for assertion messages.
    pub fn nodes(&self) -> [(&'static str, &Node); 4] {
        let MixedCluster { clone, slotless, cluster } = self;
        [("owner", &cluster.worker), ("clone", clone), ("slotless", slotless), ("master", &cluster.master)]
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
