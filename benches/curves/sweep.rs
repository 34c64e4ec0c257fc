//! Measures every product and operation along one axis, and renders the results as a table and plots.

use crate::shared::dataset::Dataset;
use crate::shared::plot::{Line, Plot, draw};
use crate::shared::servers::{Op, Product, Servers};
use crate::shared::stats::{p99, rate};
use crate::shared::wrk::Sample;
use crate::shared::{Config, Result, output, progress};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

/// A point on the x-axis.
pub struct Point {
    pub label: String,
    pub x: f64,
    pub connections: usize,
}

/// The samples at one point, indexed by [`Op`], [`Product`] and round.
struct Row {
    point: Point,
    samples: [[Vec<Sample>; 3]; 2],
}

/// A sweep in progress.
pub struct Sweep {
    name: &'static str,
    axis: &'static str,
    rows: Vec<Row>,
    /// Notes on failed Redis and etcd rounds. A failed catstore round aborts the benchmark instead.
    notes: BTreeSet<String>,
}

impl Sweep {
    /// Creates a sweep. `name` is the prefix of its plot files.
    pub fn new(name: &'static str, axis: &'static str) -> Sweep {
        Sweep { name, axis, rows: Vec::new(), notes: BTreeSet::new() }
    }

    /// Measures `points` in interleaved rounds on servers loaded with `data`.
    pub fn run(
        &mut self,
        config: &Config,
        dir: &Path,
        data: &Dataset,
        products: &[Product],
        points: Vec<Point>,
    ) -> Result<()> {
        let servers = Servers::start(dir, data, products)?;
        let first = self.rows.len();
        self.rows.extend(points.into_iter().map(|point| Row { point, samples: Default::default() }));
        for round in 1..=config.rounds {
            progress(&format!("round {round} of {}", config.rounds));
            for Row { point, samples } in &mut self.rows[first..] {
                for (op, product) in
                    Op::BOTH.into_iter().flat_map(|op| Product::ALL.map(|product| (op, product)))
                {
                    match servers.run(product, op, point.connections, config.seconds) {
                        Ok(sample) => samples[op as usize][product as usize].extend(sample),
                        Err(error) if product == Product::Catstore => return Err(error),
                        Err(error) => {
                            let label = format!("{} {} at {}", product.name(), op.name(), point.label);
                            progress(&format!("{label}: {error}"));
                            self.notes.insert(format!("A round of {label} failed and was omitted."));
                        }
                    }
                }
            }
        }
        servers.stop()
    }

    /// Writes the plots and returns the report section. `description` lists the fixed parameters, and
    /// `subtitle` abbreviates them for the plots.
    pub fn finish(self, description: &str, subtitle: &str) -> Result<String> {
        let mut text = format!(
            "\n## By {}\n\n{description} Requests per second, with the p99 latency in parentheses.\n\n",
            self.axis
        );
        let _ = write!(text, "| {} |", self.axis);
        for (op, product) in Op::BOTH.into_iter().flat_map(|op| Product::ALL.map(|product| (op, product))) {
            let _ = write!(text, " {} {}, {} |", product.name(), op.name(), durability(op, product));
        }
        text += &format!("\n|---|{}\n", "---|".repeat(6));
        for row in &self.rows {
            let cells: Vec<String> = row.samples.iter().flatten().map(|samples| cell(samples)).collect();
            let _ = writeln!(text, "| {} | {} |", row.point.label, cells.join(" | "));
        }
        text += &format!("\n{}\n", self.slower_points());
        for note in &self.notes {
            let _ = writeln!(text, "{note}");
        }
        for op in Op::BOTH {
            let title = format!("{} throughput by {}: {subtitle}; {}", op.name(), self.axis, op.durability());
            let file = format!("{}-{}", self.name, op.name().to_lowercase());
            output::write_plot(&file, &draw(&self.plot(op, &title))?)?;
            let _ = write!(text, "\n![{title}]({file}.svg)\n");
        }
        Ok(text)
    }

    fn plot<'a>(&self, op: Op, title: &'a str) -> Plot<'a>
    where
        Self: 'a,
    {
        let line = |product: Product| Line {
            name: product.name().to_owned(),
            points: self
                .rows
                .iter()
                .map(|row| (row.point.x, rate(&row.samples[op as usize][product as usize])))
                .collect(),
        };
        Plot {
            title,
            x: self.axis,
            y: "requests per second",
            lines: Product::ALL.into_iter().map(line).collect(),
        }
    }

    /// Summarizes the points at which another product is faster.
    fn slower_points(&self) -> String {
        let mut slower = Vec::new();
        for (op, product) in Op::BOTH.into_iter().flat_map(|op| [(op, Product::Redis), (op, Product::Etcd)]) {
            for row in &self.rows {
                let samples = &row.samples[op as usize];
                let ratio = rate(&samples[Product::Catstore as usize]) / rate(&samples[product as usize]);
                if ratio < 1.0 {
                    slower.push(format!(
                        "{} at {} against {} ({ratio:.2})",
                        op.name(),
                        row.point.label,
                        product.name()
                    ));
                }
            }
        }
        match slower.is_empty() {
            true => "catstore is the fastest at every point.".to_owned(),
            false => format!("**catstore is slower for:** {}.", slower.join(", ")),
        }
    }
}

fn durability(op: Op, product: Product) -> &'static str {
    match (op, product) {
        (Op::Get, Product::Redis) => "not replicated",
        (Op::Get, _) => "linearizable",
        (Op::Put, Product::Redis) => "`appendfsync always`",
        (Op::Put, _) => "fsynced",
    }
}

fn cell(samples: &[Sample]) -> String {
    match samples.is_empty() {
        true => "not measured".to_owned(),
        false => format!("{:.0} ({:.1} ms)", rate(samples), p99(samples)),
    }
}
