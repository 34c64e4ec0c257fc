//! Compares a sample of keys with a source that takes no writes.
//!
//! The start of each value is read from the cluster, and the source is asked for the same elements, so a huge
//! key costs no more than a small one. Keys and fields keep expiring, by two clocks. So one that is absent
//! counts as expiring now, times may differ by a tolerance, and values that expire within it are not
//! compared.

use super::connection::{Values, malformed};
use super::source::{RedisClient, RedisServer, unreachable};
use super::survey::{MAX_SKEW_MS, has_field_ttls};
use crate::access::Databases;
use crate::api::slots::split_database;
use crate::api::{Item, KeyType};
use crate::client::{Client, ResumePoint};
use crate::encoding::text::{excerpt, pluralize};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::types::hash::MAX_EXPIRY_MS;
use crate::kv::types::hyperloglog::registers_of;
use crate::transfer::requests::describe_locks;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::{Duration, Instant};

/// Neither side accepts writes during the comparison. It ends once it has reached both the number of keys and
/// the time in any of these pairs.
const LIMITS: [(usize, Duration); 3] =
    [(MAX_KEYS, Duration::ZERO), (100, Duration::from_secs(1)), (0, Duration::from_secs(5))];
const MAX_KEYS: usize = 1000;
/// How much of a value is compared.
const MAX_ITEMS: usize = 1000;
const MAX_BYTES: usize = 1 << 20;
/// Far more than the source needs to answer for [`MAX_BYTES`] or [`MAX_KEYS`].
const MAX_REPLY_BYTES: usize = 64 << 20;
/// Sums and distances may be rounded differently.
const SCORE_TOLERANCE: f64 = 1e-14;
/// The TTL of what does not expire, in milliseconds. That of what is absent is 0.
const FOREVER: u64 = u64::MAX;

