//! Geospatial commands. An index is a sorted set whose scores are geohashes, so `GEOADD` is a form of `ZADD`.

mod geohash;

pub use geohash::{Point, Shape};

use super::sorted_set::{self, Interval, Member, ScoreBound, SortedSet};
use crate::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply};
use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};
use smallvec::smallvec;
use std::ops::ControlFlow;

/// A command that reads a geospatial index.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GeoCommand {
    /// `GEOPOS`. Replies with the longitude and latitude of each member, or a nil array for a missing one.
    Positions { key: Key, members: Vec<Blob> },
    /// `GEOHASH`. Replies with the geohash of each member, or nil for a missing one.
    Hashes { key: Key, members: Vec<Blob> },
    /// `GEODIST`. Replies with the distance as text, or nil. `unit` is in meters.
    Distance { key: Key, members: [Blob; 2], unit: f64 },
    /// `GEOSEARCH`, `GEOSEARCHSTORE` and the `GEORADIUS` family.
    Search(Box<GeoSearch>),
}

/// A search for the members within an area.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GeoSearch {
    pub key: Key,
    pub center: Center,
    pub shape: Shape,
    /// The unit of the distances in the result, in meters.
    pub unit: f64,
    /// The order by distance, if any.
    pub order: Option<Order>,
    /// The maximum number of members.
    pub count: u64,
    /// Whether the first members that are found will do, as opposed to the first in `order`.
    pub any: bool,
    pub output: GeoOutput,
}

/// The center of a search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Center {
    Point(Point),
    Member(Blob),
}

/// What to do with the result of a search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GeoOutput {
    /// Replies with the members. If any details are selected, each member is an array that starts with its name.
    Members { distances: bool, scores: bool, positions: bool },
    /// Replaces `key` with the members, and replies with their number.
    Store {
        key: Key,
        /// Whether the scores are distances instead of positions.
        distances: bool,
        /// Whether the command is a form of `GEORADIUS`, which reports another event.
        is_legacy: bool,
    },
}

impl GeoCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Positions { key, .. } | Self::Hashes { key, .. } | Self::Distance { key, .. } => {
                smallvec![key]
            }
            Self::Search(search) => match &search.output {
                GeoOutput::Members { .. } => smallvec![&search.key],
                GeoOutput::Store { key, .. } => smallvec![&search.key, key],
            },
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Positions { .. } | Self::Hashes { .. } | Self::Distance { .. } => true,
            Self::Search(search) => matches!(search.output, GeoOutput::Members { .. }),
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let set = SortedSet::open_or_new(txn, self.keys()[0])?;
        let describe = |members: &[Blob], describe: &dyn Fn(Option<Point>) -> Result<Reply, Failure>| {
            txn.charge_reply((members.len() * size_of::<Reply>()) as u64)?;
            members
                .iter()
                .map(|name| describe(locate(txn, &set, name)?))
                .collect::<Result<_, _>>()
                .map(Reply::Array)
        };
        match self {
            Self::Positions { members, .. } => describe(members, &|point| {
                point.map_or(Ok(Reply::NilArray), |point| position_reply(txn, point))
            }),
            Self::Hashes { members, .. } => describe(members, &|point| {
                point.map_or(Ok(Reply::Nil), |point| txn.bulk(point.geohash().into()))
            }),
            Self::Distance { members: [from, to], unit, .. } => {
                let points = locate(txn, &set, from)?.zip(locate(txn, &set, to)?);
                points.map_or(Ok(Reply::Nil), |(from, to)| distance_reply(txn, from.distance(to) / unit))
            }
            Self::Search(search) => {
                let found = txn.with_scratch_memory(|txn| search.find(txn, &set))?;
                search.finish(txn, found)
            }
        }
    }
}

fn locate(txn: &Txn<'_>, set: &SortedSet<'_>, name: &[u8]) -> Result<Option<Point>, Failure> {
    Ok(set.score(txn, name)?.map(Point::of_score))
}

