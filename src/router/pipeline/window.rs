//! Decides which batches of one connection may be in flight together. No I/O.
//!
//! A client that shares its connection sends `INCR a`, and a moment later `INCR b`. If the second *batch*
//! waited for the commit of the first, it would take up to two rounds of consensus. The leader therefore
//! accepts it as soon as the first has been *proposed*: evaluated completely, and given its place in the log.
//! The commands must still take effect in order:
//!
//! - The queue never holds two batches of a connection, so its lanes cannot reorder them.
//! - A batch names the term in which its predecessor was proposed, and is rejected in any other. If the
//!   predecessor is lost, so is the batch, by Raft's log matching property, and both are repeated in order.
//! - A batch that follows another goes whole to the replica. A snapshot lacks the writes in flight, so
//!   `GET a` would return the old value there.
//! - A batch runs alone if the router may cut it short or repeat it, because the replica would report it as complete.

/// With more batches in flight, they only get smaller.
pub const MAX_BATCHES: usize = 3;

/// What the router would do with a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// It is read from a snapshot. The router may drop its replies for lack of memory, and read them again.
    OnlyReads,
    /// The router may leave out the transactions whose scripts take long to compile.
    NeedsCompiler,
    /// Another node or group must execute at least a part of it.
    Routed,
    /// It begins with reads, which need not wait for the commit of its writes.
    ReadsThenWrites,
    Writes,
}

/// How a batch is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The batch goes whole to the replica, and names this term.
    Submit { term: Option<u64> },
    /// The batch waits until nothing is in flight, and the router then begins with its first transaction.
    Alone,
}

/// The batches that a connection has submitted, and has not answered yet.
#[derive(Debug, Default)]
pub struct Window {
    len: usize,
    /// The term in which the newest batch was proposed, once it has been.
    term: Option<u64>,
}

impl Window {
    /// Returns whether a batch that writes could be submitted now.
    pub fn is_open(&self) -> bool {
        self.len == 0 || self.len < MAX_BATCHES && self.term.is_some()
    }

    pub fn admit(&self, shape: Shape) -> Admission {
        match shape {
            Shape::OnlyReads | Shape::NeedsCompiler | Shape::Routed => Admission::Alone,
            Shape::ReadsThenWrites if self.len == 0 => Admission::Alone,
            Shape::ReadsThenWrites | Shape::Writes if !self.is_open() => Admission::Alone,
            Shape::ReadsThenWrites | Shape::Writes => Admission::Submit { term: self.term },
        }
    }

    /// Records that a batch was submitted.
    pub fn push(&mut self) {
        assert!(self.is_open(), "a batch could overtake its predecessor");
        self.len += 1;
        self.term = None;
    }

    /// Records that the newest batch was proposed in `term`.
    pub fn set_proposed(&mut self, term: u64) {
        assert!(self.len > 0, "no batch is in flight");
        self.term = Some(term);
    }

    /// Records that the oldest batch has left the replica.
    pub fn pop(&mut self) {
        self.len -= 1;
        if self.len == 0 {
            self.term = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_follows_only_a_proposed_one_and_names_its_term() {
        let mut window = Window::default();
        assert_eq!(window.admit(Shape::Writes), Admission::Submit { term: None });
        assert_eq!(window.admit(Shape::ReadsThenWrites), Admission::Alone);
        for _ in 1..MAX_BATCHES {
            window.push();
            assert_eq!(window.admit(Shape::Writes), Admission::Alone);
            window.set_proposed(7);
            assert_eq!(window.admit(Shape::ReadsThenWrites), Admission::Submit { term: Some(7) });
            assert_eq!(window.admit(Shape::OnlyReads), Admission::Alone);
        }
        window.push();
        window.set_proposed(7);
        assert!(!window.is_open());
        (0..MAX_BATCHES).for_each(|_| window.pop());
        assert_eq!(window.admit(Shape::Writes), Admission::Submit { term: None });
    }
}
