//! Encodings of rows that both evaluating and applying an entry need.

use crate::api::slots::SlotTable;
use crate::error::{Error, ErrorCode, Result};
use crate::store::record;

pub fn encode_slots(slots: &SlotTable) -> Result<Vec<u8>> {
    serde_json::to_vec(slots)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the slot table").cause(error))
}

pub fn decode_slots(row: &[u8]) -> Result<SlotTable> {
    let slots: SlotTable = serde_json::from_slice(row)
        .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode the slots row").cause(error))?;
    slots.validate().map(|()| slots).map_err(|reason| Error::new(ErrorCode::Corrupt, reason))
}

/// Returns a record with `header` and the value of `record`, which is the contents of the row `source`.
pub fn linked_record(header: &[u8], source: &[u8], record: Option<Vec<u8>>) -> Result<Vec<u8>> {
    let missing =
        || Error::new(ErrorCode::Corrupt, "a log entry refers to a value that this replica does not have");
    let record = record.ok_or_else(missing)?;
    Ok(match record::row_pointer(source, &record) {
        Some((pointer, _, length)) => record::encode_indirect(header, pointer, length),
        None => [header, record::split_inline(&record).ok_or_else(missing)?.1].concat(),
    })
}
