//! Files that `/put_file` must not read even though they are below `--files`.
//!
//! `--files` defaults to the current directory, which is where `catstore token` writes its secrets and where other
//! nodes often keep their data. A stored file is readable with any read token. The checks use the open file rather
//! than the requested name, so links and renamed copies do not bypass them.

use crate::node::is_data_dir;
use crate::node::tokens::looks_like_token_file;
use crate::reload::decode_text;
use rustls::pki_types::PrivateKeyDer;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// How many bytes at the start of a file are searched for secrets.
const SCAN_LEN: u64 = 1 << 20;
/// Text that occurs in PEM, OpenSSH, PGP and PuTTY private keys.
const KEY_MARKERS: [&str; 3] = ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "PuTTY-User-Key-File-"];
/// File extensions of key stores, which are detected by name rather than by content.
const KEY_STORE_EXTENSIONS: [&str; 3] = ["p12", "pfx", "jks"];

/// Returns the reason why the regular file `file` must not be stored, or `None` if it may be stored. `path` is its
/// resolved path, and `token_files` are the node's own token files. Performs blocking I/O, and leaves `file`
/// positioned at its start.
pub fn reason_to_reject(
    mut file: &File,
    path: &Path,
    token_files: &[PathBuf],
) -> io::Result<Option<&'static str>> {
    let metadata = file.metadata()?;
    let is_same_file = |path: &Path| {
        fs::metadata(path).is_ok_and(|other| (other.dev(), other.ino()) == (metadata.dev(), metadata.ino()))
    };
    // A link in /proc can lead to a deleted file or into another mount namespace, where `path` is meaningless.
    if crate::system::is_in_proc(file)? || !is_same_file(path) {
        return Ok(Some("it is in /proc, or is no longer at its path"));
    }
    if metadata.nlink() > 1 {
        return Ok(Some("it has other hard links, which may be in a protected directory"));
    }
    if path.ancestors().skip(1).any(is_data_dir) {
        return Ok(Some("it is in a node's data directory"));
    }
    let mut start = Vec::new();
    file.take(SCAN_LEN).read_to_end(&mut start)?;
    file.rewind()?;
    // A secret is ASCII, so without these bytes it reads the same in every form of Unicode, and in a mix of them.
    let text = decode_text(&Vec::from_iter(start.iter().copied().filter(|byte| (1..0xfe).contains(byte))))?;
    if is_private_key(path, &start, &text) {
        return Ok(Some("it contains a private key"));
    }
    if token_files.iter().any(|own| is_same_file(own)) || looks_like_token_file(&text) {
        return Ok(Some("it looks like a token file"));
    }
    Ok(None)
}

fn is_private_key(path: &Path, start: &[u8], text: &str) -> bool {
    let extension = path.extension().unwrap_or_default();
    KEY_STORE_EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known))
        || KEY_MARKERS.iter().any(|marker| text.contains(marker))
        || PrivateKeyDer::try_from(start).is_ok()
}