/// The result for one key.
enum Verdict {
    Same,
    /// The value is large or about to expire, and what was compared is the same.
    PartlySame,
    /// Even one element would take too long to read.
    Skipped,
    /// Names what differs.
    Differs(&'static str),
}

/// An imported database.
struct Database {
    /// Its number at the source.
    number: u8,
    copy: Client,
    /// The number of keys at the source.
    keys: u64,
    has_field_ttls: bool,
}

/// Compares `databases`, given by their numbers at the source and in the cluster, and says what was compared. Calls
/// `proceed` before each key, with `true` if the copy has to catch up first.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if a key differs, and [`ErrorCode::Forbidden`] if the source does not allow the reads.
pub fn compare(
    client: &Client,
    source: &RedisServer,
    databases: &[(u8, u8)],
    proceed: &mut dyn FnMut(bool) -> Result<()>,
) -> Result<String> {
    let mut session = source.connect()?;
    let info = session.info("default")?;
    let mut imported = Vec::new();
    for &(number, into) in databases {
        let line = info.get(&format!("db{number}")).map_or("", String::as_str);
        let keys = line.split(',').find_map(|field| field.strip_prefix("keys=")?.parse().ok()).unwrap_or(0);
        imported.push(Database {
            number,
            copy: client.database(into)?,
            keys,
            has_field_ttls: has_field_ttls(line),
        });
    }
    let mut comparison = Comparison {
        session,
        selected: 0,
        started: Instant::now(),
        started_at_ms: describe_locks(client, Databases::only(databases[0].1))?.time,
        has_relative_ttls: info.get("redis_version").is_some_and(|version| version.starts_with("6.")),
    };

    let mut compared = 0;
    let mut partly = 0;
    let sample = comparison.sample(&imported)?;
    let sampled_at = Instant::now();
    for (database, name) in sample {
        if LIMITS.iter().any(|(keys, time)| compared >= *keys && sampled_at.elapsed() >= *time) {
            break;
        }
        proceed(false)?;
        let mut verdict = comparison.compare_key(database, &name)?;
        if matches!(verdict, Verdict::Differs(_)) {
            // The source may just have evicted the key.
            proceed(true)?;
            verdict = comparison.compare_key(database, &name)?;
        }
        match verdict {
            Verdict::Same => {}
            Verdict::PartlySame => partly += 1,
            Verdict::Skipped => continue,
            Verdict::Differs(what) => {
                let key = format!("\"{}\" in database {}", excerpt(&name), database.number);
                return Err(Error::new(ErrorCode::Conflict, format!("the copy of {key} differs in its {what}")).hint(
                    "copy again with `catstore import URL --follow --start-over`, or accept it with --no-compare",
                ));
            }
        }
        compared += 1;
    }

    let total = imported.iter().map(|database| database.keys).fold(0, u64::saturating_add);
    let total = pluralize(total.max(compared as u64), "key");
    let mut line = format!("compared the types, values and TTLs of {compared} of {total}");
    if partly > 0 {
        line += &format!(" ({partly} large or expiring, and only in part)");
    }
    Ok(line + ": no difference")
}

struct Comparison {
    session: RedisClient,
    selected: u8,
    started: Instant,
    /// The cluster's time at the start, in Unix milliseconds.
    started_at_ms: u64,
    /// Redis 6 replicates relative TTLs, which the lag of the import prolongs.
    has_relative_ttls: bool,
}

impl Comparison {
    /// Returns keys from both sides, in an order in which the databases take turns.
    fn sample<'d>(&mut self, databases: &'d [Database]) -> Result<Vec<(&'d Database, Bytes)>> {
        // The source scans in the order of a hash. The cluster's first keys serve only to find some that the
        // source lacks.
        const SOURCE_KEYS_PER_CLUSTER_KEY: usize = 10;
        let mut ranked = Vec::new();
        for database in databases {
            let mut seen = BTreeSet::new();
            let mut add = |rank: usize, name: Bytes| {
                // The HTTP API cannot address the empty key, and lists that of database 0 with a prefix.
                if !split_database(&name).1.is_empty() && seen.insert(name.clone()) {
                    ranked.push((rank, database, name));
                }
            };
            if database.keys > 0 {
                self.select(database)?;
                let page = self.ask("SCAN", b"0", &["COUNT", &MAX_KEYS.to_string()])?;
                for (rank, name) in page.into_iter().skip(1).flatten().enumerate() {
                    add(rank, name);
                }
            }
            for (rank, listed) in database.copy.scan("").take(MAX_KEYS).enumerate() {
                add(rank * SOURCE_KEYS_PER_CLUSTER_KEY, listed?.key.0.into());
            }
            ranked.sort_by_key(|(rank, ..)| *rank);
            ranked.truncate(MAX_KEYS);
        }
        Ok(ranked.into_iter().map(|(_, database, name)| (database, name)).collect())
    }

    fn compare_key(&mut self, database: &Database, name: &[u8]) -> Result<Verdict> {
        self.select(database)?;
        let source_type: String = self.ask_one("TYPE", name)?;
        let source_ttl = ttl_of(self.ask_one("PTTL", name)?, 0);
        if let Some(key_type) = KeyType::from_name(&source_type)
            && self.has_huge_elements(name, key_type)?
        {
            return Ok(Verdict::Skipped);
        }
        let stat = match database.copy.stat(name) {
            Err(error) if error.code() == ErrorCode::RequestTooLarge => return Ok(Verdict::Skipped),
            stat => stat?,
        };
        let copy_type = stat.as_ref().map_or("none", |stat| stat.key_type.as_str());
        let copy_ttl = stat.as_ref().map_or(0, |stat| stat.ttl.map_or(FOREVER, |ttl| ttl.as_millis() as u64));

        // A hash also ends with its last field.
        let is_absent = source_ttl == 0 || copy_ttl == 0;
        let has_expiring_fields = database.has_field_ttls && [copy_type, &source_type].contains(&"hash");
        let verdict = if self.ttls_agree(source_ttl, copy_ttl) {
            match stat {
                Some(stat) if source_type == copy_type => match stat.length {
                    Some(length) => self.compare_collection(database, name, stat.key_type, length)?,
                    None => self.compare_string(database, name)?,
                },
                _ => Verdict::Differs("type"),
            }
        } else if is_absent && has_expiring_fields {
            return self.compare_collection(database, name, KeyType::Hash, 0);
        } else {
            return Ok(Verdict::Differs(if is_absent { "existence" } else { "TTL" }));
        };
        // This includes a key that is absent on both sides.
        let may_have_expired = source_ttl.min(copy_ttl) <= self.tolerance_ms();
        Ok(if may_have_expired { Verdict::PartlySame } else { verdict })
    }

