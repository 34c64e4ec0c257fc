//! `CLIENT PAUSE`, which holds back the commands of the Redis clients of this process.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A longer pause is shortened, so that its end can be represented.
const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 86_400);

static PAUSE: LazyLock<watch::Sender<Option<Pause>>> = LazyLock::new(watch::Sender::default);
/// Whether [`PAUSE`] is set. Every request reads this, so it needs no lock.
static IS_SET: AtomicBool = AtomicBool::new(false);
/// The number of clients that are being held back.
pub(super) static WAITING: AtomicU64 = AtomicU64::new(0);

/// The commands that a pause holds back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Writes,
    All,
}

#[derive(Clone, Copy)]
struct Pause {
    scope: Scope,
    end: Instant,
}

/// Replaces the pause that is in effect, if any.
fn update(change: impl FnOnce(Option<Pause>) -> Option<Pause>) {
    PAUSE.send_modify(|pause| {
        *pause = change(pause.filter(|pause| pause.end > Instant::now()));
        IS_SET.store(pause.is_some(), Ordering::SeqCst);
    });
}

/// Begins a pause. As in Redis, this never shortens or narrows the current one.
pub(super) fn begin(scope: Scope, duration: Duration) {
    let end = Instant::now() + duration.min(MAX_DURATION);
    let extend = |current: Pause| Pause { scope: scope.max(current.scope), end: end.max(current.end) };
    update(|current| Some(current.map_or(Pause { scope, end }, extend)));
}

pub(super) fn end() {
    update(|_| None);
}

/// Returns `false` if there is certainly no pause.
pub(super) fn may_be_active() -> bool {
    IS_SET.load(Ordering::SeqCst)
}

/// Returns the end of the current pause, if it has at least this `scope`.
pub(super) fn end_of(scope: Scope) -> Option<Instant> {
    let pause = (*PAUSE.borrow())?;
    if pause.end <= Instant::now() {
        update(|current| current);
        return None;
    }
    (pause.scope >= scope).then_some(pause.end)
}

/// Waits until there is no pause that has at least this `scope`.
pub(super) async fn wait(scope: Scope) {
    let mut changes = PAUSE.subscribe();
    while let Some(end) = end_of(scope) {
        let _ = tokio::time::timeout_at(end, changes.changed()).await;
    }
}
