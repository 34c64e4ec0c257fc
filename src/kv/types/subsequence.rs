//! `LCS`: the longest common subsequence of two strings.

use crate::kv::model::{CommandError, Failure, Key, Reply};
use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};

/// What `LCS` replies with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubsequenceOutput {
    Bytes,
    Length,
    /// A map with the length, and the pairs of ranges that match, last first.
    Matches {
        /// Shorter ranges are omitted.
        min_len: u64,
        /// Whether each pair is followed by its length.
        with_lengths: bool,
    },
}

pub(super) fn execute(
    txn: &mut Txn<'_>,
    keys: &[Key; 2],
    output: SubsequenceOutput,
) -> Result<Reply, Failure> {
    let entries = [txn.lookup(&keys[0])?, txn.lookup(&keys[1])?];
    if entries.iter().any(|entry| entry.is_other_than_string()) {
        return Err(CommandError::new("ERR The specified keys must contain string values").into());
    }
    let left = txn.read_value(&entries[0])?;
    let right = txn.read_value(&entries[1])?;
    let pairs = txn.with_scratch_memory(|txn| matching_pairs(txn, &left, &right))?;
    let integer = |number: usize| Reply::Integer(number as i64);
    let (min_len, with_lengths) = match output {
        SubsequenceOutput::Length => return Ok(integer(pairs.len())),
        SubsequenceOutput::Bytes => {
            return txn.bulk(pairs.iter().rev().map(|(index, _)| left[*index]).collect::<Vec<_>>().into());
        }
        SubsequenceOutput::Matches { min_len, with_lengths } => (min_len, with_lengths),
    };
    let mut matches = Vec::new();
    let runs = pairs.chunk_by(|later, earlier| *later == (earlier.0 + 1, earlier.1 + 1));
    for run in runs.filter(|run| run.len() as u64 >= min_len) {
        txn.charge_reply(8 * size_of::<Reply>() as u64)?;
        let range = |last: usize| Reply::Array(vec![integer(last + 1 - run.len()), integer(last)]);
        let length = with_lengths.then(|| integer(run.len()));
        matches.push(Reply::Array([range(run[0].0), range(run[0].1)].into_iter().chain(length).collect()));
    }
    let fields = [("matches", Reply::Array(matches)), ("len", integer(pairs.len()))];
    Ok(Reply::Map(fields.map(|(name, value)| (Reply::Bytes(name.into()), value)).into()))
}

/// Returns the indexes of the subsequence in both strings, last first. Ties are broken as in Redis.
///
/// This is the textbook dynamic program, except that it keeps one row of lengths, and one bit for every other cell.
fn matching_pairs(txn: &Txn<'_>, left: &[u8], right: &[u8]) -> Result<Vec<(usize, usize)>, Failure> {
    let words_per_row = right.len().div_ceil(64);
    let pair_bytes = left.len().min(right.len()) * size_of::<(usize, usize)>();
    let memory = (left.len() as u64).saturating_mul(8 * words_per_row as u64);
    txn.charge_reply(memory.saturating_add((4 * right.len() + pair_bytes) as u64))?;
    let mut lengths = vec![0u32; right.len()];
    let mut goes_up = vec![0u64; left.len() * words_per_row];
    for (byte, row) in left.iter().zip(goes_up.chunks_mut(words_per_row.max(1))) {
        txn.budget.charge_work(right.len() as u64)?;
        let mut diagonal = 0;
        let mut previous = 0;
        for (column, (other, length)) in right.iter().zip(&mut lengths).enumerate() {
            row[column / 64] |= u64::from(*length > previous) << (column % 64);
            previous = if byte == other { diagonal + 1 } else { previous.max(*length) };
            diagonal = std::mem::replace(length, previous);
        }
    }
    let mut rows = left.len();
    let mut columns = right.len();
    let mut pairs = Vec::new();
    while let (Some(row), Some(column)) = (rows.checked_sub(1), columns.checked_sub(1)) {
        if left[row] == right[column] {
            pairs.push((row, column));
            rows = row;
            columns = column;
        } else if goes_up[row * words_per_row + column / 64] >> (column % 64) & 1 == 1 {
            rows = row;
        } else {
            columns = column;
        }
    }
    Ok(pairs)
}