    fn compare_string(&mut self, database: &Database, name: &[u8]) -> Result<Verdict> {
        let Some(mut download) = database.copy.download(name, false, ResumePoint::default())? else {
            return Ok(Verdict::Differs("existence"));
        };
        let size = download.metadata().size;
        // The extra byte lets a small value be read to its end, so that the connection can be reused.
        let mut copy = vec![0; size.saturating_add(1).min(MAX_BYTES as u64) as usize];
        let mut filled = 0;
        while filled < copy.len() {
            match download.read(&mut copy[filled..])? {
                0 => copy.truncate(filled),
                count => filled += count,
            }
        }
        let mut reply = self.ask("GETRANGE", name, &["0", &(MAX_BYTES - 1).to_string()])?;
        let original = reply.pop().flatten().unwrap_or_default();
        // The same HyperLogLog has several encodings.
        if original != copy && registers_of(&copy).is_none_or(|copy| registers_of(&original) != Some(copy)) {
            Ok(Verdict::Differs("value"))
        } else if copy.len() < MAX_BYTES {
            Ok(Verdict::Same)
        } else if self.length(name, KeyType::String)? == size {
            Ok(Verdict::PartlySame)
        } else {
            Ok(Verdict::Differs("length"))
        }
    }

    fn compare_collection(
        &mut self,
        database: &Database,
        name: &[u8],
        key_type: KeyType,
        length: u64,
    ) -> Result<Verdict> {
        let (items, is_complete) = first_items(&database.copy, name)?;
        let has_same_length = match key_type {
            // `HLEN` counts fields that have expired.
            KeyType::Hash if database.has_field_ttls => {
                !(is_complete && self.has_other_fields(name, &items)?)
            }
            _ => self.length(name, key_type)? == length,
        };
        if !has_same_length {
            Ok(Verdict::Differs("length"))
        } else if !items.is_empty() && !self.has_items(database, name, key_type, &items)? {
            Ok(Verdict::Differs("elements"))
        } else {
            Ok(if is_complete { Verdict::Same } else { Verdict::PartlySame })
        }
    }

    /// Returns whether the source has `items`, which are the first ones of the copy.
    fn has_items(
        &mut self,
        database: &Database,
        name: &[u8],
        key_type: KeyType,
        items: &[Item],
    ) -> Result<bool> {
        let strings = identify(items);
        let equals_strings =
            |reply: Values| reply.iter().flatten().map(|value| &value[..]).eq(strings.iter().copied());
        Ok(match key_type {
            KeyType::List => {
                equals_strings(self.ask("LRANGE", name, &["0", &(items.len() - 1).to_string()])?)
            }
            KeyType::Stream => {
                equals_strings(self.ask("XRANGE", name, &["-", "+", "COUNT", &items.len().to_string()])?)
            }
            KeyType::Set => {
                self.ask("SMISMEMBER", name, &strings)?.into_iter().all(|found| parse(found) == Some(1))
            }
            KeyType::SortedSet => {
                let scores = self.ask("ZMSCORE", name, &strings)?;
                items.iter().zip(scores).all(|(item, score)| has_score(item, parse(score)))
            }
            KeyType::Hash => {
                // In this order, a field that has lost its value by expiring has no TTL left.
                let values = self.ask("HMGET", name, &strings)?;
                let ttls = if database.has_field_ttls {
                    self.field_ttls(name, &strings)?
                } else {
                    vec![FOREVER; items.len()]
                };
                items
                    .iter()
                    .zip(values)
                    .zip(ttls)
                    .all(|((item, value), ttl)| self.is_same_field(item, value, ttl))
            }
            KeyType::String => false,
        })
    }

