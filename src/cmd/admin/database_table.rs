//! The table of databases.

use crate::api::{DatabaseStatus, Layout};
use crate::encoding::text::{format_bytes, format_table, or_dash};

/// A database that is spread over more groups shows only their number.
const MAX_LISTED_GROUPS: usize = 4;

pub fn render(databases: &[DatabaseStatus]) -> String {
    format_table(
        "NAME\tNUMBER\tGROUP\tKEYS\tSIZE\tLIMIT\tREQUESTS/S\tNOTES",
        &[1, 3, 4, 5, 6],
        databases.iter().map(row),
    )
}

fn row(database: &DatabaseStatus) -> String {
    let DatabaseStatus { number, settings, groups, keys, bytes, requests_per_second, .. } = database;
    let policy = settings.policy;
    let mut notes = Vec::new();
    notes.extend(policy.dropping.then_some("dropping"));
    notes.extend(policy.evict.then_some("evicts"));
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
        "{}\t{number}\t{groups}\t{}\t{}\t{}\t{requests_per_second}\t{}",
        or_dash(settings.name.as_ref()),
        or_dash(*keys),
        or_dash(bytes.map(format_bytes)),
        or_dash(policy.max_size.map(format_bytes)),
        notes.join(", ")
    )
}
