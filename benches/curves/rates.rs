//! Latency at fractions of the peak request rate, measured with `catstore bench --rate`.

use crate::shared::cluster::Cluster;
use crate::shared::latency::{self, Latencies, PERCENTILES};
use crate::shared::plot::{Line, Plot, draw};
use crate::shared::servers::Op;
use crate::shared::{CONNECTIONS, Config, Result, VALUE_SIZE, output, progress};
use std::fmt::Write as _;
use std::path::Path;

/// The request rates to test, as percentages of the peak rate.
const LOAD_PERCENTAGES: [u32; 5] = [10, 25, 50, 75, 90];

/// Runs the measurements, writes the plots, and returns the report section.
pub fn run(config: &Config, dir: &Path) -> Result<String> {
    let cluster = Cluster::start(dir);
    let seconds = config.seconds * 2;
    let mut text = format!(
        "\n## Latency by request rate\n\n\
         `catstore bench --rate N --connections {CONNECTIONS} --keys {} --seconds {seconds}` with values of \
         {VALUE_SIZE} bytes. Latency is measured from a request's scheduled start, so it includes queueing delay. \
         The peak rate comes from the same command without `--rate` and is lower than wrk's.\n\n\
         | operation | guarantee | share of peak | requests/s | {} | max |\n|---|---|---|---|{}---|\n",
        config.keys,
        PERCENTILES.join(" | "),
        "---|".repeat(PERCENTILES.len())
    );
    let mut links = String::new();
    for op in Op::BOTH {
        let run = |rate| latency::run(op == Op::Get, &cluster.master.address(), config.keys, seconds, rate);
        let peak = run(None)?.per_second;
        let mut results: Vec<Latencies> = Vec::new();
        for percent in LOAD_PERCENTAGES {
            progress(&format!("{} at {percent} % of {peak:.0} requests/s", op.name()));
            results.push(run(Some(peak * f64::from(percent) / 100.0))?);
        }
        for (percent, latencies) in LOAD_PERCENTAGES.iter().zip(&results) {
            let cells: Vec<String> =
                latencies.percentiles.iter().map(|time| format!("{time:.2} ms")).collect();
            let _ = writeln!(
                text,
                "| {} | {} | {percent} % | {:.0} | {} | {:.1} ms |",
                op.name(),
                op.durability(),
                latencies.per_second,
                cells.join(" | "),
                latencies.max
            );
        }
        let title = format!(
            "Latency of {} by rate: {CONNECTIONS} connections, {VALUE_SIZE} B; {}",
            op.name(),
            op.durability()
        );
        let file = format!("latency-{}", op.name().to_lowercase());
        output::write_plot(&file, &draw(&plot(&title, &results))?)?;
        let _ = write!(links, "\n![{title}]({file}.svg)\n");
    }
    cluster.stop();
    Ok(text + &links)
}

fn plot<'a>(title: &'a str, results: &[Latencies]) -> Plot<'a> {
    let line = |(index, name): (usize, &&str)| Line {
        name: (*name).to_owned(),
        points: results
            .iter()
            .map(|latencies| (latencies.per_second, latencies.percentiles[index]))
            .collect(),
    };
    let lines = PERCENTILES.iter().enumerate().rev().map(line).collect();
    Plot { title, x: "requests per second", y: "latency (ms)", lines }
}
