//! Verifies an archive, or writes its keys to a cluster while reading it.

use super::archive::{self, ArchiveEntry, ArchiveIndex, EntryReader};
use super::loader::{Incoming, Loader, Rejection};
use crate::api::slots::{split_database, stored_key};
use crate::api::{CollectionPage, KeyType};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::{KeyInfo, Piece};
use crate::store::record::CHUNK_SIZE;
use crate::text;
use std::io::{self, Read};

/// The result of a restore that read the whole archive.
#[derive(Debug, Default)]
pub struct Restored {
    pub index: ArchiveIndex,
    /// The number of keys that were skipped because they had expired.
    pub expired: u64,
    /// The number of keys that the cluster rejected.
    pub rejected: u64,
}

/// Checks every checksum of an archive. `length` is its size, if known.
///
/// # Errors
///
/// As for [`archive::read_entries`].
pub fn verify(reader: impl Read, length: Option<u64>) -> Result<ArchiveIndex> {
    archive::read_entries(reader, length, |entry, value| read_pieces(entry, value, |_, _| Ok(())))
}

/// Writes the keys of an archive, with the prefix `into` within their databases. Calls `report` for each key that
/// the cluster rejects.
///
/// # Errors
///
/// Fails if the archive is corrupt or the cluster accepts no writes. The hint says how far the restore got.
pub fn restore(
    client: &Client,
    (reader, length): (impl Read, Option<u64>),
    into: &[u8],
    report: impl Fn(&Rejection),
) -> Result<Restored> {
    let (mut loader, mut incoming, mut restored) = (Loader::new(client)?, None, Restored::default());
    let (mut sent, mut last) = (0, Vec::new());
    let mut report_rejections = |loader: &mut Loader<'_>| {
        restored.rejected += loader.rejections.drain(..).inspect(&report).count() as u64;
    };
    let read = archive::read_entries(reader, length, |entry, value| {
        if entry.expires_at_ms.is_some_and(|at| at <= wall_clock_ms()) {
            restored.expired += u64::from(entry.completes_key());
            incoming.take().into_iter().for_each(|value| loader.abandon(value));
            return read_pieces(entry, value, |_, _| Ok(()));
        }
        read_pieces(entry, value, |key_type, piece| {
            // If the clock steps back, the later parts of a key that had expired must not replace it.
            if incoming.is_none() && entry.part.is_none_or(|part| part.number == 1) {
                incoming = Some(Incoming::new(key_info(entry, key_type, into)));
            }
            incoming.as_mut().map_or(Ok(()), |value| loader.write(value, piece))
        })?;
        if let Some(value) = incoming.take_if(|_| entry.completes_key()) {
            loader.finish(value, entry.expires_at_ms)?;
            report_rejections(&mut loader);
            (sent, last) = (sent + 1, entry.key.clone());
        }
        Ok(())
    });
    // After an outage, each further write would only wait for its own timeout.
    let flushed = if read.as_ref().is_err_and(Error::is_transient) {
        Ok(())
    } else {
        incoming.into_iter().for_each(|value| loader.abandon(value));
        loader.flush()
    };
    report_rejections(&mut loader);
    let index = read.and_then(|index| flushed.map(|()| index)).map_err(|error| {
        let detail = match loader.written {
            done if done < sent => format!("at least {done} of the first {sent} keys were restored"),
            0 => "no keys were restored".to_owned(),
            1 => format!("1 key was restored: {}", text::escape(&last)),
            _ => format!("{sent} keys were restored, up to {}", text::escape(&last)),
        };
        let hint = error.hint_text().map(|hint| format!("{detail}; {hint}")).unwrap_or(detail);
        error.hint(hint)
    })?;
    Ok(Restored { index, ..restored })
}

fn key_info(entry: &ArchiveEntry, key_type: KeyType, into: &[u8]) -> KeyInfo {
    let (database, name) = split_database(&entry.key);
    KeyInfo {
        key: stored_key(database, &[into, name].concat()),
        key_type,
        content_type: entry.content_type.clone(),
        is_block_string: entry.is_block_string,
    }
}

/// Passes the value of an entry to `visit` in at least one piece, and verifies it. The pieces of a string come before
/// its verification.
fn read_pieces(
    entry: &ArchiveEntry,
    value: &mut EntryReader<'_>,
    mut visit: impl FnMut(KeyType, Piece) -> Result<()>,
) -> Result<()> {
    if entry.part.is_some() {
        let mut json = Vec::new();
        value.read_to_end(&mut json).map_err(read_error)?;
        value.verify(entry)?;
        let page = serde_json::from_slice::<CollectionPage>(&json).ok();
        let page = page.filter(|page| page.key_type != KeyType::String).ok_or_else(|| {
            archive::corrupt_archive(&format!("part of {} is malformed", text::escape(&entry.key)))
        })?;
        return visit(page.key_type, Piece::items(page.items));
    }
    loop {
        let mut bytes = Vec::with_capacity(entry.size.min(CHUNK_SIZE as u64) as usize);
        let count = value.take(CHUNK_SIZE as u64).read_to_end(&mut bytes).map_err(read_error)?;
        visit(KeyType::String, Piece::Bytes(bytes.into()))?;
        if count < CHUNK_SIZE {
            return value.verify(entry);
        }
    }
}

pub fn read_error(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot read the archive").cause(error)
}
