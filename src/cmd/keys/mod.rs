//! The subcommands that read and write keys.

pub mod delete_prefix;
pub mod get;
pub mod list;
pub mod put;
pub mod stat;
pub mod uploads;
pub mod usage;
pub mod watch;

use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::kv::glob::fixed_prefix;

/// Explains why no key has matched `prefix`, if it looks like a pattern.
fn hint_at_pattern(prefix: &[u8]) {
    if prefix.iter().any(|byte| b"*?[".contains(byte)) {
        let pattern = text::shell_quote(&text::escape(prefix));
        let start = text::shell_quote(&text::escape(fixed_prefix(prefix)));
        output::eprint_line(format!(
            "no key starts with {pattern}: a prefix has no wildcards; try the prefix {start}, or `catstore \
             du --pattern {pattern}`"
        ));
    }
}
