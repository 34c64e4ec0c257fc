//! Four nodes that must answer alike, and keys that are hard to carry.

use super::{Cluster, Node};

/// A worker that holds all keys, its clone, a founder without slots, and their master.
pub struct MixedCluster {
    pub clone: Node,
    pub slotless: Node,
    pub cluster: Cluster,
}

impl MixedCluster {
    /// Starts the four; each worker gets `arguments` too.
    pub fn start(arguments: &[&str]) -> MixedCluster {
        let cluster = Cluster::start_with(arguments);
        let clone = cluster.env.worker_with(&cluster.master, &[&["--clone", "0"], arguments].concat());
        let second = cluster.env.worker_with(&cluster.master, arguments);
        MixedCluster { clone, slotless: second, cluster }
    }

    /// Each with its name.
    pub fn nodes(&self) -> [(&'static str, &Node); 4] {
        let MixedCluster { clone, slotless: second, cluster } = self;
        [("owner", &cluster.worker), ("clone", clone), ("founder", second), ("master", &cluster.master)]
    }
}

/// Keys that are awkward in URLs, in JSON or on disk.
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
