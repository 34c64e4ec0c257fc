//! The audit trail: a log line for each request that deletes or replaces many keys or that affects other clients, and
//! for each change of the topology. The most recent lines are also kept in memory, for `GET /events`.

use crate::clock::wall_clock_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fmt::Display;

/// The log target. It is enabled at every level of `RUST_LOG`, unless that names it.
pub const TARGET: &str = "audit";
/// The author of what no client has asked for.
pub const CLUSTER: &str = "the cluster";
/// The number of events that are kept of clients, and of the cluster. Neither can crowd out the other.
const MAX_EVENTS: usize = 50;
const MAX_EVENT_CHARS: usize = 300;

static RECENT: Mutex<[VecDeque<Event>; 2]> = Mutex::new([VecDeque::new(), VecDeque::new()]);

/// One line of the audit trail.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Event {
    /// In Unix milliseconds.
    pub time: u64,
    pub who: String,
    pub what: String,
}

/// Logs that `who` has done or asked for `what`. Neither may contain a secret or a line break.
pub fn record(who: impl Display, what: impl Display) {
    log::info!(target: TARGET, "{who}: {what}");
    let what = what.to_string().chars().take(MAX_EVENT_CHARS).collect();
    let event = Event { time: wall_clock_ms(), who: who.to_string(), what };
    let recent = &mut RECENT.lock()[usize::from(event.who == CLUSTER)];
    recent.push_front(event);
    recent.truncate(MAX_EVENTS);
}

/// Returns the recent events of this process, in no particular order.
pub fn recent() -> Vec<Event> {
    RECENT.lock().iter().flatten().cloned().collect()
}

/// Returns the most recent of the `events` of several nodes, newest first.
pub fn merge(mut events: Vec<Event>) -> Vec<Event> {
    events.sort_by_key(|event| std::cmp::Reverse(event.time));
    let mut counts = [0; 2];
    events.retain(|event| {
        let count = &mut counts[usize::from(event.who == CLUSTER)];
        *count += 1;
        *count <= MAX_EVENTS
    });
    events
}

/// Returns `action` with the fields of `options` that are set, as in `drain: index 3`.
pub fn describe_action(action: &str, options: &impl serde::Serialize) -> String {
    let mut details = Vec::new();
    for (name, value) in serde_json::json!(options).as_object().into_iter().flatten() {
        // Only what is not a dry run gets a line.
        if !value.is_null() && name != "dry_run" {
            details.push(format!("{} {value}", name.replace('_', " ")));
        }
    }
    with_details(action, &details)
}

/// Returns `action`, followed by its `details` if there are any.
pub fn with_details(action: &str, details: &[String]) -> String {
    if details.is_empty() { action.to_owned() } else { format!("{action}: {}", details.join(", ")) }
}
