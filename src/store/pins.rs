//! Decides when a file of the value log that no row refers to any more can be deleted. This module performs no I/O.
//!
//! A reader that has found a pointer must be able to follow it, even if the value is moved or deleted in the meantime.
//! So it takes a *pin* first, and a file that is *retired* stays until the earlier pins that *reach* it are gone.
//!
//! A pin reaches every file, unless it belongs to a view. A view that was taken when file 7 was the newest cannot
//! point into file 8. If it kept that file too, the disk of a replica that is being copied would keep everything that
//! clients overwrite during the copy.

use super::record::is_segment;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The numbers of the newest files.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewestFiles {
    pub segment: u32,
    pub value_file: u32,
}

/// The files that the holder of a pin may read.
#[derive(Debug, Clone, Copy)]
enum Reach {
    All,
    /// Those that exist. It becomes [`Reach::UpTo`] once their numbers are known.
    Existing,
    UpTo(NewestFiles),
}

impl Reach {
    fn includes(self, file: u32) -> bool {
        match self {
            Reach::All | Reach::Existing => true,
            Reach::UpTo(newest) => file <= if is_segment(file) { newest.segment } else { newest.value_file },
        }
    }
}

#[derive(Default)]
pub(super) struct Pins {
    /// By their IDs, which increase.
    held: BTreeMap<u64, Reach>,
    next_id: u64,
    /// The files that wait for pins, each with the ID of the first pin that came after its retirement.
    retired: BTreeMap<u32, u64>,
}

impl Pins {
    pub fn retire(&mut self, files: &[u32]) {
        self.retired.extend(files.iter().map(|file| (*file, self.next_id)));
    }

    /// Limits the pins of views to the files up to `newest`.
    pub fn limit_views(&mut self, newest: NewestFiles) {
        for reach in self.held.values_mut().filter(|reach| matches!(reach, Reach::Existing)) {
            *reach = Reach::UpTo(newest);
        }
    }

    /// Returns a retired file that nobody can read any more.
    pub fn first_unpinned(&self) -> Option<u32> {
        let is_pinned =
            |file: u32, later: u64| self.held.range(..later).any(|(_, reach)| reach.includes(file));
        self.retired.iter().find(|(file, later)| !is_pinned(**file, **later)).map(|(file, _)| *file)
    }

    /// Like [`Pins::first_unpinned`], and forgets the file.
    pub fn take_unpinned(&mut self) -> Option<u32> {
        self.first_unpinned().inspect(|file| _ = self.retired.remove(file))
    }
}

/// Keeps the files that its holder may read. Dropping it performs no I/O, because the last pin is usually released by
/// the replica thread or a network thread.
pub struct ValueLogPin {
    pins: Arc<Mutex<Pins>>,
    id: u64,
}

impl ValueLogPin {
    pub(super) fn new(shared: &Arc<Mutex<Pins>>) -> ValueLogPin {
        let mut pins = shared.lock();
        let id = pins.next_id;
        pins.next_id += 1;
        pins.held.insert(id, Reach::All);
        ValueLogPin { pins: Arc::clone(shared), id }
    }

    /// Promises that the holder reads only rows and log entries that exist by now.
    pub(super) fn limit_to_existing_files(&self) {
        self.pins.lock().held.insert(self.id, Reach::Existing);
    }
}

impl Drop for ValueLogPin {
    fn drop(&mut self) {
        self.pins.lock().held.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::record::VALUE_FILE_BASE as VALUES;

    #[test]
    fn view_keeps_only_the_files_that_existed_when_it_was_taken() {
        let pins = Arc::<Mutex<Pins>>::default();
        let take_all = || Vec::from_iter(std::iter::from_fn(|| pins.lock().take_unpinned()));
        let view = ValueLogPin::new(&pins);
        view.limit_to_existing_files();
        let reader = ValueLogPin::new(&pins);
        pins.lock().limit_views(NewestFiles { segment: 7, value_file: VALUES + 2 });
        pins.lock().limit_views(NewestFiles { segment: 8, value_file: VALUES + 3 });
        pins.lock().retire(&[7, 8, VALUES + 2, VALUES + 3]);
        let _later = ValueLogPin::new(&pins);
        assert_eq!(take_all(), [0; 0]);
        drop(reader);
        assert_eq!(take_all(), [8, VALUES + 3]);
        drop(view);
        assert_eq!(take_all(), [7, VALUES + 2]);
    }
}
