//! The parts of `INFO` that scripts share with the server.

use super::args::Args;
use crate::api::DatabasePolicy;
use crate::kv::model::KeyCount;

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

/// Returns the name of the closest `maxmemory-policy` of Redis.
pub(crate) fn eviction_policy(policy: &DatabasePolicy) -> &'static str {
    if policy.evict { "allkeys-lru" } else { "noeviction" }
}

/// Formats a size both in bytes and in the human-readable form shown by dashboards such as Sidekiq's.
pub(crate) fn memory_info(name: &str, bytes: u64) -> String {
    format!("{name}:{bytes} {name}_human:{:.2}M ", bytes as f64 / f64::from(1 << 20))
}

/// Returns the fields of the `Memory` section that describe the limit of a database.
pub(crate) fn limit_info(policy: &DatabasePolicy) -> String {
    let limit = memory_info("maxmemory", policy.max_size.unwrap_or(0));
    format!("{limit} maxmemory_policy:{}", eviction_policy(policy))
}

/// Returns the field of the `Keyspace` section for one database.
pub(crate) fn keyspace_info((database, count): (u8, KeyCount)) -> String {
    // redis_exporter ignores a line without `avg_ttl`. As in Redis, 0 means that there is no estimate.
    format!(
        "db{database}:keys={},expires={},avg_ttl=0,subexpiry={} ",
        count.keys, count.expiring, count.with_field_ttls
    )
}
