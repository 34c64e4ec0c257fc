//! Entry IDs, and tables of rows that are ordered by them.

use super::Stream;
use crate::codec::Blob;
use crate::kv::model::{Failure, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Order, Row, malformed};
use crate::store::keys::Space;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::{Bound, ControlFlow, RangeInclusive};

const ID_LEN: usize = size_of::<u128>();

/// The ID of a stream entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StreamId {
    /// The first part, which is a Unix time in milliseconds unless the client chose it.
    pub ms: u64,
    /// The sequence number, which orders entries that have the same `ms`.
    pub sequence: u64,
}

impl StreamId {
    /// `0-0`, which no entry can have.
    pub const MIN: StreamId = StreamId { ms: 0, sequence: 0 };
    /// The greatest ID.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, sequence: u64::MAX };
    pub(super) const ALL: RangeInclusive<StreamId> = StreamId::MIN..=StreamId::MAX;

    /// Returns the next ID, or `None` on overflow.
    pub fn next(self) -> Option<StreamId> {
        self.to_number().checked_add(1).map(StreamId::from_number)
    }

    /// Returns the previous ID, or `None` on underflow.
    pub fn previous(self) -> Option<StreamId> {
        self.to_number().checked_sub(1).map(StreamId::from_number)
    }

    fn to_number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.sequence)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, sequence: number as u64 }
    }

    pub(super) fn reply(self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        txn.bulk(self.to_string().into())
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.ms, self.sequence)
    }
}

/// The number of rows in a [`IdRows`] and the bounds of their IDs. The bounds allow scans to avoid deleted rows.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) len: u64,
    /// The smallest ID, or `0-0` if there are no rows. After a removal it is only a lower bound until
    /// [`IdRows::settle`] is called.
    pub(super) first: StreamId,
    /// An upper bound on the IDs. It is not kept exact, because in a queue with one old entry, that would require
    /// skipping the same deleted rows every time the newest entry is removed.
    ceiling: StreamId,
    #[serde(skip)]
    first_is_removed: bool,
}

/// A set of rows whose subkeys consist of a common prefix followed by an ID. The caller is responsible for storing
/// the table's [`Extent`].
pub(super) struct IdRows {
    pub(super) space: Space,
    pub(super) prefix: Vec<u8>,
}

impl IdRows {
    fn subkey(&self, id: StreamId) -> Vec<u8> {
        [&self.prefix[..], &id.to_number().to_be_bytes()].concat()
    }

    pub(super) fn get(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        extent: Extent,
        id: StreamId,
    ) -> Result<Option<Row>, Failure> {
        if extent.len == 0 || id < extent.first || id > extent.ceiling {
            return txn.charge_rows(1).map(|()| None);
        }
        stream.get(txn, self.space, &self.subkey(id))
    }

    pub(super) fn scan(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        extent: Extent,
        ids: RangeInclusive<StreamId>,
        order: Order,
        mut visit: impl FnMut(StreamId, Row) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        let (from, to) = (extent.first.max(*ids.start()), extent.ceiling.min(*ids.end()));
        if extent.len == 0 || from > to {
            return Ok(());
        }
        if from == to {
            return self.get(txn, stream, extent, from)?.map_or(Ok(()), |row| visit(from, row).map(drop));
        }
        let (from, to, mut unseen) = (self.subkey(from), self.subkey(to), extent.len);
        stream.scan(txn, self.space, (Bound::Included(&from[..]), Bound::Included(&to[..])), order, |row| {
            let id = row.subkey.last_chunk::<ID_LEN>().ok_or_else(malformed)?;
            let flow = visit(StreamId::from_number(u128::from_be_bytes(*id)), row)?;
            unseen -= 1;
            Ok(if unseen == 0 { ControlFlow::Break(()) } else { flow })
        })
    }

    /// Returns the first `limit` rows of a scan.
    pub(super) fn range(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        extent: Extent,
        ids: RangeInclusive<StreamId>,
        order: Order,
        limit: u64,
    ) -> Result<Vec<(StreamId, Row)>, Failure> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.scan(txn, stream, extent, ids, order, |id, row| {
                rows.push((id, row));
                Ok(if (rows.len() as u64) < limit {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            })?;
        }
        Ok(rows)
    }

    /// Returns the first row in `order`.
    pub(super) fn edge(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        extent: Extent,
        order: Order,
    ) -> Result<Option<(StreamId, Row)>, Failure> {
        Ok(self.range(txn, stream, extent, StreamId::ALL, order, 1)?.pop())
    }

    /// Adds a row, which must be absent.
    pub(super) fn insert(
        &self,
        txn: &mut Txn<'_>,
        stream: &mut Stream<'_>,
        extent: &mut Extent,
        id: StreamId,
        value: Blob,
    ) -> Result<(), Failure> {
        if extent.len == 0 || id <= extent.first {
            (extent.first, extent.first_is_removed) = (id, false);
        }
        (extent.len, extent.ceiling) = (extent.len + 1, extent.ceiling.max(id));
        stream.insert(txn, self.space, &self.subkey(id), value)
    }

    /// Removes a row, which must exist and have a value of `size` bytes.
    pub(super) fn remove(
        &self,
        txn: &mut Txn<'_>,
        stream: &mut Stream<'_>,
        extent: &mut Extent,
        id: StreamId,
        size: u64,
    ) -> Result<(), Failure> {
        extent.len = extent.len.checked_sub(1).ok_or_else(malformed)?;
        extent.first_is_removed |= id == extent.first;
        if extent.len == 0 {
            *extent = Extent::default();
        }
        stream.remove(txn, self.space, &self.subkey(id), size)
    }

    /// Makes `extent.first` exact again. This steps over each deleted row only once.
    pub(super) fn settle(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        extent: &mut Extent,
    ) -> Result<(), Failure> {
        if extent.first_is_removed {
            extent.set_first(self.edge(txn, stream, *extent, Order::Ascending)?.ok_or_else(malformed)?.0);
        }
        if extent.len == 1 {
            extent.ceiling = extent.first;
        }
        Ok(())
    }
}

impl Extent {
    /// Sets the smallest ID when the caller already knows it, which avoids a seek in [`IdRows::settle`].
    pub(super) fn set_first(&mut self, id: StreamId) {
        (self.first, self.first_is_removed) = (id, false);
    }
}