    fn is_same_field(&self, copy: &Item, source_value: Option<Bytes>, source_ttl: u64) -> bool {
        let Item::Field { value, expires_at_ms, .. } = copy else { return false };
        let copy_ttl = expires_at_ms
            .map_or(FOREVER, |time| time.min(MAX_EXPIRY_MS as u64).saturating_sub(self.started_at_ms));
        self.ttls_agree(source_ttl, copy_ttl)
            && (source_ttl == 0 || source_value.is_some_and(|source| source == value.0))
    }

    /// Returns whether a hash at the source has fields apart from `items` that are not about to expire.
    fn has_other_fields(&mut self, name: &[u8], items: &[Item]) -> Result<bool> {
        let known: BTreeSet<&[u8]> = identify(items).into_iter().collect();
        let page = self.ask("HSCAN", name, &["0", "COUNT", &(2 * MAX_ITEMS).to_string(), "NOVALUES"])?;
        let fields = page.iter().skip(1).flatten().map(|field| &field[..]);
        let others: Vec<&[u8]> = fields.filter(|field| !known.contains(field)).collect();
        Ok(!others.is_empty() && self.field_ttls(name, &others)?.iter().any(|ttl| *ttl > self.tolerance_ms()))
    }

    /// Returns the TTLs of `fields` at the source, in milliseconds from the start of the comparison.
    fn field_ttls(&mut self, name: &[u8], fields: &[&[u8]]) -> Result<Vec<u64>> {
        let count = fields.len().to_string();
        let arguments = [&[&b"FIELDS"[..], count.as_bytes()][..], fields].concat();
        let times = self.ask("HPEXPIRETIME", name, &arguments)?;
        let ttl = |time| ttl_of(parse::<i64>(time).unwrap_or(0).min(MAX_EXPIRY_MS), self.started_at_ms);
        Ok(times.into_iter().map(ttl).collect())
    }

    /// Returns the number of bytes of a string at the source, or of elements of a collection.
    fn length(&mut self, name: &[u8], key_type: KeyType) -> Result<u64> {
        let command = match key_type {
            KeyType::String => "STRLEN",
            KeyType::Hash => "HLEN",
            KeyType::List => "LLEN",
            KeyType::Set => "SCARD",
            KeyType::SortedSet => "ZCARD",
            KeyType::Stream => "XLEN",
        };
        self.ask_one(command, name)
    }

    /// Returns whether the source estimates the average element at more than [`MAX_BYTES`]. An element cannot
    /// be read in part.
    fn has_huge_elements(&mut self, name: &[u8], key_type: KeyType) -> Result<bool> {
        if key_type == KeyType::String {
            return Ok(false);
        }
        let usage = self.session.call(&["MEMORY".as_bytes(), "USAGE".as_bytes(), name])?;
        let bytes = usage.unwrap_or_default().parse::<u64>().unwrap_or(0);
        Ok(bytes / self.length(name, key_type)?.max(1) > MAX_BYTES as u64)
    }

    fn tolerance_ms(&self) -> u64 {
        MAX_SKEW_MS + self.started.elapsed().as_millis() as u64
    }

    fn ttls_agree(&self, source: u64, copy: u64) -> bool {
        source.abs_diff(copy) <= self.tolerance_ms() || self.has_relative_ttls && is_prolonged(source, copy)
    }

