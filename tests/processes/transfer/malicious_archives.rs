//! `restore` treats the sizes and names in an archive as untrusted input.

use catstore_harness::Cluster;
use std::fs;
use tar::{Builder, EntryType, Header};

/// Returns the entries that precede the keys in a backup of `cluster`, which must be empty.
fn first_entries(cluster: &Cluster) -> Vec<u8> {
    cluster.run(&["backup", "empty.tar"]).assert_exit(0);
    let backup = fs::read(cluster.env.path("cwd/empty.tar")).unwrap();
    backup.chunks(512).take_while(|block| !block.starts_with(b"%index.json")).flatten().copied().collect()
}

/// Builds the header of one member, with a checksum record as in a real backup.
fn archive(name: &str, kind: EntryType, size: u64) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    let records = [("path", name.as_bytes()), ("SCHILY.xattr.user.catstore.check", b"00000000")];
    builder.append_pax_extensions(records).unwrap();
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    if kind == EntryType::GNUSparse {
        header.set_size(0);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.sparse[0].set_offset(size);
        gnu.sparse[0].set_length(0);
        gnu.set_real_size(size);
    } else {
        header.set_size(size);
    }
    header.set_cksum();
    [&builder.get_ref()[..], header.as_bytes(), &[0; 1024]].concat()
}

#[test]
fn invalid_archive_members_are_rejected_before_they_are_read() {
    let cluster = Cluster::start();
    let start = first_entries(&cluster);
    for (archive, reason) in [
        (archive("k", EntryType::GNUSparse, 64 << 20), "not a regular file"),
        (archive("k", EntryType::Symlink, 0), "not a regular file"),
        (archive("k", EntryType::Regular, 1 << 30), "claims 1073741824 bytes"),
        (archive("k", EntryType::Regular, 1 << 60), "the maximum value size is"),
        (archive(&"k".repeat(1 << 20), EntryType::Regular, 0), "headers of an entry exceed"),
    ] {
        fs::write(cluster.env.path("cwd/evil.tar"), [&start[..], &archive].concat()).unwrap();
        for command in [&["restore", "evil.tar"][..], &["restore", "evil.tar", "--dry-run"]] {
            let error = cluster.run(command).assert_exit(5).stderr;
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }
}

#[test]
fn names_and_keys_cannot_inject_terminal_escape_sequences() {
    const NAME: &str = "a\x1b]0;title\x07\u{9b}2J\u{202e}";
    let assert_printable = |text: &str| {
        assert!(text.contains("title") && !text.contains(['\x1b', '\x07', '\u{9b}', '\u{202e}']), "{text:?}");
    };
    let cluster = Cluster::start();
    let start = first_entries(&cluster);
    // The `tar` crate quotes the name in its own error about a malformed header.
    let mut malformed = [0; 512];
    malformed[..NAME.len()].copy_from_slice(NAME.as_bytes());
    malformed[148] = b'x';
    for archive in [&archive(NAME, EntryType::Regular, 0)[..], &malformed] {
        assert_printable(
            &cluster
                .env
                .run_with_input(&cluster.server, &["restore"], &[&start, archive].concat())
                .assert_exit(5)
                .stderr,
        );
    }
    cluster.server.put(NAME, "x");
    assert_printable(&cluster.run(&["list"]).assert_exit(0).text());
    let listing = cluster.run(&["list", "--json"]).assert_exit(0);
    assert_printable(&listing.text());
    assert_eq!(listing.json()["keys"][0]["key"], NAME);
}
