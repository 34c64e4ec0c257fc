//! Sends small keys in the background, while the next ones are being read.
//!
//! The keys that arrive in the meantime form the next *window*, so windows grow only if the cluster is slower
//! than the source. A window is sorted by slot, because a transaction rewrites the key count of each slot
//! that it touches. It is then divided into *stripes*, whose loads are sent concurrently. The values of one
//! key are in one stripe, and keep their order.

use super::{ELEMENT_WEIGHT, LOAD_WEIGHT, Omission, Rejection, Sender, expire, omission};
use crate::api::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::system::scale_to_memory;
use crate::transfer::requests::{encode, probe};
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// The memory at which a window is full.
const WINDOW_BYTES: usize = 16 << 20;
/// A leader can parse one load, evaluate another, and wait for its log with a third. More would only delay
/// other clients.
const MAX_STRIPES: usize = 3;

/// A complete key that shares its load with others. The ranges refer to [`Window::bytes`].
struct SmallKey {
    slot: u16,
    key: Range<usize>,
    load: Range<usize>,
    weight: usize,
    expires_at_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Window {
    keys: Vec<SmallKey>,
    bytes: Vec<u8>,
    weight: usize,
}

impl Window {
    /// Adds the `load` that replaces `key` with a value of this `weight`.
    pub fn push(&mut self, key: &[u8], load: &[u8], weight: usize, expires_at_ms: Option<u64>) {
        let weight = weight + 3 * key.len() + ELEMENT_WEIGHT;
        let small = SmallKey {
            slot: slot(key),
            key: self.append(key),
            load: self.append(load),
            weight,
            expires_at_ms,
        };
        self.keys.push(small);
        self.weight += weight;
    }

    fn append(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|small| self.key(small) == key)
    }

    pub fn fills_a_load(&self) -> bool {
        self.weight >= LOAD_WEIGHT
    }

    pub fn is_full(&self) -> bool {
        self.bytes.len() + size_of_val(&self.keys[..]) >= scale_to_memory(WINDOW_BYTES)
    }

    fn key(&self, small: &SmallKey) -> &[u8] {
        &self.bytes[small.key.clone()]
    }

    fn stripes(&self) -> Vec<Vec<&SmallKey>> {
        let mut sorted: Vec<&SmallKey> = self.keys.iter().collect();
        sorted.sort_by(|left, right| {
            left.slot.cmp(&right.slot).then_with(|| self.key(left).cmp(self.key(right)))
        });
        let count = (self.weight / LOAD_WEIGHT).clamp(1, MAX_STRIPES);
        let share = self.weight.div_ceil(count);
        let mut stripes = vec![Vec::new(); count];
        let mut weight = 0;
        for values in sorted.chunk_by(|left, right| self.key(left) == self.key(right)) {
            stripes[weight / share].extend_from_slice(values);
            weight += values.iter().map(|small| small.weight).sum::<usize>();
        }
        stripes
    }

    fn write(&self, sender: &Sender, is_stopped: &AtomicBool) -> Tally {
        thread::scope(|scope| {
            let mut total = Tally::default();
            let mut threads = Vec::new();
            for keys in self.stripes() {
                let writer = StripeWriter { window: self, sender, is_stopped, tally: Tally::default() };
                match thread::Builder::new().spawn_scoped(scope, move || writer.write_all(&keys)) {
                    Ok(thread) => threads.push(thread),
                    Err(error) => total.error = Some(spawn_error(error)),
                }
            }
            for thread in threads {
                let tally = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
                total.written += tally.written;
                total.existing += tally.existing;
                total.rejections.extend(tally.rejections);
                total.error = total.error.or(tally.error);
            }
            total.rejections.sort_by(|left, right| left.key.cmp(&right.key));
            total
        })
    }
}

/// What has become of some keys.
#[derive(Default)]
pub(super) struct Tally {
    pub written: u64,
    pub existing: u64,
    pub rejections: Vec<Rejection>,
    /// Why the other keys were given up.
    pub error: Option<Error>,
}

/// A window that is being sent. Dropping it waits for the loads in flight, so that none of them is sent after
/// a later write.
pub(super) struct Delivery {
    thread: Option<JoinHandle<Tally>>,
    is_stopped: Arc<AtomicBool>,
}