    fn select(&mut self, database: &Database) -> Result<()> {
        if self.selected != database.number {
            self.ask_one::<String>("SELECT", database.number.to_string().as_bytes())?;
            self.selected = database.number;
        }
        Ok(())
    }

    fn ask_one<T: FromStr>(&mut self, command: &str, argument: &[u8]) -> Result<T> {
        let mut reply = self.ask(command, argument, &[""; 0])?;
        parse(reply.pop().flatten()).ok_or_else(|| unreachable(&self.session.address, malformed()))
    }

    fn ask(&mut self, command: &str, first: &[u8], rest: &[impl AsRef<[u8]>]) -> Result<Values> {
        let mut arguments = vec![command.as_bytes(), first];
        arguments.extend(rest.iter().map(AsRef::as_ref));
        let RedisClient { connection, address } = &mut self.session;
        let reply = connection.call_for_values(&arguments, MAX_REPLY_BYTES);
        reply.map_err(|error| unreachable(address, error))?.map_err(|reason| {
            let is_forbidden = reason.starts_with("NOPERM") || reason.starts_with("ERR unknown command");
            let code = if is_forbidden { ErrorCode::Forbidden } else { ErrorCode::Conflict };
            Error::new(code, format!("{address} refuses {command}: {reason}"))
        })
    }
}

/// Returns whether lag alone can explain these TTLs. It keeps no key alive, because the source replicates an expiry.
fn is_prolonged(source: u64, copy: u64) -> bool {
    source > 0 && (source..FOREVER).contains(&copy)
}

/// Returns the first items of a collection, and whether they are all of them.
fn first_items(client: &Client, name: &[u8]) -> Result<(Vec<Item>, bool)> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut cursor = None;
    loop {
        let page = match client.collection_page(name, cursor.as_deref(), false) {
            Err(error) if error.code() == ErrorCode::RequestTooLarge => return Ok((items, false)),
            page => page?,
        };
        let Some(page) = page else { return Ok((items, true)) };
        for item in page.items {
            bytes += item.size();
            if items.len() == MAX_ITEMS || bytes > MAX_BYTES {
                return Ok((items, false));
            }
            items.push(item);
        }
        cursor = page.cursor;
        if cursor.is_none() {
            return Ok((items, true));
        }
    }
}

/// Returns the names of fields and members, and all strings of other elements.
fn identify(items: &[Item]) -> Vec<&[u8]> {
    let mut strings = Vec::new();
    for item in items {
        match item {
            Item::Value(name) | Item::Field { field: name, .. } | Item::Scored { member: name, .. } => {
                strings.push(&name.0[..])
            }
            Item::Entry { id, fields } => {
                strings.push(id.as_bytes());
                strings.extend(fields.iter().flat_map(|(field, value)| [&field.0[..], &value.0[..]]));
            }
            Item::Group { .. } | Item::Consumer { .. } | Item::Pending { .. } | Item::StreamState { .. } => {}
        }
    }
    strings
}

fn has_score(item: &Item, expected: Option<f64>) -> bool {
    let (Item::Scored { score, .. }, Some(expected)) = (item, expected) else { return false };
    score
        .parse::<f64>()
        .is_ok_and(|score| score == expected || (score / expected - 1.0).abs() < SCORE_TOLERANCE)
}

/// Converts a time in a reply, in which -1 means never and -2 means absent, to the milliseconds after `origin`.
fn ttl_of(time: i64, origin: u64) -> u64 {
    if time == -1 { FOREVER } else { time.max(0).unsigned_abs().saturating_sub(origin) }
}

fn parse<T: FromStr>(value: Option<Bytes>) -> Option<T> {
    std::str::from_utf8(&value?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_explains_a_longer_ttl_but_not_a_key_that_the_source_lacks() {
        assert!(is_prolonged(1000, 60_000));
        assert!(!is_prolonged(0, 60_000) && !is_prolonged(1000, FOREVER) && !is_prolonged(60_000, 1000));
    }
}