fn distance_reply(txn: &Txn<'_>, distance: f64) -> Result<Reply, Failure> {
    txn.bulk(format!("{distance:.4}").into())
}

fn position_reply(txn: &Txn<'_>, point: Point) -> Result<Reply, Failure> {
    txn.charge_reply(3 * size_of::<Reply>() as u64)?;
    Ok(Reply::Array(vec![Reply::Double(point.longitude), Reply::Double(point.latitude)]))
}

/// A member and its distance in meters.
type Found = (Member, f64);

impl GeoSearch {
    fn find(&self, txn: &Txn<'_>, set: &SortedSet<'_>) -> Result<Vec<Found>, Failure> {
        const NO_CENTER: CommandError = CommandError::new("ERR could not decode requested zset member");
        let center = match &self.center {
            _ if set.is_empty() => return Ok(Vec::new()),
            Center::Point(point) => *point,
            Center::Member(name) => locate(txn, set, name)?.ok_or(NO_CENTER)?,
        };
        let (count, mut found) = (usize::try_from(self.count).unwrap_or(usize::MAX), Vec::new());
        let mut charged = 0;
        for scores in self.shape.score_ranges(center) {
            let interval = Interval::Score(
                ScoreBound { score: scores.start, exclusive: false },
                ScoreBound { score: scores.end, exclusive: true },
            );
            set.walk(txn, set.ranks_of(txn, &interval)?, Order::Ascending, |member| {
                if self.any && found.len() >= count {
                    return Ok(ControlFlow::Break(()));
                }
                if let Some(distance) = self.shape.distance_within(center, Point::of_score(member.score)) {
                    // The candidates for a few nearest members take little memory, however many there are.
                    if found.len() >= count.saturating_mul(2).max(64) {
                        self.keep_best(&mut found, count);
                    }
                    if found.len() >= charged {
                        txn.charge_reply((size_of::<Found>() + member.name.len()) as u64)?;
                        charged += 1;
                    }
                    // A slice would keep its page in memory.
                    found.push((Member { name: member.name.to_vec().into(), ..member }, distance));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        self.keep_best(&mut found, count);
        Ok(found)
    }

    fn keep_best(&self, found: &mut Vec<Found>, count: usize) {
        match self.order {
            Some(Order::Ascending) => found.sort_by(|left, right| left.1.total_cmp(&right.1)),
            Some(Order::Descending) => found.sort_by(|left, right| right.1.total_cmp(&left.1)),
            None => {}
        }
        found.truncate(count);
    }

    fn finish(&self, txn: &mut Txn<'_>, found: Vec<Found>) -> Result<Reply, Failure> {
        let found = found.into_iter().map(|(member, meters)| (member, meters / self.unit));
        match &self.output {
            GeoOutput::Store { key, distances, is_legacy } => {
                let rescore =
                    |(member, score): Found| if *distances { Member { score, ..member } } else { member };
                let event = if *is_legacy { "georadiusstore" } else { "geosearchstore" };
                sorted_set::store(txn, key, &found.map(rescore).collect::<Vec<_>>(), event)
            }
            GeoOutput::Members { distances, scores, positions } => {
                let describe = |(Member { name, score }, distance): Found| {
                    let name = txn.bulk(name)?;
                    if !(distances | scores | positions) {
                        return Ok(name);
                    }
                    let mut details = vec![name];
                    details.extend(distances.then(|| distance_reply(txn, distance)).transpose()?);
                    details.extend(scores.then_some(Reply::Integer(score as i64)));
                    details
                        .extend(positions.then(|| position_reply(txn, Point::of_score(score))).transpose()?);
                    txn.charge_reply(2 * size_of::<Reply>() as u64).map(|()| Reply::Array(details))
                };
                found.map(describe).collect::<Result<_, _>>().map(Reply::Array)
            }
        }
    }
}