impl Delivery {
    pub fn start(window: Window, sender: Sender) -> Result<Delivery> {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_stopped);
        let thread =
            thread::Builder::new().name("loader".to_owned()).spawn(move || window.write(&sender, &shared));
        Ok(Delivery { thread: Some(thread.map_err(spawn_error)?), is_stopped })
    }

    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    pub fn wait(mut self) -> Tally {
        let thread = self.thread.take().expect("only the end of a delivery takes its thread");
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn spawn_error(error: std::io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot start a thread").cause(error)
}

struct StripeWriter<'a> {
    window: &'a Window,
    sender: &'a Sender,
    is_stopped: &'a AtomicBool,
    tally: Tally,
}

impl StripeWriter<'_> {
    fn write_all(mut self, mut keys: &[&SmallKey]) -> Tally {
        while !keys.is_empty() && !self.is_stopped.load(Ordering::Relaxed) {
            let (first, rest) = keys.split_at(self.count_first_load(keys));
            keys = rest;
            if let Err(error) = self.write(first.to_vec()) {
                self.tally.error = Some(error);
                self.is_stopped.store(true, Ordering::Relaxed);
            }
        }
        self.tally
    }

    /// Returns how many of `keys` share a load with the first one, including itself.
    fn count_first_load(&self, keys: &[&SmallKey]) -> usize {
        let view = self.sender.client.cached_view();
        let group = view.slots.owner(keys[0].slot);
        let mut weight = keys[0].weight;
        for (count, small) in keys.iter().enumerate().skip(1) {
            if weight.max(small.weight) >= LOAD_WEIGHT || view.slots.owner(small.slot) != group {
                return count;
            }
            weight += small.weight;
        }
        keys.len()
    }

    /// Writes `keys` in one load. If that fails, each half is tried separately.
    fn write(&mut self, mut keys: Vec<&SmallKey>) -> Result<()> {
        let result = self.remove_existing(&mut keys).and_then(|()| self.send(&keys));
        if result.as_ref().is_err_and(|error| error.code() == ErrorCode::CrossSlot) {
            self.sender.client.cluster()?;
        }
        match (omission(result)?, &keys[..]) {
            (None, _) => self.tally.written += keys.len() as u64,
            (Some(Omission::ConditionFailed), [_]) => self.tally.existing += 1,
            (Some(Omission::Rejected(reason)), [only]) => {
                self.tally.rejections.push(Rejection { key: self.window.key(only).to_vec(), reason });
            }
            (Some(_), _) => {
                let second_half = keys.split_off(keys.len() / 2);
                self.write(keys)?;
                self.write(second_half)?;
            }
        }
        Ok(())
    }

    fn remove_existing(&mut self, keys: &mut Vec<&SmallKey>) -> Result<()> {
        if self.sender.if_absent && (self.sender.has_kept_keys || self.tally.existing > 0) {
            let stored: Vec<&[u8]> = keys.iter().map(|small| self.window.key(small)).collect();
            let mut exists = probe(&self.sender.client, &stored)?.into_iter();
            let before = keys.len();
            keys.retain(|_| exists.next() != Some(true));
            self.tally.existing += (before - keys.len()) as u64;
        }
        Ok(())
    }

    fn send(&self, keys: &[&SmallKey]) -> Result<()> {
        let Some(first) = keys.first() else { return Ok(()) };
        let mut load = Vec::new();
        for small in keys {
            self.sender.guard(self.window.key(small), &mut load);
            load.extend_from_slice(&self.window.bytes[small.load.clone()]);
            if small.expires_at_ms.is_some() {
                encode(&expire(small.expires_at_ms), &mut load);
            }
        }
        self.sender.send(self.window.key(first), &load)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_a_key_stay_in_one_stripe_and_in_order() {
        let mut window = Window::default();
        for position in 0..7000 {
            window.push(&[(position % 7) as u8], &[], 0, Some(position));
        }
        let stripes = window.stripes();
        assert_eq!(stripes.iter().map(Vec::len).collect::<Vec<_>>(), [3000, 2000, 2000]);
        for values in stripes.concat().chunks(1000) {
            assert!(values.iter().all(|small| window.key(small) == window.key(values[0])));
            assert!(values.is_sorted_by_key(|small| small.expires_at_ms));
        }
    }
}
