//! `WAIT replicas timeout` and `WAITAOF local replicas timeout`. A follower syncs a write before it confirms
//! it, so both count the same followers.

use super::CommandResult;
use crate::api::GroupView;
use crate::api::slots::database_slots;
use crate::clock::Instant;
use crate::kv::types::args::Args;
use crate::kv::{CommandError, Reply};
use crate::node::CopyCounter;
use crate::server::resp::Port;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;
use std::time::Duration;
use tokio::time::sleep;

/// Between these bounds, the leaders are polled again after a quarter of the time waited so far.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

struct Request {
    replicas: usize,
    /// Zero means no limit.
    timeout: Duration,
    is_aof: bool,
}

impl Request {
    fn parse(args: &Args<'_>) -> Result<Request, CommandError> {
        let is_aof = args.get(0).eq_ignore_ascii_case(b"waitaof");
        if is_aof && !(0..=1).contains(&args.integer(1)?) {
            return Err(CommandError::new("ERR value is out of range, value must between 0 and 1"));
        }
        let replicas = args.integer(args.len() - 2)?;
        if is_aof && replicas < 0 {
            return Err(CommandError::new("ERR value is out of range, must be positive"));
        }
        let Ok(timeout_ms) = u64::try_from(args.integer(args.len() - 1)?) else {
            return Err(CommandError::new("ERR timeout is negative"));
        };
        Ok(Request {
            replicas: usize::try_from(replicas).unwrap_or(0),
            timeout: Duration::from_millis(timeout_ms),
            is_aof,
        })
    }

    /// Replies with the lowest count of the client's groups.
    fn reply(&self, session: &Session, counter: &CopyCounter) -> CommandResult {
        session.node.check_routes().map_err(|error| from_error(&error))?;
        let lowest = groups_of(session).iter().map(|group| counter.count(group)).min();
        let count = Reply::Integer(lowest.unwrap_or(0) as i64);
        Ok(if self.is_aof { Reply::Array(vec![Reply::Integer(1), count]) } else { count })
    }
}

/// Returns the groups that take the client's writes.
fn groups_of(session: &Session) -> Vec<GroupView> {
    let view = session.node.current_view();
    let owners = view.slots.groups_owning(&database_slots(session.database));
    let mut groups = view.groups;
    groups.retain(|group| match session.port {
        Port::Main | Port::SentinelData => owners.contains(&group.group),
        Port::Cluster => Some(group.group) == session.node.group(),
    });
    groups
}

/// Answers where a command cannot block, such as in `MULTI`, with the followers that a majority implies.
pub(super) fn reply_at_once(session: &mut Session, args: &Args<'_>) -> CommandResult {
    Request::parse(args)?.reply(session, &CopyCounter::default())
}

/// Answers when enough followers have the writes, the timeout has passed, or the node stops.
pub(in crate::server::resp) async fn await_replicas(session: &Session, args: &Args<'_>) -> CommandResult {
    let request = Request::parse(args)?;
    let started = Instant::now();
    let mut counter = CopyCounter::default();
    let count = async {
        let mut interval = None;
        loop {
            let mut groups = groups_of(session);
            groups.retain(|group| !counter.has_reached(group, request.replicas));
            if groups.is_empty() {
                return;
            }
            if let Some(interval) = interval {
                sleep(interval).await;
            }
            counter.poll(&session.node, &groups).await;
            interval = Some((started.elapsed() / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
        }
    };
    let mut stopping = session.node.stopping();
    tokio::select! {
        biased;
        () = count => {}
        () = sleep(request.timeout), if !request.timeout.is_zero() => {}
        _ = stopping.wait_for(|stopping| *stopping) => {}
    }
    request.reply(session, &counter)
}
