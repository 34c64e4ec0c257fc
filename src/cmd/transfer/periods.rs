//! `catstore restore --list`: shows what a repository can restore.

use crate::api::SlotSet;
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::Result;
use crate::transfer::repository::catalog::{Catalog, LATEST};
use crate::transfer::repository::objects::Objects;

/// Prints `branch`, or all branches. Fails afterwards if objects are missing or damaged.
pub(super) fn list(objects: &Objects, branch: Option<u32>) -> Result<()> {
    let catalogs = match branch {
        Some(_) => vec![Catalog::read(objects, branch, LATEST)?],
        None => Catalog::read_all(objects)?,
    };
    let sections: Vec<String> = catalogs.iter().map(describe).collect();
    output::write(sections.join("\n").as_bytes())?;

    let mut problems: Vec<_> = catalogs.into_iter().flat_map(|catalog| catalog.problems).collect();
    let Some(last) = problems.pop() else { return Ok(()) };
    problems.iter().for_each(output::eprint_line);
    Err(last)
}

fn describe(catalog: &Catalog) -> String {
    let mut out = format!(
        "cluster {}, {}, branch {:08x}, kept for {}",
        text::sanitize(&text::or_dash(catalog.cluster.as_ref())),
        text::format_bytes(catalog.size),
        catalog.branch,
        text::format_exact_seconds(catalog.keep_ms / 1000)
    );
    out.extend(catalog.restored_from.map(|source| format!(", restored from branch {source:08x}")));
    out.push('\n');

    let periods = catalog.periods(&SlotSet::all());
    if periods.is_empty() {
        out += "no moment can be restored yet\n";
    } else {
        let rows = periods.iter().map(|period| {
            format!("{}\t{}", text::format_time(*period.start()), text::format_time(*period.end()))
        });
        out += &text::format_table("FROM\tTO", &[], rows);
    }
    out.extend(catalog.events().into_iter().map(|event| event + "\n"));
    out
}
