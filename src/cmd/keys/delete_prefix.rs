//! `catstore delete --prefix PREFIX`: deletes all keys that start with a prefix.

use crate::cmd::options::{ClientArgs, DatabaseArgs, arg_bytes};
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use std::ffi::OsStr;

/// Prints the keys that [`delete`] would delete, one per line.
pub fn dry_run(client: &ClientArgs, database: &DatabaseArgs, prefix: &OsStr) -> Result<()> {
    let client = client.connect_to(database)?;
    let prefix = check_prefix(database, prefix)?;
    let mut count = 0;
    for listed in client.scan(prefix) {
        output::write((text::escape(&listed?.key.0) + "\n").as_bytes())?;
        count += 1;
    }
    if count == 0 {
        super::hint_at_pattern(prefix);
    }
    output::eprint_if_terminal(format!("{} would be deleted", text::pluralize(count, "key")));
    Ok(())
}

/// Prompts for confirmation unless `is_confirmed` is set, deletes the keys, and prints how many were deleted.
pub fn delete(
    client: &ClientArgs,
    database: &DatabaseArgs,
    prefix: &OsStr,
    is_confirmed: bool,
) -> Result<()> {
    let client = client.connect_to(database)?;
    let prefix = check_prefix(database, prefix)?;
    if !is_confirmed {
        let scope = database.db.as_ref().map(|name| format!(" in database {name}")).unwrap_or_default();
        let name = text::escape(prefix);
        let question = format!("Delete every key{scope} that starts with `{name}`?");
        output::confirm("delete --prefix", &question)?;
    }
    let count = client.delete_prefix(prefix)?;
    if count == 0 {
        super::hint_at_pattern(prefix);
    }
    output::write(format!("deleted {}\n", text::pluralize(count, "key")).as_bytes())
}

/// Returns the bytes of `prefix`, which must not be empty.
fn check_prefix<'a>(database: &DatabaseArgs, prefix: &'a OsStr) -> Result<&'a [u8]> {
    if !prefix.is_empty() {
        return Ok(arg_bytes(prefix));
    }
    let database = database.db.as_deref().unwrap_or("0");
    let hint = format!("to delete all keys in this database, run `catstore clear --db {database}`");
    Err(Error::new(ErrorCode::Usage, "the prefix is empty; nothing was deleted").hint(hint))
}
