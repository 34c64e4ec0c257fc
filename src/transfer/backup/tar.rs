//! Turns fragments into the entries of an archive.

use super::Format;
use crate::api::CollectionPage;
use crate::clock::wall_clock_ms;
use crate::kv::dump::export::ExportedFragment;
use crate::kv::libraries::{Catalog, LibraryOwner};
use crate::kv::rdb::dump_libraries;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use crate::store::record::CHUNK_SIZE;
use crate::transfer::archive::{
    ArchiveEntry, ArchiveIndex, ArchiveWriter, ArchivedDatabases, Origin, PartNumber,
};
use std::io::{self, BufWriter, Seek as _, Write};
use tempfile::SpooledTempFile;

/// The format of an [archive](crate::transfer::archive).
#[derive(Default)]
pub struct Archive {
    index: ArchiveIndex,
    value: ValueWriter,
}

impl Format for Archive {
    type Checkpoint = ArchiveIndex;

    fn begin(
        &mut self,
        out: &mut dyn Write,
        origin: &Origin,
        databases: &ArchivedDatabases,
    ) -> io::Result<()> {
        ArchiveWriter { writer: out, index: &mut self.index }.write_origin(origin, databases)
    }

    fn checkpoint(&self) -> ArchiveIndex {
        self.index
    }

    fn roll_back(&mut self, index: ArchiveIndex) {
        *self = Archive { index, ..Archive::default() };
    }

    fn write(
        &mut self,
        out: &mut dyn Write,
        fragment: ExportedFragment,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()> {
        self.value.write(fragment, expires_at_ms, &mut ArchiveWriter { writer: out, index: &mut self.index })
    }

    fn write_libraries(
        &mut self,
        out: &mut dyn Write,
        owner: LibraryOwner,
        catalog: &Catalog,
    ) -> io::Result<()> {
        let mut archive = ArchiveWriter { writer: out, index: &mut self.index };
        archive.write_libraries(owner, &dump_libraries(catalog.sources()), wall_clock_ms() / 1000)
    }

    fn finish(mut self, out: &mut dyn Write) -> io::Result<()> {
        ArchiveWriter { writer: out, index: &mut self.index }.finish(wall_clock_ms() / 1000)
    }
}

/// Writes the fragments of one value to an archive.
#[derive(Default)]
struct ValueWriter {
    fragments: u64,
    /// A string whose checksum is not known in advance. The archive needs the checksum before the value.
    held: Option<(SpooledTempFile, crc32fast::Hasher)>,
}

impl ValueWriter {
    fn write(
        &mut self,
        exported: ExportedFragment,
        expires_at_ms: Option<u64>,
        archive: &mut ArchiveWriter<'_>,
    ) -> io::Result<()> {
        let ExportedFragment { info, version, modified, length, checksum, fragment, is_last, .. } = exported;
        let entry = ArchiveEntry {
            key: info.key,
            content_type: info.content_type,
            modified_secs: modified / 1000,
            expires_at_ms,
            size: length,
            part: None,
            is_block_string: info.is_block_string,
        };
        let number = self.fragments + 1;
        self.fragments = if is_last { 0 } else { number };
        let bytes = match fragment {
            Fragment::Bytes(bytes) => bytes,
            Fragment::Items(items) => {
                let items = items.into_iter().map(|Element(item)| item).collect();
                let page = CollectionPage { key_type: info.key_type, version, length, items, cursor: None };
                // The JSON can be six times as large as the items, so it is produced twice rather than held.
                let Measured { size, crc } = write_json(Measured::default(), &page)?;
                let part = Some(PartNumber { number, is_last });
                archive.begin_entry(&ArchiveEntry { size, part, ..entry }, crc.finalize())?;
                return write_json(archive, &page)?.end_entry(size);
            }
        };
        if let Some(checksum) = checksum {
            if number == 1 {
                archive.begin_entry(&entry, checksum)?;
            }
            archive.write_all(&bytes)?;
        } else {
            let (held, crc) =
                self.held.get_or_insert_with(|| (tempfile::spooled_tempfile(CHUNK_SIZE), Default::default()));
            held.write_all(&bytes).map_err(|error| io::Error::other(format!("in $TMPDIR: {error}")))?;
            crc.update(&bytes);
            if is_last && let Some((mut held, crc)) = self.held.take() {
                archive.begin_entry(&entry, crc.finalize())?;
                held.rewind().and_then(|()| io::copy(&mut held, archive))?;
            }
        }
        if is_last { archive.end_entry(length) } else { Ok(()) }
    }
}

fn write_json<W: Write>(out: W, page: &CollectionPage) -> io::Result<W> {
    let mut out = BufWriter::new(out);
    serde_json::to_writer(&mut out, page)?;
    out.into_inner().map_err(io::IntoInnerError::into_error)
}

/// The size and the checksum of the bytes that were written to it.
#[derive(Default)]
struct Measured {
    size: u64,
    crc: crc32fast::Hasher,
}

impl Write for Measured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.size += bytes.len() as u64;
        self.crc.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
