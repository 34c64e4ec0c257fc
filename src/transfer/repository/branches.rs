//! Keeps apart the clusters that write to one repository, such as an original and its clone.
//!
//! Each start of an archiver is a *session*, and the name of every object says which session wrote it. The
//! cluster remembers its last session, which becomes the parent of the next. A clone remembers the same one,
//! so sessions form a tree. The *branch* of a session consists of its own objects, and of those that its
//! parent's branch had when it began.

use super::catalog::{BaseId, Catalog};
use super::format::{self, FORMAT, MARKER_PATH, Marker, Segment, TimelineId};
use super::objects::Objects;
use super::settings::Record;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What an archiver records when it starts. Times are in Unix milliseconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ArchiverSession {
    /// A random number.
    pub id: u32,
    /// Higher than that of any session before it. It is 0 if the record has been lost, and only the ID is known.
    pub number: u32,
    pub cluster: String,
    pub time: u64,
    /// How far back moments stay restorable.
    pub keep_ms: u64,
    /// An operator has agreed to lose the moments before this one.
    pub waived_until: u64,
    pub parent: Option<u32>,
    /// Whether the cluster was restored from the parent's branch. It then shares no objects with it.
    pub is_restored: bool,
    /// Where the parent's branch ended.
    pub start: End,
}

impl ArchiverSession {
    pub fn is_lost(&self) -> bool {
        self.number == 0
    }

    pub fn write(&self, objects: &Objects) -> Result<()> {
        let path = session_path(self.id);
        objects.put(&path, format::seal(&path, self))
    }
}

pub(super) fn session_path(id: u32) -> String {
    format!("sessions/{id:08x}.json")
}

fn parse_session_path(path: &str) -> Option<u32> {
    let id = parse_id(path.strip_prefix("sessions/")?.strip_suffix(".json")?).ok()?;
    (session_path(id) == path).then_some(id)
}

/// Parses the hexadecimal ID of a branch.
pub fn parse_id(text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 16)
        .map_err(|_| "expected the ID of a branch, as `catstore restore list` shows it".to_owned())
}

/// How far a branch has got.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct End {
    /// The last moment that it can restore.
    pub moment: u64,
    /// The last entry of each group.
    pub groups: BTreeMap<u32, LastEntry>,
    /// The number of the last record of the settings.
    pub record: u32,
}

/// The last archived entry of a group. Later entries compare as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LastEntry {
    /// The number of its timeline.
    pub timeline: u32,
    pub index: u64,
}

impl End {
    fn includes(&self, object: &Object) -> bool {
        let (timeline, index) = match object {
            Object::Segment(timeline, segment) => (timeline, segment.last),
            Object::Base { timeline, index, .. } => (timeline, index.saturating_add(1)),
            Object::Settings(record) => return record.number <= self.record,
        };
        self.groups
            .get(&timeline.group)
            .is_some_and(|end| LastEntry { timeline: timeline.number, index } <= *end)
    }
}

/// What the name of an object says.
#[derive(Debug, Clone, Copy)]
pub(super) enum Object {
    Segment(TimelineId, Segment),
    /// A part of a base, or else its manifest.
    Base {
        timeline: TimelineId,
        index: u64,
        session: u32,
        part: Option<usize>,
        size: u64,
    },
    Settings(Record),
}

impl Object {
    /// Returns `None` for a name that no archiver writes. Such an object is never read or deleted.
    fn parse(path: &str, size: u64) -> Option<Object> {
        let object = match TimelineId::parse(path) {
            None => Object::Settings(Record::parse(path)?),
            Some((timeline, "log", name)) => Object::Segment(timeline, Segment::parse(name, size)?),
            Some((timeline, directory, name)) => {
                let (index, session) = directory.strip_prefix("base-")?.split_once('-')?;
                let session = parse_id(session).ok()?;
                Object::Base { timeline, index: index.parse().ok()?, session, part: name.parse().ok(), size }
            }
        };
        (object.path() == path).then_some(object)
    }

    pub fn path(&self) -> String {
        match *self {
            Object::Segment(timeline, segment) => segment.path(timeline),
            Object::Base { timeline, index, session, part, .. } => timeline.base_path(index, session, part),
            Object::Settings(record) => record.path(),
        }
    }

    pub fn session(&self) -> u32 {
        match self {
            Object::Segment(_, segment) => segment.session,
            Object::Base { session, .. } => *session,
            Object::Settings(record) => record.session,
        }
    }
}

/// The sessions of a branch, each with the point at which the next one took over.
pub(super) struct Branch<'a>(BTreeMap<u32, Option<&'a End>>);

impl Branch<'_> {
    pub fn contains(&self, object: &Object) -> bool {
        self.0.get(&object.session()).is_some_and(|end| end.is_none_or(|end| end.includes(object)))
    }
}

