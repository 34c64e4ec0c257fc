//! The parts of `INFO` that scripts share with the server.

use super::args::Args;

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
