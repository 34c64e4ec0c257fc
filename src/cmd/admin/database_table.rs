//! The table of databases.

use crate::api::{DatabaseStatus, Eviction, Layout, split_sub_database};
use crate::encoding::text::{format_bytes, format_table, or_dash};

/// A database that is spread over more groups shows only their number.
const MAX_LISTED_GROUPS: usize = 4;

pub fn render(databases: &[DatabaseStatus]) -> String {
    format_table(
        "DATABASE\tGROUP\tKEYS\tSIZE\tLIMIT\tREQUESTS/S\tHITS\tTIME\tNOTES",
        &[2, 3, 4, 5, 6, 7],
        sorted(databases).into_iter().map(row),
    )
}

/// Like [`render`], without what matters only to a cluster of several servers.
pub fn render_without_placement(databases: &[DatabaseStatus]) -> String {
    let row = |database: &DatabaseStatus| {
        format!("{}\t{}\t{}", database.label(), usage(database), policy_notes(database).join(", "))
    };
    format_table(
        "DATABASE\tKEYS\tSIZE\tLIMIT\tREQUESTS/S\tHITS\tTIME\tNOTES",
        &[1, 2, 3, 4, 5, 6],
        sorted(databases).into_iter().map(row),
    )
}

/// Puts the databases without a name first, and each sub-database after its parent.
fn sorted(databases: &[DatabaseStatus]) -> Vec<&DatabaseStatus> {
    let mut sorted: Vec<&DatabaseStatus> = databases.iter().collect();
    sorted.sort_by_key(|database| {
        let name = database.settings.name.as_deref();
        name.map(|name| split_sub_database(name).unwrap_or((name, 0)))
    });
    sorted
}

/// Returns the cells from `KEYS` to `TIME`.
fn usage(database: &DatabaseStatus) -> String {
    let policy = database.settings.policy;
    let keys = or_dash(database.keys);
    let size = or_dash(database.bytes.map(format_bytes));
    let limit = or_dash(policy.max_size.map(format_bytes));
    let hits = or_dash(database.lookups.hit_percent().map(|percent| format!("{percent}%")));
    // The time of a sub-database is part of its parent's.
    let time = or_dash(policy.parent.is_none().then(|| format!("{}%", database.time_percent)));
    format!("{keys}\t{size}\t{limit}\t{}\t{hits}\t{time}", database.requests_per_second)
}

fn policy_notes(database: &DatabaseStatus) -> Vec<String> {
    let policy = database.settings.policy;
    let mut notes = Vec::new();
    notes.extend(policy.dropping.then(|| "dropping".to_owned()));
    notes.extend(database.refuses_writes().then(|| "full".to_owned()));
    if database.upload_bytes > 0 {
        notes.push(format!("{} in unfinished uploads", format_bytes(database.upload_bytes)));
    }
    match policy.evict {
        Eviction::Off => {}
        Eviction::AllKeys => notes.push("evicts".to_owned()),
        Eviction::Volatile => notes.push("evicts keys with a TTL".to_owned()),
    }
    notes.extend(policy.max_transaction_ms.map(|limit| format!("transactions up to {limit} ms")));
    notes
}

fn row(database: &DatabaseStatus) -> String {
    let DatabaseStatus { settings, groups, .. } = database;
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
    format!("{}\t{groups}\t{}\t{}", database.label(), usage(database), notes.join(", "))
}
