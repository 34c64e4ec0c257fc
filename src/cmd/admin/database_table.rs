//! The table of databases.

use crate::api::{DatabaseStatus, Layout};
use crate::encoding::text::{format_bytes, format_table, or_dash};

/// A database that is spread over more groups shows only their number.
const MAX_LISTED_GROUPS: usize = 4;

pub fn render(databases: &[DatabaseStatus]) -> String {
    format_table(
        "NAME\tNUMBER\tGROUP\tKEYS\tSIZE\tLIMIT\tREQUESTS/S\tTIME\tNOTES",
        &[1, 3, 4, 5, 6, 7],
        databases.iter().map(row),
    )
}

/// Like [`render`], without what matters only to a cluster of several servers.
pub fn render_without_placement(databases: &[DatabaseStatus]) -> String {
    let row = |database: &DatabaseStatus| {
        let name = or_dash(database.settings.name.as_ref());
        format!("{name}\t{}\t{}\t{}", database.number, usage(database), policy_notes(database).join(", "))
    };
    format_table(
        "NAME\tNUMBER\tKEYS\tSIZE\tLIMIT\tREQUESTS/S\tTIME\tNOTES",
        &[1, 2, 3, 4, 5, 6],
        databases.iter().map(row),
    )
}

/// Returns the cells from `KEYS` to `TIME`.
fn usage(database: &DatabaseStatus) -> String {
    let keys = or_dash(database.keys);
    let size = or_dash(database.bytes.map(format_bytes));
    let limit = or_dash(database.settings.policy.max_size.map(format_bytes));
    format!("{keys}\t{size}\t{limit}\t{}\t{}%", database.requests_per_second, database.time_percent)
}

fn policy_notes(database: &DatabaseStatus) -> Vec<String> {
    let policy = database.settings.policy;
    let mut notes = Vec::new();
    notes.extend(policy.dropping.then(|| "dropping".to_owned()));
    notes.extend(policy.evict.then(|| "evicts".to_owned()));
    notes.extend(policy.max_transaction_ms.map(|limit| format!("transactions up to {limit} ms")));
    notes
}

fn row(database: &DatabaseStatus) -> String {
    let DatabaseStatus { number, settings, groups, .. } = database;
    let policy = settings.policy;
    let policy_notes = policy_notes(database);
    let mut notes: Vec<&str> = policy_notes.iter().map(String::as_str).collect();
    notes.extend(settings.pinned_to.map(|group| if *groups == [group] { "pinned" } else { "moving" }));
    notes.extend(match policy.layout {
        Layout::Auto if database.whole_uses.is_empty() => None,
        Layout::Auto | Layout::Whole => Some("whole"),
        Layout::Spread => Some("spread"),
    });
    let groups = if groups.len() > MAX_LISTED_GROUPS {
        format!("{} groups", groups.len())
    } else {
        groups.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
    };
    format!(
        "{}\t{number}\t{groups}\t{}\t{}",
        or_dash(settings.name.as_ref()),
        usage(database),
        notes.join(", ")
    )
}
