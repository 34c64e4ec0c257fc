//! The expiry times (*deadlines*) of the fields of a hash. They are kept in the hash's tree, which is otherwise empty.
//!
//! | Key | Value |
//! |---|---|
//! | `0`, deadline, name | |
//! | `1`, name | deadline |
//!
//! The rank of a deadline is thus the number of fields that expire before it. A stored deadline is relative to
//! [`FieldExpiry::offset`], so a migration converts all of them to another group's clock by rewriting the header.

use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, malformed};
use crate::kv::tree::Tree;
use crate::kv::txn::Txn;
use crate::store::record::FieldExpiry;

const BY_TIME: u8 = 0;
const BY_NAME: u8 = 1;
/// Later deadlines are lowered to this one, so that adding an offset cannot overflow.
const MAX_DEADLINE: u64 = 1 << 62;

/// Reads and changes the deadlines in a tree. All times are on the group clock.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Deadlines {
    pub offset: i64,
}

impl Deadlines {
    pub fn get(self, txn: &Txn<'_>, tree: &Tree, name: &[u8]) -> Result<Option<u64>, Failure> {
        if tree.len() == 0 {
            return Ok(None);
        }
        tree.find(txn, &[&[BY_NAME], name].concat())?.map(|(_, stored)| self.decode(&stored)).transpose()
    }

    /// A deadline that has passed is stored as the current time.
    pub fn set(
        self,
        txn: &Txn<'_>,
        tree: &mut Tree,
        name: &[u8],
        deadline: Option<u64>,
    ) -> Result<(), Failure> {
        let old = self.get(txn, tree, name)?;
        let deadline = deadline.map(|time| time.clamp(txn.now(), MAX_DEADLINE));
        if old == deadline {
            return Ok(());
        }
        let by_time = |time| [&[BY_TIME][..], &self.encode(time), name].concat();
        let by_name = [&[BY_NAME], name].concat();
        if let Some(old) = old
            && !tree.remove(txn, &by_time(old))?
        {
            return Err(malformed());
        }
        let Some(deadline) = deadline else { return tree.remove(txn, &by_name).map(drop) };
        tree.put(txn, &by_time(deadline), Blob::default())?;
        tree.put(txn, &by_name, self.encode(deadline).to_vec().into())
    }

    /// Returns the number of deadlines up to and including `time`.
    pub fn count_until(self, txn: &Txn<'_>, tree: &Tree, time: u64) -> Result<u64, Failure> {
        tree.lower_bound(txn, &[&[BY_TIME][..], &self.encode(time + 1)].concat())
    }

    /// Returns the deadline with `rank`, and the name of its field.
    pub fn at(self, txn: &Txn<'_>, tree: &Tree, rank: u64) -> Result<(u64, Blob), Failure> {
        let key = tree.at(txn, rank, |element| element.key())?;
        let (stored, name) = key.get(1..).and_then(|rest| rest.split_at_checked(8)).ok_or_else(malformed)?;
        Ok((self.decode(stored)?, Blob(key.0.slice_ref(name))))
    }

    /// Returns the summary for the header of a hash with `len` fields.
    pub fn summarize(self, txn: &Txn<'_>, tree: &Tree, len: u64) -> Result<Option<FieldExpiry>, Failure> {
        let count = tree.len() / 2;
        if count == 0 {
            return Ok(None);
        }
        let last = if count == len { Some(self.at(txn, tree, count - 1)?.0) } else { None };
        Ok(Some(FieldExpiry { first: self.at(txn, tree, 0)?.0, last, offset: self.offset }))
    }

    /// The sign bit is flipped, so that the bytes sort like the numbers.
    fn encode(self, time: u64) -> [u8; 8] {
        ((time as i64).wrapping_sub(self.offset) ^ i64::MIN).to_be_bytes()
    }

    fn decode(self, stored: &[u8]) -> Result<u64, Failure> {
        let stored = i64::from_be_bytes(stored.try_into().map_err(|_| malformed())?) ^ i64::MIN;
        Ok(stored.wrapping_add(self.offset) as u64)
    }
}
