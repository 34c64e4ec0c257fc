//! Geospatial commands. An index is a sorted set whose scores are geohashes, so `GEOADD` is a form of `ZADD`.

mod geohash;

pub use geohash::{Point, Shape};

use super::args::{Args, SYNTAX, excerpt};
use super::sorted_set::{self, AddOptions, Interval, Member, ScoreBound, SortedSet, SortedSetCommand};
use super::spec::{CommandSpec, ONE_KEY, ParseResult, TWO_KEYS, spec};
use crate::encoding::codec::Blob;
use crate::kv::model::number::parse_double;
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply};
use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

const READ: &str = "readonly";
const MAY_STORE: &str = "write denyoom movablekeys";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("geoadd", -5, "write denyoom", ONE_KEY.with("RW update"), parse_add),
    spec("geodist", -4, READ, ONE_KEY, parse_distance),
    spec("geohash", -2, READ, ONE_KEY, |args| {
        Ok(GeoCommand::Hashes { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("geopos", -2, READ, ONE_KEY, |args| {
        Ok(GeoCommand::Positions { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("georadius", -6, MAY_STORE, ONE_KEY.with_first("RO access", "OW update"), |args| {
        parse_search(args, Form::AroundPoint, true)
    }),
    spec("georadius_ro", -6, READ, ONE_KEY, |args| parse_search(args, Form::AroundPoint, false)),
    spec("georadiusbymember", -5, MAY_STORE, ONE_KEY.with_first("RO access", "OW update"), |args| {
        parse_search(args, Form::AroundMember, true)
    }),
    spec("georadiusbymember_ro", -5, READ, ONE_KEY, |args| parse_search(args, Form::AroundMember, false)),
    spec("geosearch", -7, READ, ONE_KEY, |args| parse_search(args, Form::Search, false)),
    spec("geosearchstore", -8, "write denyoom", TWO_KEYS.with_first("OW update", "RO access"), |args| {
        parse_search(args, Form::Search, true)
    }),
];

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
                [key].into()
            }
            Self::Search(search) => match &search.output {
                GeoOutput::Members { .. } => [&search.key].into(),
                GeoOutput::Store { key, .. } => [&search.key, key].into(),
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

/// How a command gives the area to search.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// `key longitude latitude radius unit`
    AroundPoint,
    /// `key member radius unit`
    AroundMember,
    /// With options.
    Search,
}

/// `GEOADD key [NX | XX] [CH] longitude latitude member ...`
fn parse_add(args: &Args<'_>) -> ParseResult {
    let mut options = AddOptions::default();
    let mut first = 2;
    loop {
        match &args.option(first)[..] {
            "NX" => options.only_new = true,
            "XX" => options.only_existing = true,
            "CH" => options.count_updated = true,
            _ => break,
        }
        first += 1;
    }
    if first == args.len()
        || !(args.len() - first).is_multiple_of(3)
        || options.only_new && options.only_existing
    {
        return Err(SYNTAX);
    }
    let member = |index| Ok((parse_point(args, index)?.score(), args.blob(index + 2)));
    let members = (first..args.len()).step_by(3).map(member).collect::<Result<_, CommandError>>()?;
    Ok(SortedSetCommand::Add { key: args.key(1)?, options, members }.into())
}

/// `GEODIST key member member [unit]`
fn parse_distance(args: &Args<'_>) -> ParseResult {
    let unit = match args.len() {
        4 => 1.0,
        5 => parse_unit(args, 4)?,
        _ => return Err(SYNTAX),
    };
    Ok(GeoCommand::Distance { key: args.key(1)?, members: [args.blob(2), args.blob(3)], unit }.into())
}

fn parse_search(args: &Args<'_>, form: Form, may_store: bool) -> ParseResult {
    let is_legacy = form != Form::Search;

    // The older forms have their center and radius at fixed positions.
    let (mut center, mut area, mut destination, mut index) = match form {
        Form::AroundPoint => {
            (Some(Center::Point(parse_point(args, 2)?)), Some(parse_circle(args, 4)?), None, 6)
        }
        Form::AroundMember => (Some(Center::Member(args.blob(2))), Some(parse_circle(args, 3)?), None, 5),
        Form::Search if may_store => (None, None, Some(1), 3),
        Form::Search => (None, None, None, 2),
    };
    let key = args.key(if destination.is_some() { 2 } else { 1 })?;

    // Read the options, in any order.
    let mut distances = false;
    let mut scores = false;
    let mut positions = false;
    let mut stores_distances = false;
    let mut order = None;
    let mut count = None;
    let mut any = false;
    while index < args.len() {
        let option = args.option(index);
        let remaining = args.len() - index - 1;
        index += 1;
        match &option[..] {
            "WITHDIST" => distances = true,
            "WITHHASH" => scores = true,
            "WITHCOORD" => positions = true,
            "ANY" => any = true,
            "ASC" => order = Some(Order::Ascending),
            "DESC" => order = Some(Order::Descending),
            "COUNT" if remaining >= 1 => {
                args.integer(index)?;
                count = Some(args.at_least(index, 1, "ERR COUNT must be > 0")?);
                index += 1;
            }
            "STORE" | "STOREDIST" if is_legacy && may_store && remaining >= 1 => {
                destination = Some(index);
                stores_distances = option == "STOREDIST";
                index += 1;
            }
            "STOREDIST" | "FROMMEMBER" | "FROMLONLAT" | "BYRADIUS" | "BYBOX" if is_legacy => {
                return Err(SYNTAX);
            }
            "STOREDIST" if may_store => stores_distances = true,
            "FROMMEMBER" if remaining >= 1 && !matches!(center, Some(Center::Point(_))) => {
                center = Some(Center::Member(args.blob(index)));
                index += 1;
            }
            "FROMLONLAT" if remaining >= 2 && !matches!(center, Some(Center::Member(_))) => {
                center = Some(Center::Point(parse_point(args, index)?));
                index += 2;
            }
            "BYRADIUS" if remaining >= 2 && !matches!(area, Some((Shape::Rectangle { .. }, _))) => {
                area = Some(parse_circle(args, index)?);
                index += 2;
            }
            "BYBOX" if remaining >= 3 && !matches!(area, Some((Shape::Circle { .. }, _))) => {
                area = Some(parse_rectangle(args, index)?);
                index += 3;
            }
            _ => return Err(SYNTAX),
        }
    }

    // Check that they fit together.
    let output = match destination {
        Some(_) if distances || scores || positions => {
            let subject = if is_legacy { "STORE option in GEORADIUS" } else { "GEOSEARCHSTORE" };
            return Err(format!(
                "ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )
            .into());
        }
        Some(index) => GeoOutput::Store { key: args.key(index)?, distances: stores_distances, is_legacy },
        None => GeoOutput::Members { distances, scores, positions },
    };
    let missing =
        |options: &str| format!("ERR exactly one of {options} can be specified for {}", excerpt(args.get(0)));
    let center = center.ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
    let (shape, unit) = area.ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
    if any && count.is_none() {
        return Err(CommandError::new("ERR the ANY argument requires COUNT argument"));
    }
    let order = order.or((count.is_some() && !any).then_some(Order::Ascending));
    let search = GeoSearch { key, center, shape, unit, order, count: count.unwrap_or(u64::MAX), any, output };
    Ok(GeoCommand::Search(Box::new(search)).into())
}

fn parse_number(args: &Args<'_>, index: usize, error: &'static str) -> Result<f64, CommandError> {
    parse_double(args.get(index)).ok_or(CommandError::new(error))
}

/// Parses `longitude latitude`.
fn parse_point(args: &Args<'_>, index: usize) -> Result<Point, CommandError> {
    const INVALID: &str = "ERR value is not a valid float";
    let longitude = parse_number(args, index, INVALID)?;
    let latitude = parse_number(args, index + 1, INVALID)?;
    let point = Some(Point { longitude, latitude }).filter(|point| point.is_valid());
    point.ok_or_else(|| format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into())
}

/// Returns the length of a unit in meters.
fn parse_unit(args: &Args<'_>, index: usize) -> Result<f64, CommandError> {
    match &args.option(index)[..] {
        "M" => Ok(1.0),
        "KM" => Ok(1000.0),
        "FT" => Ok(0.3048),
        "MI" => Ok(1609.34),
        _ => Err(CommandError::new("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Parses `radius unit`, and returns the shape and the unit.
fn parse_circle(args: &Args<'_>, index: usize) -> Result<(Shape, f64), CommandError> {
    let radius = parse_number(args, index, "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CommandError::new("ERR radius cannot be negative"));
    }
    parse_unit(args, index + 1).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

/// Parses `width height unit`, and returns the shape and the unit.
fn parse_rectangle(args: &Args<'_>, index: usize) -> Result<(Shape, f64), CommandError> {
    let width = parse_number(args, index, "ERR need numeric width")?;
    let height = parse_number(args, index + 1, "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::new("ERR height or width cannot be negative"));
    }
    parse_unit(args, index + 2)
        .map(|unit| (Shape::Rectangle { width: width * unit, height: height * unit }, unit))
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
        if set.is_empty() {
            return Ok(Vec::new());
        }
        let center = match &self.center {
            Center::Point(point) => *point,
            Center::Member(name) => locate(txn, set, name)?.ok_or(NO_CENTER)?,
        };
        let count = usize::try_from(self.count).unwrap_or(usize::MAX);
        let mut found = Vec::new();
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
