//! Reads the log of a group from whichever member has it, and notices when it no longer continues what was read before.

use super::format::{Cause, hash};
use crate::api::GroupView;
use crate::client::Client;
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::history::replay::{ArchiveRequest, LogPage};
use std::time::{Duration, Instant};

/// A page of this many bytes may have been cut short. So may one smaller page, before a large entry,
/// but not two in a row.
pub(super) const FULL_PAGE_BYTES: usize = 1 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// After this long without a reply, the group could have been restarted from older disks.
const MAX_UNCHECKED: Duration = Duration::from_secs(1);

pub(super) enum Read {
    Entries(Vec<Blob>),
    /// The log cannot be continued, for this reason.
    Broken(Cause),
    Unavailable(Error),
}

pub(super) struct LogReader {
    pub incarnation: u64,
    /// The index of the last entry that was read, and the hash of its payload. The payload of nearly every
    /// entry includes a time, and so identifies the history.
    pub last: u64,
    fingerprint: Option<u64>,
    /// The last entry that is not empty, as the first of a term is.
    last_write: Option<HashedEntry>,
    heard_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct HashedEntry {
    index: u64,
    /// The hash of the payload.
    hash: u64,
}

impl LogReader {
    pub fn after(incarnation: u64, last: u64, payload: Option<&Blob>) -> LogReader {
        let fingerprint = payload.map(|payload| hash("", payload));
        let last_write = payload
            .filter(|payload| !payload.is_empty())
            .map(|payload| HashedEntry { index: last, hash: hash("", payload) });
        LogReader { incarnation, last, fingerprint, last_write, heard_at: None }
    }

    /// Returns whether the current incarnation of `group` is known to have every write that was read.
    pub fn has_survived(&self, client: &Client, group: &GroupView) -> bool {
        let Some(write) = self.last_write else { return false };
        read_pages(client, group, write.index).any(|page| {
            let first = page.entries.iter().flatten().next();
            page.incarnation == group.incarnation
                && first.is_some_and(|payload| hash("", payload) == write.hash)
        })
    }

    /// Returns whether a member has begun an incarnation that neither this reader nor the view `group` knows of.
    pub fn is_view_behind(&self, client: &Client, group: &GroupView) -> bool {
        group.incarnation == self.incarnation
            && read_pages(client, group, self.last + 1).any(|page| page.incarnation > group.incarnation)
    }

    pub fn read(&mut self, client: &Client, group: &GroupView) -> Read {
        // After a silence, read the last entry again, to notice a group that was rolled back meanwhile.
        let is_check_due = self.heard_at.is_none_or(|at| at.elapsed() > MAX_UNCHECKED);
        let expected = if is_check_due { self.fingerprint } else { None };
        let request =
            ArchiveRequest::ReadLog { group: group.group, from: self.last + u64::from(expected.is_none()) };

        // Ask the leader first. A follower can supply entries, but only the leader knows that there are no more.
        let mut members =
            Vec::from_iter(if group.members.is_empty() { &group.drained } else { &group.members });
        members.sort_by_key(|member| (Some(member.index) != group.leader, member.alive == Some(false)));
        let mut outcome = Read::Unavailable(Error::new(
            ErrorCode::NoQuorum,
            "the group has no leader that the archiver can reach",
        ));
        for member in members {
            let page = client
                .archive_node(&member.address, &encode(&request), READ_TIMEOUT)
                .and_then(decode::<LogPage>);
            match page {
                Ok(page) if page.incarnation > self.incarnation => {
                    return Read::Broken(Cause::Promotion);
                }
                Ok(page) if page.is_leader && page.incarnation.max(group.incarnation) < self.incarnation => {
                    return Read::Broken(Cause::Rollback);
                }
                Ok(LogPage { entries: Some(entries), is_leader, incarnation })
                    if incarnation == self.incarnation =>
                {
                    if is_leader || entries.len() > usize::from(expected.is_some()) {
                        return self.accept(entries, expected);
                    }
                }
                Ok(LogPage { entries: None, is_leader: true, .. }) => outcome = Read::Broken(Cause::Gap),
                // That a follower is down or starting is not why the log cannot be read.
                Err(error) if error.is_transient() && group.leader != Some(member.index) => {}
                Err(error) if matches!(outcome, Read::Unavailable(_)) => outcome = Read::Unavailable(error),
                Ok(_) | Err(_) => {}
            }
        }
        outcome
    }

    fn accept(&mut self, mut entries: Vec<Blob>, expected: Option<u64>) -> Read {
        if let Some(expected) = expected {
            match entries.first() {
                None => return Read::Entries(entries),
                Some(payload) if hash("", payload) != expected => return Read::Broken(Cause::Rollback),
                Some(_) => drop(entries.remove(0)),
            }
        }
        self.heard_at = Some(Instant::now());
        if let Some(position) = entries.iter().rposition(|payload| !payload.is_empty()) {
            let index = self.last + 1 + position as u64;
            self.last_write = Some(HashedEntry { index, hash: hash("", &entries[position]) });
        }
        self.last += entries.len() as u64;
        self.fingerprint = entries.last().map(|payload| hash("", payload)).or(self.fingerprint);
        Read::Entries(entries)
    }
}

/// Asks one member after another for its log from the entry `from`, and skips those that fail.
fn read_pages(client: &Client, group: &GroupView, from: u64) -> impl Iterator<Item = LogPage> {
    let request = encode(&ArchiveRequest::ReadLog { group: group.group, from });
    group.members.iter().filter_map(move |member| {
        client.archive_node(&member.address, &request, READ_TIMEOUT).and_then(decode::<LogPage>).ok()
    })
}

pub(super) fn encode(request: &ArchiveRequest) -> Vec<u8> {
    codec::encode(request).expect("postcard can represent a request")
}

pub(super) fn decode<T: serde::de::DeserializeOwned>(reply: Vec<u8>) -> Result<T> {
    codec::decode(&reply.into()).map_err(|error| {
        Error::new(ErrorCode::BadRequest, "the node sent a malformed reply")
            .cause(error)
            .hint("use the same version of catstore as the cluster")
    })
}
