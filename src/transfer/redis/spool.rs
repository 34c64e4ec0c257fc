//! Receives the replication stream into temporary files, as fast as the network allows.
//!
//! The source drops a replica that it has to buffer too much for, and then has to send everything again. So a
//! thread of its own reads the stream while the snapshot is being loaded or the cluster is unavailable, and
//! reconnects if the link breaks.

use super::connection::IO_TIMEOUT;
use super::replication::{Link, Request, other_history, spool_error};
use super::source::{RedisServer, unreachable};
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::temp_file::TempFile;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io::{self, BufRead as _, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A file is deleted when all of it has been read, so the stream continues in a new one after this many bytes.
const SEGMENT_BYTES: u64 = 64 << 20;
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Why nothing more is received.
pub enum End {
    /// The source has started over with a snapshot of the same history, so the rest of the spool is of no use.
    Superseded(Link),
    Failed(Error),
}

#[derive(Default)]
struct State {
    /// The files that have not been read to their end.
    segments: VecDeque<Arc<TempFile>>,
    /// The offset after the last byte that was received, and after the last command that was applied.
    received: u64,
    applied: u64,
    /// When some of the offsets in between were received, about one per second.
    arrivals: VecDeque<(u64, Instant)>,
    replication_id: String,
    /// Why the link is down.
    outage: Option<String>,
    end: Option<End>,
    is_closed: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// How far the importer is behind what the source has sent.
#[derive(Debug)]
pub struct Lag {
    pub bytes: u64,
    pub time: Duration,
    pub outage: Option<String>,
}

/// The reading end. A read waits for data, and returns 0 once there is an [`End`].
pub struct Spool {
    shared: Arc<Shared>,
    /// The number of bytes that were read from the first segment.
    position: u64,
    /// The offset after the last byte that was read.
    pub offset: u64,
}

impl Spool {
    /// Starts receiving the commands of `link`.
    pub fn start(source: &RedisServer, link: Link) -> Result<Spool> {
        let offset = link.offset;
        let shared = Arc::new(Shared::default());
        *shared.state.lock() = State {
            received: offset,
            applied: if link.is_full { 0 } else { offset },
            replication_id: link.replication_id.clone(),
            ..State::default()
        };
        let receiver = Receiver { shared: Arc::clone(&shared), source: source.clone() };
        let thread = std::thread::Builder::new().name("replication".into()).spawn(move || {
            let end = receiver.run(link).map_or_else(End::Failed, End::Superseded);
            receiver.shared.state.lock().end = Some(end);
            receiver.shared.changed.notify_all();
        });
        thread.map_err(|error| Error::new(ErrorCode::Io, "cannot start a thread").cause(error))?;
        Ok(Spool { shared, position: 0, offset })
    }

    /// Waits up to `timeout` until a read would not block, and returns whether that is so.
    pub fn wait(&self, timeout: Duration) -> bool {
        let is_idle = |state: &mut State| state.received == self.offset && state.end.is_none();
        let mut state = self.shared.state.lock();
        self.shared.changed.wait_while_for(&mut state, is_idle, timeout);
        !is_idle(&mut state)
    }

    pub fn replication_id(&self) -> String {
        self.shared.state.lock().replication_id.clone()
    }

    /// Records that the commands up to `offset` are in the cluster, and returns the lag.
    pub fn set_applied(&self, offset: u64) -> Lag {
        let mut state = self.shared.state.lock();
        state.applied = offset;
        while state.arrivals.pop_front_if(|(received, _)| *received <= offset).is_some() {}
        let time = state.arrivals.front().map(|(_, at)| at.elapsed()).unwrap_or_default();
        Lag { bytes: state.received - offset, time, outage: state.outage.clone() }
    }

    pub fn is_superseded(&self) -> bool {
        matches!(self.shared.state.lock().end, Some(End::Superseded(_)))
    }

    /// Returns the end, once nothing more is worth reading.
    pub fn take_end(&self) -> Option<End> {
        let mut state = self.shared.state.lock();
        let is_drained = state.received == self.offset;
        state.end.take_if(|end| is_drained || matches!(end, End::Superseded(_)))
    }
}

impl Read for Spool {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.shared.state.lock();
        self.shared
            .changed
            .wait_while(&mut state, |state| state.received == self.offset && state.end.is_none());
        if state.received == self.offset || matches!(state.end, Some(End::Superseded(_))) {
            return Ok(0);
        }
        if state.segments.pop_front_if(|segment| segment.length() == self.position).is_some() {
            self.position = 0;
        }
        let segment = Arc::clone(state.segments.front().expect("there are unread bytes"));
        let count =
            (state.received - self.offset).min(segment.length() - self.position).min(buffer.len() as u64);
        drop(state);
        segment.reader(self.position..self.position + count).read_exact(&mut buffer[..count as usize])?;
        self.position += count;
        self.offset += count;
        Ok(count as usize)
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
    }
}

struct Receiver {
    shared: Arc<Shared>,
    source: RedisServer,
}

impl Receiver {
    /// Returns the link on which the source starts over.
    fn run(&self, mut link: Link) -> Result<Link> {
        loop {
            let mut outage = self.receive(&mut link)?;
            let offset = self.shared.state.lock().received;
            let id = link.replication_id;
            drop(link.session);
            link = loop {
                self.check_open()?;
                self.shared.state.lock().outage = Some(outage.to_string());
                match Link::open(&self.source, Request::After(&id, offset)) {
                    Ok(link) => break link,
                    Err(error) => outage = error,
                }
                std::thread::sleep(RECONNECT_DELAY);
            };
            if link.is_full {
                return if link.replication_id == id {
                    Ok(link)
                } else {
                    Err(other_history(&self.source.address))
                };
            }
            let mut state = self.shared.state.lock();
            state.outage = None;
            state.replication_id.clone_from(&link.replication_id);
        }
    }

    /// Spools what arrives on `link`, and returns why the link has broken.
    fn receive(&self, link: &mut Link) -> Result<Error> {
        let mut heard_at = Instant::now();
        let mut acknowledged_at = None::<Instant>;
        let mut result = link.session.connection.set_timeout(ACKNOWLEDGE_INTERVAL);
        while result.is_ok() {
            self.check_open()?;
            if acknowledged_at.is_none_or(|at| at.elapsed() >= ACKNOWLEDGE_INTERVAL) {
                let applied = self.shared.state.lock().applied;
                acknowledged_at = Some(Instant::now());
                // If this fails, so does the read, after what has arrived.
                let _ = link.acknowledge(applied);
            }
            let input = link.session.connection.input();
            result = match input.fill_buf() {
                Ok([]) => Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => {
                    let count = bytes.len();
                    self.append(bytes)?;
                    input.consume(count);
                    heard_at = Instant::now();
                    Ok(())
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && heard_at.elapsed() < IO_TIMEOUT =>
                {
                    Ok(())
                }
                Err(error) => Err(error),
            };
        }
        Ok(unreachable(&self.source.address, result.err().unwrap_or_else(|| io::ErrorKind::Other.into())))
    }

    fn append(&self, bytes: &[u8]) -> Result<()> {
        let last = self.shared.state.lock().segments.back().cloned();
        let segment = match last {
            Some(last) if last.length() < SEGMENT_BYTES => last,
            Some(_) | None => {
                let segment = Arc::new(TempFile::new().map_err(spool_error)?);
                self.shared.state.lock().segments.push_back(Arc::clone(&segment));
                segment
            }
        };
        segment.append(bytes).map_err(spool_error)?;
        let state = &mut *self.shared.state.lock();
        state.received += bytes.len() as u64;
        if state.arrivals.back().is_none_or(|(_, at)| at.elapsed() >= Duration::from_secs(1)) {
            state.arrivals.push_back((state.received, Instant::now()));
        }
        self.shared.changed.notify_all();
        Ok(())
    }

    fn check_open(&self) -> Result<()> {
        if self.shared.state.lock().is_closed {
            Err(Error::new(ErrorCode::Closed, "the import has ended"))
        } else {
            Ok(())
        }
    }
}
