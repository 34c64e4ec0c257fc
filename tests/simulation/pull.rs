//! Pulling a snapshot, chunk by chunk, and serving one.

use crate::doubles::MemoryBuilder;
use crate::node::{Node, Subject, at};
use crate::planted::Bug;
use crate::system::{MS, System};
use catstore::replica::snapshot::{self, Fetch};
use catstore::store::keys;
use catstore::store::state::GenerationBuilder;

/// So often a leader that does not answer is asked for a chunk.
const TRIES: u64 = 25;

/// A pull under way.
pub struct Pull {
    id: u64,
    /// Who has the snapshot.
    pub from: u64,
    building: MemoryBuilder,
    after: Vec<u8>,
    /// Chunks that arrived.
    number: u64,
}

impl<M: Subject> Node<M> {
    /// Begins to pull a snapshot.
    pub fn pull(&mut self, sys: &mut System, fetch: Fetch<MemoryBuilder>) {
        let Some(up) = &mut self.up else { return };
        let Fetch { from, name, building } = fetch;
        up.pull = Some(Pull { id: name.id, from, building, after: Vec::new(), number: 0 });
        self.ask(sys, (name.id, 0), TRIES);
    }

    fn pulls(&mut self, chunk: (u64, u64)) -> Option<&mut Pull> {
        self.up.as_mut()?.pull.as_mut().filter(|pull| (pull.id, pull.number) == chunk)
    }

    /// Asks for a chunk, again and again until it is there.
    fn ask(&mut self, sys: &mut System, chunk: (u64, u64), tries: u64) {
        let (id, place) = (self.id, self.place());
        let Some(pull) = self.pulls(chunk) else { return };
        if tries == 0 {
            return self.pulled(sys, false);
        }
        let (from, after) = (pull.from, pull.after.clone());
        for delay in sys.send(place, M::place(from)) {
            let after = after.clone();
            at::<M>(sys, from, delay, move |source, sys| source.serve(sys, id, chunk, &after));
        }
        self.after(sys, 400 * MS, move |node, sys| node.ask(sys, chunk, tries - 1));
    }

    /// Is asked for a chunk.
    fn serve(&mut self, sys: &mut System, to: u64, chunk: (u64, u64), after: &[u8]) {
        let bytes = sys.between(100, 3000) as usize;
        let Some(up) = &self.up else { return };
        let offer = up.offers.get(&chunk.0);
        let rows = match offer.map(|offer| snapshot::encode(offer, after, bytes)).transpose() {
            Ok(rows) => rows,
            Err(error) => return self.failed(sys, "read a snapshot", &error),
        };
        for delay in sys.send(self.place(), M::place(to)) {
            let mut rows = rows.clone();
            if let Some(bytes) = rows.as_mut().filter(|_| sys.faults && sys.one_in(50)) {
                sys.count("chunk damaged");
                let position = sys.random.up_to(bytes.len() - 1);
                bytes[position] ^= 1;
            }
            at::<M>(sys, to, delay, move |node, sys| node.take(sys, chunk, rows));
        }
        self.job(sys, move |up, now| {
            up.member.snapshot_used(now, chunk.0, to);
            Ok(())
        });
    }

    /// A chunk arrives, or the word that there is none.
    fn take(&mut self, sys: &mut System, chunk: (u64, u64), rows: Option<Vec<u8>>) {
        let Some(pull) = self.pulls(chunk) else { return };
        let Some(rows) = rows else { return self.pulled(sys, false) };
        // A damaged one is asked for again when patience ends.
        let Ok(mut rows) = snapshot::decode(&rows) else { return };
        if sys.bug == Bug::RequestsLost {
            for (from, to) in keys::KEPT_ON_CLEAR {
                rows.rows.changes.retain(|(row, _)| !(from..to).contains(&&row[..]));
            }
        }
        let written = pull.building.write(&rows.rows);
        let written = written.and_then(|()| if rows.last { pull.building.finish() } else { Ok(()) });
        pull.number += 1;
        pull.after = rows.end.unwrap_or_default();
        let next = (pull.id, pull.number);
        match written {
            Err(error) => self.failed(sys, "write a snapshot", &error),
            Ok(()) if rows.last => self.pulled(sys, true),
            Ok(()) => {
                let longest = if sys.one_in(10) { 400 * MS } else { 5 * MS };
                let pause = sys.between(100, longest);
                self.after(sys, pause, move |node, sys| node.ask(sys, next, TRIES));
            }
        }
    }

    /// A pull has come to its end, perhaps in vain.
    fn pulled(&mut self, sys: &mut System, is_whole: bool) {
        let Some(pull) = self.up.as_mut().and_then(|up| up.pull.take()) else { return };
        self.job(sys, move |up, _| {
            up.member.fetched(pull.id, is_whole.then_some(pull.building));
            Ok(())
        });
    }
}
