//! Examples of how clients have used database 0 as a whole.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A group keeps the first example of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UseKind {
    Script,
    Transaction,
    BlockingCommand,
    Command,
    /// A read that works across groups, but more slowly.
    ScatteredCommand,
}

/// A transaction that would fail or be slower if database 0 were spread over groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WholeUse {
    pub kind: UseKind,
    /// What it has used, such as `"jobs" and "queues"`. The names are shortened.
    pub keys: String,
}

impl fmt::Display for WholeUse {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = match self.kind {
            UseKind::Script => "a script",
            UseKind::Transaction => "a MULTI",
            UseKind::BlockingCommand => "a blocking command",
            UseKind::Command | UseKind::ScatteredCommand => "a command",
        };
        write!(formatter, "{subject} on {}", self.keys)
    }
}
