//! What the commands of one entry change, as it gathers: each command reads the rows as those before it in the same
//! entry left them. A row that changes several times is written once.

use super::blob::position;
use super::machine::{DigestOrder, Effect, Payload};
use crate::error::Result;
use crate::store::keys;
use crate::store::record::{self, Meta, Record};
use crate::store::state::{Batch, State};
use crate::store::value_log::ValuePointer;
use foldhash::HashMap;

/// The file number in a pointer whose offset is an index into [`Changes::computed`]. Such pointers never leave this entry.
const COMPUTED_FILE: u32 = u32::MAX;

/// The rows as the commands of an entry have left them so far.
pub struct Changes<'a> {
    state: &'a dyn State,
    /// What the entry carries.
    payload: &'a Payload,
    batch: Batch,
    /// Where in the batch a row is.
    places: HashMap<Vec<u8>, usize>,
    replace: Option<Batch>,
    /// Long values that are not in the payload. They are kept out of their rows so that looking up a row never copies one.
    computed: Vec<Vec<u8>>,
    /// The length of the batch at the last savepoint.
    saved: usize,
    /// Earlier values of the first `saved` changes that were overwritten since, with their positions.
    undo: Vec<(usize, Option<Vec<u8>>)>,
    /// Members that are to take a digest of the rows as the entry leaves them.
    pub digest: Option<DigestOrder>,
}

impl<'a> Changes<'a> {
    /// No changes to `state` so far, by an entry that carries `payload`.
    pub fn new(state: &'a dyn State, payload: &'a Payload) -> Changes<'a> {
        Changes {
            state,
            payload,
            batch: Batch::default(),
            places: HashMap::default(),
            replace: None,
            computed: Vec::new(),
            saved: 0,
            undo: Vec::new(),
            digest: None,
        }
    }

    /// The rows before the entry.
    pub fn state(&self) -> &'a dyn State {
        self.state
    }

    /// The value of a row, as it is now.
    pub fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.places.get(row) {
            Some(place) => Ok(self.batch.changes[*place].1.clone()),
            None => self.state.get(row),
        }
    }

    /// Writes a row.
    pub fn put(&mut self, row: Vec<u8>, value: Vec<u8>) {
        self.change(row, Some(value));
    }

    /// Writes the row of a value with these facts. A long one that came with the entry stays where the log has it.
    pub fn put_value(&mut self, row: Vec<u8>, meta: &Meta, value: &[u8]) {
        let values = self.state.value_log();
        let stays = meta.chunks.is_none() && !meta.indirect && values.should_separate(value.len());
        let found = self.payload.place.filter(|_| stays).zip(position(&self.payload.bytes, value));
        let encoded = match found {
            Some((ValuePointer { file, offset }, position)) => {
                values.mark_referenced(file);
                let place = ValuePointer { file, offset: offset + position as u32 };
                record::encode_indirect(&record::encode(meta, &[]), place, value.len())
            }
            None if stays => {
                let pointer = ValuePointer { file: COMPUTED_FILE, offset: self.computed.len() as u32 };
                self.computed.push(value.to_vec());
                record::encode_indirect(&record::encode(meta, &[]), pointer, value.len())
            }
            None => record::encode(meta, value),
        };
        self.put(row, encoded);
    }

    /// Like [`Record::load_value`], but also finds values that this entry computed.
    pub fn load_value(&self, key: &[u8], record: &Record) -> Result<Record> {
        match inline_computed(&self.computed, &keys::record(key), record.row()) {
            Some(inline) => Record::decode_unverified(inline),
            None => record.load_value(key, self.state.value_log()),
        }
    }

    /// Removes a row.
    pub fn delete(&mut self, row: Vec<u8>) {
        self.change(row, None);
    }

    /// Marks the state that [`Changes::roll_back`] returns to, replacing any earlier savepoint.
    pub fn savepoint(&mut self) {
        self.saved = self.batch.changes.len();
        self.undo.clear();
    }

    /// Discards all puts and deletes since the last savepoint.
    pub fn roll_back(&mut self) {
        for (row, _) in self.batch.changes.drain(self.saved..) {
            self.places.remove(&row);
        }
        for (place, value) in self.undo.drain(..).rev() {
            self.batch.changes[place].1 = value;
        }
    }

    /// Replaces every row by `rows`.
    pub fn replace(&mut self, rows: Batch) {
        self.places.clear();
        self.batch = Batch::default();
        self.replace = Some(rows);
    }

    /// At most `limit` rows from `from` up to `to`, as they were before the entry.
    pub fn first_rows(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        self.state.scan_keys(from, to, limit)
    }

    /// The rows that change, as far as the entry has come; none of an entry that replaces every row.
    pub fn changed(&self) -> &[(Vec<u8>, Option<Vec<u8>>)] {
        &self.batch.changes
    }

    /// What the entry does to the rows; `last` is written with it.
    pub fn into_effect(self, (row, value): (Vec<u8>, Vec<u8>)) -> Effect {
        let (mut batch, effect): (Batch, fn(Batch) -> Effect) = match self.replace {
            Some(rows) => (rows, Effect::Replace),
            None => (self.batch, Effect::Write),
        };
        if !self.computed.is_empty() {
            for (row, value) in &mut batch.changes {
                if let Some(inline) =
                    value.as_ref().and_then(|value| inline_computed(&self.computed, row, value))
                {
                    *value = Some(inline);
                }
            }
        }
        batch.changes.push((row, Some(value)));
        effect(batch)
    }

    fn change(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        if let Some(rows) = &mut self.replace {
            // After a clear in the same entry only its remembered request can follow: both have the entry alone.
            rows.changes.push((row, value));
            return;
        }
        match self.places.get(&row) {
            Some(place) => {
                let old = std::mem::replace(&mut self.batch.changes[*place].1, value);
                if *place < self.saved {
                    self.undo.push((*place, old));
                }
            }
            None => {
                self.places.insert(row.clone(), self.batch.changes.len());
                self.batch.changes.push((row, value));
            }
        }
    }
}

/// Returns `encoded` with its value inline, if it points to one of the `computed` values.
fn inline_computed(computed: &[Vec<u8>], row: &[u8], encoded: &[u8]) -> Option<Vec<u8>> {
    let (pointer, head, length) = record::row_pointer(row, encoded)?;
    let value = computed.get(pointer.offset as usize).filter(|_| pointer.file == COMPUTED_FILE)?;
    let mut inline = record::inline_buffer(&encoded[..head], length);
    inline.extend_from_slice(value);
    Some(inline)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::state::Generations as _;
    use raft::eraftpb::ConfState;

    #[test]
    fn a_row_that_changes_twice_is_written_once() {
        let (_, generations) = SimDisk::new(1, ConfState::default(), &Batch::default()).open();
        let (state, payload) = (generations.live(), Payload::default());
        let mut changes = Changes::new(&*state, &payload);
        changes.put(b"A".to_vec(), b"1".to_vec());
        assert_eq!(changes.get(b"B").unwrap(), None);
        changes.put(b"B".to_vec(), b"2".to_vec());
        changes.put(b"B".to_vec(), b"3".to_vec());
        changes.delete(b"A".to_vec());
        assert_eq!(changes.get(b"B").unwrap().unwrap(), b"3");
        assert_eq!(changes.get(b"A").unwrap(), None);
        let rows: Vec<&[u8]> = changes.changed().iter().map(|(row, _)| &row[..]).collect();
        assert_eq!(rows, [b"A", b"B"]);
    }
}
