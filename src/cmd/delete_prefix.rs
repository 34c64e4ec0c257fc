//! `catstore delete --prefix PREFIX`: deletes all keys that start with a prefix.

use super::options::ClientArgs;
use super::{output, text};
use crate::error::{Error, ErrorCode, Result};

/// Prints the keys that [`delete`] would delete, one per line.
pub(super) fn dry_run(client: &ClientArgs, prefix: &[u8]) -> Result<()> {
    check_prefix(prefix)?;
    let mut count = 0;
    for listed in client.connect()?.scan(prefix) {
        output::write((text::escape(&listed?.key.0) + "\n").as_bytes())?;
        count += 1;
    }
    output::eprint_if_terminal(format!("{} would be deleted", text::pluralize(count, "key")));
    Ok(())
}

/// Prompts for confirmation unless `is_confirmed` is set, deletes the keys, and prints how many were deleted.
pub(super) fn delete(client: &ClientArgs, prefix: &[u8], is_confirmed: bool) -> Result<()> {
    check_prefix(prefix)?;
    let client = client.connect()?;
    if !is_confirmed {
        let question = format!("Delete every key that starts with `{}`?", text::escape(prefix));
        output::confirm("delete --prefix", &question)?;
    }
    let count = client.delete_prefix(prefix)?;
    output::write(format!("deleted {}\n", text::pluralize(count, "key")).as_bytes())
}

fn check_prefix(prefix: &[u8]) -> Result<()> {
    if prefix.is_empty() {
        return Err(Error::new(ErrorCode::Usage, "the prefix is empty; nothing was deleted")
            .hint("to delete all keys, run `catstore clear --all`"));
    }
    Ok(())
}