/// The objects of all branches. Only the methods that take [`Objects`] perform I/O.
#[derive(Default)]
pub(super) struct Inventory {
    /// Includes the session of every object.
    pub sessions: BTreeMap<u32, ArchiverSession>,
    pub objects: Vec<Object>,
    /// Why the marker is unusable, if it is.
    pub marker_problem: Option<Error>,
    /// Why sessions are [lost](ArchiverSession::is_lost).
    pub problems: BTreeMap<u32, Error>,
}

impl Inventory {
    /// Lists the objects, and reads the sessions. Fails with [`ErrorCode::IncompatibleDataDir`] for another format.
    pub fn read(objects: &Objects) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        let mut ids = BTreeSet::new();
        objects.list(|path, size| {
            ids.extend(parse_session_path(path));
            inventory.objects.extend(Object::parse(path, size));
        })?;
        match check_format(objects) {
            Err(error) if error.code() == ErrorCode::Corrupt => inventory.marker_problem = Some(error),
            result => result?,
        }
        ids.extend(inventory.objects.iter().map(Object::session));
        for id in ids {
            let path = session_path(id);
            let session =
                match objects.get(&path).and_then(|object| format::unseal::<ArchiverSession>(&path, &object))
                {
                    Err(error) if error.code() == ErrorCode::Corrupt => {
                        inventory.problems.insert(id, error);
                        ArchiverSession::default()
                    }
                    session => session?,
                };
            inventory.sessions.insert(id, ArchiverSession { id, ..session });
        }
        Ok(inventory)
    }

    pub fn newest(&self) -> Option<&ArchiverSession> {
        self.sessions.values().max_by_key(|session| session.number)
    }

    pub fn parent(&self, session: &ArchiverSession) -> Option<&ArchiverSession> {
        self.sessions.get(&session.parent?).filter(|parent| parent.number < session.number)
    }

    /// Returns `session` and then its ancestors.
    pub fn lineage<'a>(&'a self, session: &'a ArchiverSession) -> impl Iterator<Item = &'a ArchiverSession> {
        std::iter::successors(Some(session), |session| self.parent(session))
    }

    pub fn descends(&self, session: &ArchiverSession, ancestor: &ArchiverSession) -> bool {
        self.lineage(session).any(|earlier| earlier.id == ancestor.id)
    }

    pub fn branch<'a>(&'a self, last: &'a ArchiverSession) -> Branch<'a> {
        let mut ends = BTreeMap::new();
        let mut end = None;
        for session in self.lineage(last) {
            ends.insert(session.id, end);
            if session.is_restored {
                break;
            }
            end = Some(&session.start);
        }
        Branch(ends)
    }

    /// Returns the end of the branch of `session`, whose last restorable moment is `moment`.
    pub fn end(&self, session: &ArchiverSession, moment: u64) -> End {
        let branch = self.branch(session);
        let mut end = End { moment, ..End::default() };
        for object in self.objects.iter().filter(|object| branch.contains(object)) {
            match object {
                Object::Segment(timeline, segment) => {
                    let last = end.groups.entry(timeline.group).or_default();
                    *last = LastEntry { timeline: timeline.number, index: segment.last }.max(*last);
                }
                Object::Settings(record) => end.record = end.record.max(record.number),
                Object::Base { .. } => {}
            }
        }
        end
    }

    pub fn segments(&self) -> impl Iterator<Item = (TimelineId, &Segment)> {
        self.objects.iter().filter_map(|object| match object {
            Object::Segment(timeline, segment) => Some((*timeline, segment)),
            Object::Base { .. } | Object::Settings(_) => None,
        })
    }

    /// Returns when each session was last active.
    pub fn last_times(&self) -> BTreeMap<u32, u64> {
        let mut times: BTreeMap<u32, u64> =
            self.sessions.values().map(|session| (session.id, session.time)).collect();
        for (_, segment) in self.segments() {
            times.entry(segment.session).and_modify(|time| *time = segment.until.max(*time));
        }
        times
    }

    /// Returns the sessions whose logs no other one continues, oldest first. There is one, unless the history
    /// has forked. A session without segments counts only if it is known to be `running`.
    pub fn tips(&self, running: Option<u32>, objects: &Objects) -> Result<Vec<&ArchiverSession>> {
        let writers: BTreeSet<u32> =
            self.segments().map(|(_, segment)| segment.session).chain(running).collect();
        let ancestors = writers.iter().flat_map(|id| self.lineage(&self.sessions[id]));
        let used: BTreeMap<u32, &ArchiverSession> = ancestors.map(|session| (session.id, session)).collect();
        let mut tips = used.clone();
        for child in used.values() {
            if let Some(parent) = self.parent(child)
                && self.continues(child, parent, objects)?
            {
                tips.remove(&parent.id);
            }
        }
        let mut tips: Vec<&ArchiverSession> = tips.into_values().collect();
        tips.sort_by_key(|session| session.number);
        if tips.is_empty() {
            tips.extend(self.newest());
        }
        Ok(tips)
    }

    /// Returns `tips` and the sessions from whose branches their clusters were restored, oldest first.
    pub fn with_sources<'a>(&'a self, tips: &[&'a ArchiverSession]) -> Vec<&'a ArchiverSession> {
        let restored = tips.iter().flat_map(|tip| self.lineage(tip)).filter(|session| session.is_restored);
        let mut sessions: Vec<&ArchiverSession> =
            restored.filter_map(|session| self.parent(session)).collect();
        sessions.extend(tips);
        sessions.sort_by_key(|session| (session.number, session.id));
        sessions.dedup_by_key(|session| session.id);
        sessions
    }

    /// Returns whether `parent` has archived no other history since `child` began.
    fn continues(
        &self,
        child: &ArchiverSession,
        parent: &ArchiverSession,
        objects: &Objects,
    ) -> Result<bool> {
        let late: Vec<(TimelineId, &Segment)> = self
            .segments()
            .filter(|(_, segment)| segment.session == parent.id)
            .filter(|(timeline, segment)| !child.start.includes(&Object::Segment(*timeline, **segment)))
            .collect();
        if late.is_empty() {
            return Ok(true);
        }

        // An archiver that has been replaced may not have noticed at once. Both have then copied the same entries.
        let heirs = self.sessions.values().filter(|session| self.descends(session, child));
        let heirs: BTreeSet<u32> = heirs.map(|session| session.id).collect();
        for timeline in late.iter().map(|(timeline, _)| *timeline).collect::<BTreeSet<_>>() {
            let old = late.iter().copied().filter(|(id, _)| *id == timeline);
            let new =
                self.segments().filter(|(id, segment)| *id == timeline && heirs.contains(&segment.session));
            let logs: [Vec<_>; 2] = [old.collect(), new.collect()];
            let ends =
                logs.each_ref().map(|log| log.iter().map(|(_, segment)| segment.last).max().unwrap_or(0));
            let index = ends[0].min(ends[1]);
            let entry = read_entry(&logs[0], index, objects)?;
            if entry.is_none() || entry != read_entry(&logs[1], index, objects)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the manifests and the handovers in the branch of `session`.
    pub fn catalog(&self, session: &ArchiverSession, objects: &Objects) -> Result<Catalog> {
        let restored = self.lineage(session).find(|earlier| earlier.is_restored);
        let mut catalog = Catalog {
            location: objects.name.clone(),
            cluster: (!session.is_lost()).then(|| session.cluster.clone()),
            branch: session.id,
            restored_from: restored.and_then(|first| first.parent),
            keep_ms: session.keep_ms,
            problems: self
                .lineage(session)
                .filter_map(|earlier| self.problems.get(&earlier.id))
                .cloned()
                .collect(),
            ..Catalog::default()
        };
        for object in &self.objects {
            if let Object::Settings(record) = object {
                // A session whose own record is lost most likely belongs to this cluster.
                let writer =
                    self.sessions.get(&record.session).filter(|writer| !writer.is_lost()).unwrap_or(session);
                catalog.all_records.entry(writer.cluster.clone()).or_default().insert(*record);
            }
        }
        let branch = self.branch(session);
        for object in self.objects.iter().filter(|object| branch.contains(object)) {
            match *object {
                Object::Segment(timeline, segment) => {
                    catalog.timelines.entry(timeline).or_default().segments.push(segment);
                    catalog.size += segment.size;
                }
                Object::Base { timeline, index, session, part, size } => {
                    let bases = &mut catalog.timelines.entry(timeline).or_default().base_objects;
                    bases.entry(BaseId { index, session }).or_default().insert(part, size);
                    catalog.size += size;
                }
                Object::Settings(record) => catalog.records.push(record),
            }
        }
        catalog.read_details(objects)?;
        Ok(catalog)
    }
}

/// Returns the payload of the entry `index`, if an intact segment in `log` has it.
fn read_entry(log: &[(TimelineId, &Segment)], index: u64, objects: &Objects) -> Result<Option<Blob>> {
    let found = log.iter().find(|(_, segment)| (segment.first..=segment.last).contains(&index));
    let Some(&(timeline, segment)) = found else { return Ok(None) };
    match objects.get(&segment.path(timeline)).and_then(|object| segment.decode(timeline, &object)) {
        Err(error) if error.code() == ErrorCode::Corrupt => Ok(None),
        contents => Ok(contents?.entries.into_iter().nth((index - segment.first) as usize)),
    }
}

pub(super) fn write_marker(objects: &Objects) -> Result<()> {
    objects.put(MARKER_PATH, format::seal(MARKER_PATH, &Marker { format: FORMAT }))
}

fn check_format(objects: &Objects) -> Result<()> {
    let object = objects.get(MARKER_PATH).map_err(|error| error.context(&objects.name))?;
    let marker: Marker = format::unseal(MARKER_PATH, &object)?;
    if marker.format < FORMAT {
        let detail = format!(
            "{} was written by an older catstore, in a format that this one cannot read",
            objects.name
        );
        return Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint(
            "restore it with that version, and carry the keys over with `catstore backup FILE`; archive to \
             a new repository",
        ));
    }
    if marker.format > FORMAT { Err(format::newer_format()) } else { Ok(()) }
}
