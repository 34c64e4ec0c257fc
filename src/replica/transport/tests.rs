//! Senders on a wire that is slow, dead or deaf.

use super::*;
use crate::error::{Error, ErrorCode};
use parking_lot::Mutex;
use std::time::Instant;

/// A wire that hands envelopes to the test and waits for its word.
struct Scripted {
    envelopes: Mutex<std::sync::mpsc::Sender<(u64, usize)>>,
    answers: Mutex<Receiver<bool>>,
}

impl Wire for Scripted {
    fn deliver(&self, to: u64, envelope: &[u8]) -> Result<()> {
        self.envelopes.lock().send((to, envelope.len())).unwrap();
        match self.answers.lock().recv() {
            Ok(true) => Ok(()),
            _ => Err(Error::new(ErrorCode::Unreachable, "no answer")),
        }
    }

    fn pull(&self, _from: u64, _name: SnapshotName, _after: Option<&[u8]>) -> Result<Vec<u8>> {
        Err(Error::new(ErrorCode::NotFound, "no snapshot"))
    }

    fn ask(&self, _to: u64, _envelope: &[u8]) -> Result<Vec<u8>> {
        unreachable!("nothing here is damaged")
    }
}

fn message(to: u64, bytes: usize) -> Message {
    Message { from: 1, to, context: vec![7; bytes].into(), ..Message::default() }
}

struct Bench {
    transport: Transport,
    envelopes: Receiver<(u64, usize)>,
    answer: std::sync::mpsc::Sender<bool>,
    lost: Receiver<u64>,
}

fn bench() -> Bench {
    let ((envelope, envelopes), (answer, answers), (tell, lost)) = (channel(), channel(), channel());
    let own = Sender { cluster: "c".into(), group: 0, incarnation: 1, id: 1, starts: 1, run: 1 };
    let wire = Arc::new(Scripted { envelopes: Mutex::new(envelope), answers: Mutex::new(answers) });
    let tell = Mutex::new(tell);
    let transport = Transport::new(own, wire, move |peer| tell.lock().send(peer).unwrap_or(()));
    Bench { transport, envelopes, answer, lost }
}

const SOON: Duration = Duration::from_secs(20);

#[test]
fn what_gathers_while_an_envelope_is_under_way_goes_together() {
    let mut bench = bench();
    bench.transport.send(vec![message(2, 10)]);
    let (_, first) = bench.envelopes.recv_timeout(SOON).unwrap();
    for _ in 0..100 {
        bench.transport.send(vec![message(2, 10)]);
    }
    bench.answer.send(true).unwrap();
    let (to, second) = bench.envelopes.recv_timeout(SOON).unwrap();
    assert!(to == 2 && second > 100 * 10 && second > first);
    bench.answer.send(true).unwrap();
}

#[test]
fn a_full_queue_and_a_dead_member_are_reported() {
    let mut bench = bench();
    for _ in 0..60 {
        bench.transport.send(vec![message(2, 1 << 20)]);
    }
    assert_eq!(bench.lost.recv_timeout(SOON).unwrap(), 2, "the queue is full");
    while bench.lost.try_recv().is_ok() {}
    bench.answer.send(false).unwrap();
    assert_eq!(bench.lost.recv_timeout(SOON).unwrap(), 2, "the envelope did not arrive");
}

#[test]
fn a_sender_ends_with_its_transport() {
    let Bench { mut transport, envelopes, answer, .. } = bench();
    transport.send(vec![message(2, 1)]);
    envelopes.recv_timeout(SOON).unwrap();
    answer.send(true).unwrap();
    drop(transport);
    let deadline = Instant::now() + SOON;
    // The wire goes with the last thread that holds it, and with it this end.
    while !matches!(envelopes.try_recv(), Err(std::sync::mpsc::TryRecvError::Disconnected)) {
        assert!(Instant::now() < deadline, "the thread does not end");
        std::thread::sleep(Duration::from_millis(1));
    }
}
