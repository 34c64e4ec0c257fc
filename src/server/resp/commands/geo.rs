//! Geospatial commands.

use super::{Args, ONE_KEY, ParseResult, Spec, TWO_KEYS, data, excerpt};
use crate::kv::types::geo::{Center, GeoCommand, GeoOutput, GeoSearch, Point, Shape};
use crate::kv::types::sorted_set::AddOptions;
use crate::kv::{CommandError, Order, SortedSetCommand, parse_double};
use crate::server::resp::errors::SYNTAX;

const READ: &str = "readonly";
const MAY_STORE: &str = "write denyoom movablekeys";

pub(super) const COMMANDS: &[Spec] = &[
    data("geoadd", -5, "write denyoom", ONE_KEY, add),
    data("geodist", -4, READ, ONE_KEY, distance),
    data("geohash", -2, READ, ONE_KEY, |args| {
        Ok(GeoCommand::Hashes { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    data("geopos", -2, READ, ONE_KEY, |args| {
        Ok(GeoCommand::Positions { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    data("georadius", -6, MAY_STORE, ONE_KEY, |args| search(args, Form::AroundPoint, true)),
    data("georadius_ro", -6, READ, ONE_KEY, |args| search(args, Form::AroundPoint, false)),
    data("georadiusbymember", -5, MAY_STORE, ONE_KEY, |args| search(args, Form::AroundMember, true)),
    data("georadiusbymember_ro", -5, READ, ONE_KEY, |args| search(args, Form::AroundMember, false)),
    data("geosearch", -7, READ, ONE_KEY, |args| search(args, Form::Search, false)),
    data("geosearchstore", -8, "write denyoom", TWO_KEYS, |args| search(args, Form::Search, true)),
];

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
fn add(args: &Args<'_>) -> ParseResult {
    let (mut options, mut first) = (AddOptions::default(), 2);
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
    let member = |index| Ok((point(args, index)?.score(), args.blob(index + 2)));
    let members = (first..args.len()).step_by(3).map(member).collect::<Result<_, CommandError>>()?;
    Ok(SortedSetCommand::Add { key: args.key(1)?, options, members }.into())
}

/// `GEODIST key member member [unit]`
fn distance(args: &Args<'_>) -> ParseResult {
    let unit = match args.len() {
        4 => 1.0,
        5 => unit(args, 4)?,
        _ => return Err(SYNTAX),
    };
    Ok(GeoCommand::Distance { key: args.key(1)?, members: [args.blob(2), args.blob(3)], unit }.into())
}

fn search(args: &Args<'_>, form: Form, may_store: bool) -> ParseResult {
    let is_legacy = form != Form::Search;
    let (mut center, mut area, mut destination, mut index) = match form {
        Form::AroundPoint => (Some(Center::Point(point(args, 2)?)), Some(circle(args, 4)?), None, 6),
        Form::AroundMember => (Some(Center::Member(args.blob(2))), Some(circle(args, 3)?), None, 5),
        Form::Search if may_store => (None, None, Some(1), 3),
        Form::Search => (None, None, None, 2),
    };
    let key = args.key(if destination.is_some() { 2 } else { 1 })?;
    let (mut distances, mut scores, mut positions, mut stores_distances) = (false, false, false, false);
    let (mut order, mut count, mut any) = (None, None, false);
    while index < args.len() {
        let (option, remaining) = (args.option(index), args.len() - index - 1);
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
                (count, index) = (Some(args.at_least(index, 1, "ERR COUNT must be > 0")?), index + 1);
            }
            "STORE" | "STOREDIST" if is_legacy && may_store && remaining >= 1 => {
                (destination, stores_distances, index) = (Some(index), option == "STOREDIST", index + 1);
            }
            _ if is_legacy => return Err(SYNTAX),
            "STOREDIST" if may_store => stores_distances = true,
            "FROMMEMBER" if remaining >= 1 && !matches!(center, Some(Center::Point(_))) => {
                (center, index) = (Some(Center::Member(args.blob(index))), index + 1);
            }
            "FROMLONLAT" if remaining >= 2 && !matches!(center, Some(Center::Member(_))) => {
                (center, index) = (Some(Center::Point(point(args, index)?)), index + 2);
            }
            "BYRADIUS" if remaining >= 2 && !matches!(area, Some((Shape::Rectangle { .. }, _))) => {
                (area, index) = (Some(circle(args, index)?), index + 2);
            }
            "BYBOX" if remaining >= 3 && !matches!(area, Some((Shape::Circle { .. }, _))) => {
                (area, index) = (Some(rectangle(args, index)?), index + 3);
            }
            _ => return Err(SYNTAX),
        }
    }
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

fn number(args: &Args<'_>, index: usize, error: &'static str) -> Result<f64, CommandError> {
    parse_double(args.get(index)).ok_or(CommandError::new(error))
}

/// Parses `longitude latitude`.
fn point(args: &Args<'_>, index: usize) -> Result<Point, CommandError> {
    const INVALID: &str = "ERR value is not a valid float";
    let (longitude, latitude) = (number(args, index, INVALID)?, number(args, index + 1, INVALID)?);
    let point = Some(Point { longitude, latitude }).filter(|point| point.is_valid());
    point.ok_or_else(|| format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into())
}

/// Returns the length of a unit in meters.
fn unit(args: &Args<'_>, index: usize) -> Result<f64, CommandError> {
    match &args.option(index)[..] {
        "M" => Ok(1.0),
        "KM" => Ok(1000.0),
        "FT" => Ok(0.3048),
        "MI" => Ok(1609.34),
        _ => Err(CommandError::new("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Parses `radius unit`, and returns the shape and the unit.
fn circle(args: &Args<'_>, index: usize) -> Result<(Shape, f64), CommandError> {
    let radius = number(args, index, "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CommandError::new("ERR radius cannot be negative"));
    }
    unit(args, index + 1).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

/// Parses `width height unit`, and returns the shape and the unit.
fn rectangle(args: &Args<'_>, index: usize) -> Result<(Shape, f64), CommandError> {
    let width = number(args, index, "ERR need numeric width")?;
    let height = number(args, index + 1, "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::new("ERR height or width cannot be negative"));
    }
    unit(args, index + 2).map(|unit| (Shape::Rectangle { width: width * unit, height: height * unit }, unit))
}
