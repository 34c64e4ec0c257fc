//! Runs blocking calls side by side.

use crate::error::{Error, ErrorCode, Result};
use std::thread::{self, Builder};

/// Applies `task` to all `items` concurrently, one thread each, and returns the results in order.
///
/// Items whose thread cannot be spawned are processed on the calling thread. A panic in a spawned thread
/// becomes an error for its item.
pub fn parallel_map<T: Sync, R: Send>(items: &[T], task: impl Fn(&T) -> Result<R> + Sync) -> Vec<Result<R>> {
    parallel_map_while(items, task, || ())
}

/// Like [`parallel_map`], but also runs `meanwhile` on the calling thread before waiting for the results.
pub fn parallel_map_while<T: Sync, R: Send>(
    items: &[T],
    task: impl Fn(&T) -> Result<R> + Sync,
    meanwhile: impl FnOnce(),
) -> Vec<Result<R>> {
    let task = &task;
    thread::scope(|scope| {
        let start = |item| Builder::new().spawn_scoped(scope, move || task(item)).map_err(|_| item);
        let threads: Vec<_> = items.iter().map(start).collect();
        meanwhile();
        let panicked = |_| Err(Error::new(ErrorCode::Internal, "a thread panicked"));
        let finish = |thread: std::result::Result<thread::ScopedJoinHandle<'_, Result<R>>, &T>| match thread {
            Ok(thread) => thread.join().unwrap_or_else(panicked),
            Err(item) => task(item),
        };
        threads.into_iter().map(finish).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_map_preserves_order() {
        let half = |number: &u32| match number % 2 {
            0 => Ok(number / 2),
            _ => Err(Error::new(ErrorCode::BadRequest, "odd")),
        };
        let results = parallel_map(&[2, 3, 8], half).into_iter().map(Result::ok).collect::<Vec<_>>();
        assert_eq!(results, [Some(1), None, Some(4)]);
    }
}
