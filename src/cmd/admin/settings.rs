//! `catstore settings`: shows and changes the settings that apply to the whole cluster.

use crate::api::ClusterSettings;
use crate::cluster::topology::{MAX_REPLICAS, MIN_DEAD_AFTER_MS};
use crate::cmd::options::{ClientArgs, parse_size};
use crate::cmd::terminal::output;
use crate::encoding::{duration, text};
use crate::error::Result;
use std::time::Duration;

/// Arguments of `catstore settings`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Let workers that are started without --clone form groups of this size
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_REPLICAS)))]
    replicas: Option<u32>,
    /// Replace a voter with a live learner after the voter has been down this long
    #[arg(long, value_name = "TIME", value_parser = parse_dead_after)]
    dead_after: Option<u64>,
    /// Whether data moves by itself to new groups, and off disks that fill up. `off` also cancels such moves
    #[arg(long, value_name = "on|off", value_parser = ["on", "off"])]
    rebalance: Option<String>,
    /// Maximum bandwidth of a move, in bytes per second. `auto` leaves half of the time to clients, if there are any
    #[arg(long, value_name = "BYTES|auto", value_parser = parse_move_rate)]
    move_rate: Option<u64>,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Changes the settings that the options name, and prints all of them.
    pub fn run(self) -> Result<()> {
        let change = ClusterSettings {
            replicas: self.replicas,
            dead_after_ms: self.dead_after,
            rebalance: self.rebalance.map(|value| value == "on"),
            move_rate: self.move_rate,
        };
        let settings = self.client.connect()?.change_settings(change)?;
        if self.json {
            return output::write_json(&settings);
        }
        let dead_after = settings.dead_after_ms.map(|millis| text::format_exact_seconds(millis / 1000));
        let rebalance = settings.rebalance.map(|is_on| if is_on { "on" } else { "off" });
        let move_rate = match settings.move_rate {
            None | Some(0) => "auto".to_owned(),
            Some(rate) => format!("{}/s", text::format_bytes(rate)),
        };
        let rows = [
            format!("replicas\t{}", text::or_dash(settings.replicas)),
            format!("dead-after\t{}", text::or_dash(dead_after)),
            format!("rebalance\t{}", text::or_dash(rebalance)),
            format!("move-rate\t{move_rate}"),
        ];
        output::write(text::format_table("SETTING\tVALUE", &[], rows).as_bytes())
    }
}

/// Parses `--dead-after` into milliseconds.
fn parse_dead_after(text: &str) -> Result<u64, String> {
    const MIN: Duration = Duration::from_millis(MIN_DEAD_AFTER_MS);
    let duration = duration::parse(text)?;
    if duration < MIN { Err(format!("expected at least {MIN:?}")) } else { Ok(duration.as_millis() as u64) }
}

/// Parses `--move-rate` into bytes per second, or 0 for `auto`.
fn parse_move_rate(text: &str) -> Result<u64, String> {
    let text = text.trim().to_ascii_lowercase();
    if text == "auto" {
        return Ok(0);
    }
    match parse_size(text.trim_end_matches("/s"))? {
        0 => Err("expected at least 1; `catstore settings --rebalance off` stops automatic moves".to_owned()),
        rate => Ok(rate as u64),
    }
}
