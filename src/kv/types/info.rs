//! The parts of `INFO` that scripts share with the server.

use super::args::Args;
use crate::access::Numbering;
use crate::api::DatabasePolicy;
use crate::kv::model::KeyCount;
use std::collections::BTreeMap;

/// The Redis version that catstore reports. Clients use it to decide which commands to send.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// Returns whether the arguments of `INFO` select the section `title`.
pub(crate) fn selects_section(args: &Args<'_>, title: &str) -> bool {
    let is_default = !matches!(title, "Commandstats" | "Latencystats");
    let selects = |name: String| match &name[..] {
        "ALL" | "EVERYTHING" => true,
        "DEFAULT" => is_default,
        name => name.eq_ignore_ascii_case(title),
    };
    args.len() == 1 && is_default || (1..args.len()).any(|index| selects(args.option(index)))
}

pub(crate) fn format_section(title: &str, fields: &str) -> String {
    let lines: String = fields.split_whitespace().map(|field| format!("{field}\r\n")).collect();
    format!("# {title}\r\n{lines}")
}

/// Formats a size both in bytes and in the human-readable form shown by dashboards such as Sidekiq's.
pub(crate) fn memory_info(name: &str, bytes: u64) -> String {
    format!("{name}:{bytes} {name}_human:{:.2}M ", bytes as f64 / f64::from(1 << 20))
}

/// Returns the fields of the `Memory` section that describe the limit of a database.
pub(crate) fn limit_info(policy: &DatabasePolicy) -> String {
    let limit = memory_info("maxmemory", policy.max_size.unwrap_or(0));
    format!("{limit} maxmemory_policy:{}", policy.evict.as_str())
}

/// Returns the fields of the `Keyspace` section, with the numbers that the client sees.
pub(crate) fn keyspace_info(counts: impl Iterator<Item = (u8, KeyCount)>, numbering: Numbering) -> String {
    let filled = counts.filter(|(_, count)| count.keys > 0);
    let by_number: BTreeMap<u8, KeyCount> =
        filled.filter_map(|(database, count)| Some((numbering.number(database)?, count))).collect();
    let mut fields = String::new();
    for (number, KeyCount { keys, expiring, with_field_ttls, .. }) in by_number {
        // redis_exporter ignores a line without `avg_ttl`. As in Redis, 0 means that there is no estimate.
        fields +=
            &format!("db{number}:keys={keys},expires={expiring},avg_ttl=0,subexpiry={with_field_ttls} ");
    }
    fields
}
