//! The syntax of `SCAN`, which scripts share with the server.

use super::args::{Args, SYNTAX};
use crate::encoding::codec::Blob;
use crate::kv::model::CommandError;

/// Maximum number of keys that are fetched at a time.
pub(crate) const MAX_PAGE_KEYS: usize = 10_000;

/// The arguments of `SCAN`.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyScan {
    pub cursor: u64,
    pub pattern: Blob,
    /// The number of keys to examine, at least 1.
    pub count: usize,
    /// If set, only keys whose type has this name are returned.
    pub type_name: Option<Blob>,
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(crate) fn parse_scan(args: &Args<'_>) -> Result<KeyScan, CommandError> {
    let cursor = std::str::from_utf8(args.get(1)).ok().and_then(|text| text.parse::<u64>().ok());
    let cursor = cursor.ok_or(CommandError::new("ERR invalid cursor"))?;
    let mut pattern = "*".into();
    let mut count = 10;
    let mut type_name = None;
    for index in (2..args.len()).step_by(2) {
        if index + 1 == args.len() {
            return Err(SYNTAX);
        }
        match &args.option(index)[..] {
            "MATCH" => pattern = args.blob(index + 1),
            "COUNT" => count = args.integer(index + 1)?,
            "TYPE" => type_name = Some(args.blob(index + 1)),
            _ => return Err(SYNTAX),
        }
    }
    let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(SYNTAX)?.min(MAX_PAGE_KEYS);
    Ok(KeyScan { cursor, pattern, count, type_name })
}
