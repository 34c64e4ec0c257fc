//! Reads keys from a Redis server, without trusting it: a read takes bounded memory, and must make progress.

use super::connection::{Connection, Pipeline, REPLY_TOO_LARGE, error_text};
use super::ledger::{Expiry, WriteCount};
use crate::api::{Item, JsonBytes, KeyType};
use crate::clock::wall_clock_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::MAX_KEY_LEN;
use crate::kv::dump::Fragment;
use crate::text;
use crate::tls::CaBundle;
use percent_encoding::percent_decode_str;
use redis::{Cmd, FromRedisValue, Value, cmd};
use std::collections::HashMap;
use std::path::Path;

const DEFAULT_PORT: u16 = 6379;
/// The number of keys that are read in one pipeline.
pub const SCAN_KEYS: usize = 500;
/// How much of a string or a collection is read before its size is known.
const SMALL_STRING_BYTES: usize = 64 << 10;
const SMALL_COLLECTION_LEN: usize = 128;
/// The estimated sizes of the largest key that is read with one command, and of the replies to a pipeline of such keys.
const MAX_WHOLE_BYTES: usize = 4 << 20;
const PIPELINE_BYTES: usize = 32 << 20;
/// The pages of a larger collection are sized to hold about this many bytes.
const PAGE_BYTES: usize = 1 << 20;
const FIRST_PAGE_LEN: usize = 32;
const MAX_PAGE_LEN: usize = 2000;
/// A scan may return this many more items than twice the announced number, and this many empty pages in a row.
const SCAN_SLACK: u64 = 50_000;
/// Maximum number of other databases that are mentioned.
const MAX_DATABASE_NOTES: usize = 32;

/// A parsed `redis://` URL. It does not implement `Debug`, because it holds a password.
pub struct Location {
    /// `host:port`.
    pub address: String,
    tls: bool,
    user: Option<Vec<u8>>,
    /// The password, if the server requires one.
    pub password: Option<Vec<u8>>,
    /// The database to read.
    pub database: u32,
}

impl Location {
    /// Parses a URL. Errors never include `text`, because it may contain a password.
    pub fn parse(text: &str) -> Result<Location> {
        let parsed = redis::parse_redis_url(text).and_then(|url| {
            let decode = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
            let database = match url.path().trim_matches('/') {
                "" => 0,
                number => number.parse().ok()?,
            };
            // Reject queries and fragments: an unescaped `?` or `#` in a password would cause the start of the
            // password to be parsed as the port.
            (url.query().is_none() && url.fragment().is_none()).then_some(Location {
                address: format!("{}:{}", url.host_str()?, url.port().unwrap_or(DEFAULT_PORT)),
                tls: matches!(url.scheme(), "rediss" | "valkeys"),
                user: decode(url.username()),
                password: url.password().and_then(decode),
                database,
            })
        });
        parsed.ok_or_else(|| {
            Error::new(ErrorCode::Usage, "invalid Redis URL")
                .hint("use redis://[:PASSWORD@]HOST:PORT[/DB], and percent-encode special characters")
        })
    }
}

/// Why a key was not read.
pub enum ReadError {
    /// The key no longer exists.
    Deleted,
    /// The key changed in a way that requires starting over.
    Changed,
    /// The key cannot be read. Contains the reason.
    Unreadable(String),
    /// The import cannot continue.
    Fatal(Error),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> ReadError {
        ReadError::Fatal(error)
    }
}

/// Ends a scan that does not finish.
pub struct Quota {
    items_left: u64,
    empty_pages: u64,
    max_empty_pages: u64,
}

impl Quota {
    /// Creates the quota for a scan of `length` items, if the server has announced their number.
    pub fn new(length: Option<u64>) -> Quota {
        // No database or collection of Redis has more items.
        let length = length.map(|length| length.min(u32::MAX.into()));
        Quota {
            items_left: 2 * length.unwrap_or(u32::MAX.into()) + SCAN_SLACK,
            empty_pages: 0,
            // With a pattern, most pages can be empty.
            max_empty_pages: SCAN_SLACK + length.unwrap_or(0) / SCAN_KEYS as u64,
        }
    }

    /// Counts a page with `items` new items. The error is the reason to give up.
    pub fn charge(&mut self, items: usize) -> Result<(), String> {
        self.empty_pages = if items == 0 { self.empty_pages + 1 } else { 0 };
        let items_left = self.items_left.checked_sub(items as u64);
        self.items_left = items_left.ok_or("the scan returned far more than Redis announced")?;
        if self.empty_pages > self.max_empty_pages { Err("the scan does not end".to_owned()) } else { Ok(()) }
    }
}

/// Receives the pages of a collection.
pub type Sink<'a> = dyn FnMut(Vec<Item>) -> Result<()> + 'a;

/// The fields of an `XINFO` reply.
type Info = HashMap<String, Value>;

/// An attempt to read a key with one command.
struct WholeRead {
    name: Vec<u8>,
    key_type: KeyType,
    /// The number of bytes or elements to ask for.
    limit: usize,
    /// The estimated size of the reply.
    bytes: usize,
}

/// The result of a [`WholeRead`].
enum Start {
    Whole(Fragment),
    /// The key has this many bytes or elements, and about this size.
    Partial {
        length: usize,
        bytes: usize,
    },
}

/// A connection to the Redis server being imported from.
pub struct Source {
    connection: Connection,
    address: String,
    /// Whether a hash in the database has a field with a TTL. Such a hash is not imported.
    has_field_ttls: bool,
}

impl Source {
    /// Connects, authenticates and selects the database. `ca_file` is used only for TLS.
    pub fn connect(location: &Location, ca_file: &Path) -> Result<Source> {
        let (address, ca) =
            (location.address.clone(), location.tls.then(|| CaBundle::open(ca_file)).transpose()?);
        let connection = Connection::open(&address, ca.as_ref()).map_err(|error| {
            Error::new(ErrorCode::Unreachable, format!("cannot connect to Redis at {address}: {error}"))
        })?;
        let mut source = Source { connection, address, has_field_ttls: false };
        if let Some(password) = &location.password {
            // Omit the reply from the error, because a server that does not support `AUTH` echoes the password in
            // it.
            if let Value::ServerError(_) = source.call(cmd("AUTH").arg(&location.user).arg(password))? {
                let detail = format!("Redis at {} rejected the password", source.address);
                return Err(Error::new(ErrorCode::Unauthorized, detail));
            }
        } else if error_text(&source.call(&cmd("PING"))?).is_some_and(|error| error.starts_with("NOAUTH")) {
            let detail = format!("Redis at {} requires a password", source.address);
            return Err(Error::new(ErrorCode::Unauthorized, detail).hint("put it in $REDISCLI_AUTH"));
        }
        if location.database != 0 {
            source.require::<Value>(cmd("SELECT").arg(location.database))?;
        }
        source.has_field_ttls = source.hashes_with_field_ttls(location.database)? > 0;
        Ok(source)
    }

    /// Returns notes for the user about any data that an import of `database` will not include.
    pub fn notes(&mut self, database: u32) -> Result<Vec<String>> {
        let info: String = decode(self.call(&cmd("INFO"))?).unwrap_or_default();
        let mut notes = Vec::new();
        if info.lines().any(|line| line == "cluster_enabled:1") {
            notes.push("this server is part of a Redis Cluster; import each of its primaries".to_owned());
        }
        if info.lines().any(|line| line == "master_link_status:down") {
            notes.push("this replica has lost its primary, so its keys may be outdated".to_owned());
        }
        let numbers =
            info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(":keys=")?.0.parse().ok());
        for other in numbers.filter(|number: &u32| *number != database).take(MAX_DATABASE_NOTES) {
            notes.push(format!("database {other} also has keys; to import them, end the URL with /{other}"));
        }
        Ok(notes)
    }

    /// Returns the number of hashes in `database` that have a field with a TTL, as Redis or Valkey reports it.
    fn hashes_with_field_ttls(&mut self, database: u32) -> Result<u64> {
        let info: String = decode(self.call(cmd("INFO").arg("keyspace"))?).unwrap_or_default();
        let counts =
            info.lines().find_map(|line| line.strip_prefix(&format!("db{database}:"))).unwrap_or_default();
        let mut fields = counts.split(',').filter_map(|field| field.split_once('='));
        let count = fields.find(|(name, _)| ["subexpiry", "keys_with_volatile_items"].contains(name));
        Ok(count.and_then(|(_, count)| count.parse().ok()).unwrap_or(0))
    }

    /// Returns the server's count of writes, if it reports one.
    pub fn write_count(&mut self, database: u32) -> Result<Option<WriteCount>> {
        let info: String = decode(self.call(&cmd("INFO"))?).unwrap_or_default();
        Ok(WriteCount::parse(&info, database))
    }

    /// Returns the number of keys in the database, if the server reports it.
    pub fn key_count(&mut self) -> Result<Option<u64>> {
        Ok(decode(self.call(&cmd("DBSIZE"))?).ok())
    }

    /// Returns the next cursor and a batch of key names. A scan starts at cursor 0 and ends when the returned
    /// cursor is 0.
    pub fn scan(&mut self, cursor: u64, pattern: Option<&[u8]>) -> Result<(u64, Vec<Vec<u8>>)> {
        self.require(
            cmd("SCAN").arg(cursor).arg("COUNT").arg(SCAN_KEYS).arg(pattern.map(|glob| ("MATCH", glob))),
        )
    }

    /// Reads the keys among `names` that fit into one reply, and passes each to `visit` with its expiry time. Returns the
    /// names of the keys that must be read individually, including those that caused an error.
    ///
    /// One pipeline asks for the types, and one for the start and the length of every key. The keys that turn out to be
    /// longer share further pipelines. Redis buffers the replies to a whole pipeline, so their size is estimated first.
    pub fn read_many(
        &mut self,
        names: &[Vec<u8>],
        mut visit: impl FnMut(&[u8], KeyType, Fragment, Option<Expiry>) -> Result<()>,
    ) -> Result<Vec<Vec<u8>>> {
        let mut types = Pipeline::default();
        names.iter().for_each(|name| types.push(cmd("TYPE").arg(name)));
        self.send(&types)?;
        let (mut reads, mut remaining) = (Vec::new(), Vec::new());
        for name in names.iter().cloned() {
            match decode::<String>(self.receive()?).ok().and_then(|text| KeyType::from_name(&text)) {
                Some(key_type) => {
                    let limit =
                        if key_type == KeyType::String { SMALL_STRING_BYTES } else { SMALL_COLLECTION_LEN };
                    reads.push(WholeRead { name, key_type, limit, bytes: 0 });
                }
                None => remaining.push(name),
            }
        }
        let mut longer = self.read_whole(reads, &mut visit, &mut remaining)?.into_iter().peekable();
        while longer.peek().is_some() {
            let mut bytes = 0;
            let reads = std::iter::from_fn(|| {
                longer.next_if(|_| bytes < PIPELINE_BYTES).inspect(|read| bytes += read.bytes)
            });
            let changed = self.read_whole(reads.collect(), &mut visit, &mut remaining)?;
            remaining.extend(changed.into_iter().map(|read| read.name));
        }
        Ok(remaining)
    }

    /// Executes `reads` in one pipeline. Returns those that need a higher limit, and adds the names of the keys that are
    /// too large or have caused an error to `remaining`.
    fn read_whole(
        &mut self,
        reads: Vec<WholeRead>,
        visit: &mut impl FnMut(&[u8], KeyType, Fragment, Option<Expiry>) -> Result<()>,
        remaining: &mut Vec<Vec<u8>>,
    ) -> Result<Vec<WholeRead>> {
        let (mut pipeline, mut longer, sent) = (Pipeline::default(), Vec::new(), wall_clock_ms());
        for WholeRead { name, key_type, limit, .. } in &reads {
            pipeline.push(&match key_type {
                KeyType::String => cmd("GETRANGE").arg(name).arg(0).arg(limit - 1).take(),
                KeyType::Stream => {
                    cmd("XINFO").arg("STREAM").arg(name).arg("FULL").arg("COUNT").arg(limit).take()
                }
                _ => page_command(name, *key_type, 0, *limit),
            });
            pipeline.push(&length_command(name, *key_type));
            pipeline.push(cmd("PTTL").arg(name));
        }
        self.send(&pipeline)?;
        let (mut hashes, mut hash_bytes, mut ttl_checks) = (Vec::new(), 0, Pipeline::default());
        for WholeRead { name, key_type, limit, .. } in reads {
            let (reply, length, ttl) = (self.receive()?, self.receive()?, self.receive()?);
            let start = decode_start(reply, key_type, limit, decode(length).unwrap_or(usize::MAX));
            match (start, decode_expiry(ttl, sent)) {
                (Ok(Start::Whole(Fragment::Items(fields))), Ok(expiry))
                    if self.may_have_field_ttls(key_type) =>
                {
                    let items = || fields.iter().map(|element| &element.0);
                    hash_bytes += items().map(Item::size).sum::<usize>();
                    if hash_bytes > PIPELINE_BYTES {
                        remaining.push(name);
                    } else {
                        ttl_checks.push(&field_ttl_command(&name, items()));
                        hashes.push((name, fields, expiry));
                    }
                }
                (Ok(Start::Whole(fragment)), Ok(expiry)) => visit(&name, key_type, fragment, expiry)?,
                (Ok(Start::Partial { length, bytes }), Ok(_)) if bytes <= MAX_WHOLE_BYTES => {
                    // A scan may stop as soon as it has as many elements as were asked for.
                    longer.push(WholeRead {
                        name,
                        key_type,
                        limit: length.saturating_mul(2).max(limit),
                        bytes,
                    });
                }
                _ => remaining.push(name),
            }
        }
        self.send(&ttl_checks)?;
        for (name, fields, expiry) in hashes {
            match check_field_ttls(self.receive()?) {
                Ok(()) => visit(&name, KeyType::Hash, Fragment::Items(fields), expiry)?,
                Err(_) => remaining.push(name),
            }
        }
        Ok(longer)
    }

    fn may_have_field_ttls(&self, key_type: KeyType) -> bool {
        self.has_field_ttls && key_type == KeyType::Hash
    }

    pub fn key_type(&mut self, name: &[u8]) -> Result<KeyType, ReadError> {
        match self.query::<String>(cmd("TYPE").arg(name))?.as_str() {
            "none" => Err(ReadError::Deleted),
            other => KeyType::from_name(other).ok_or_else(|| {
                ReadError::Unreadable(format!(
                    "the type {} is not supported",
                    text::excerpt(other.as_bytes())
                ))
            }),
        }
    }

    /// Returns the expiry time of a key on this machine's clock.
    pub fn expiry(&mut self, name: &[u8]) -> Result<Option<Expiry>, ReadError> {
        let sent = wall_clock_ms();
        decode_expiry(self.call(cmd("PTTL").arg(name))?, sent)
    }

    /// Reads a string with one command, so that the result cannot mix two values. Redis limits strings to 512 MiB.
    pub fn read_string(&mut self, name: &[u8]) -> Result<Vec<u8>, ReadError> {
        match self.call_for_one(cmd("GET").arg(name))? {
            Value::BulkString(value) => Ok(value),
            Value::Nil => Err(ReadError::Deleted),
            reply => Err(reply_error(&reply)),
        }
    }

    /// Reads a collection in pages. Every element that exists throughout the read is returned.
    pub fn read_collection(
        &mut self,
        name: &[u8],
        key_type: KeyType,
        sink: &mut Sink<'_>,
    ) -> Result<(), ReadError> {
        match key_type {
            KeyType::Stream => self.read_stream(name, sink),
            // A concurrent push or pop shifts the indexes, which could repeat or skip elements, so use `WATCH` to
            // detect changes.
            KeyType::List => {
                self.query::<Value>(cmd("WATCH").arg(name))?;
                let read = self.read_pages(name, key_type, sink);
                self.query::<Value>(&cmd("MULTI"))?;
                let is_unchanged = self.query::<Value>(&cmd("EXEC"))? != Value::Nil;
                read.and(if is_unchanged { Ok(()) } else { Err(ReadError::Changed) })
            }
            _ => self.read_pages(name, key_type, sink),
        }
    }

    fn read_pages(&mut self, name: &[u8], key_type: KeyType, sink: &mut Sink<'_>) -> Result<(), ReadError> {
        let mut quota = Quota::new(Some(self.query(&length_command(name, key_type))?));
        let (mut cursor, mut limit) = (0, FIRST_PAGE_LEN);
        loop {
            let reply = self.read_page(&mut limit, |limit| page_command(name, key_type, cursor, limit))?;
            let (next, items) = decode_page(reply, key_type, cursor, limit)?;
            quota.charge(items.len()).map_err(ReadError::Unreadable)?;
            if self.may_have_field_ttls(key_type) && !items.is_empty() {
                check_field_ttls(self.call(&field_ttl_command(name, items.iter()))?)?;
            }
            (cursor, limit) = (next, next_page_len(&items));
            sink(items)?;
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    /// Runs the command that reads `limit` elements, and lowers `limit` until the reply is small enough.
    fn read_page(&mut self, limit: &mut usize, command: impl Fn(usize) -> Cmd) -> Result<Value> {
        while *limit > 1 {
            let reply = self.call(&command(*limit))?;
            if error_text(&reply).is_none_or(|error| error != REPLY_TOO_LARGE) {
                return Ok(reply);
            }
            *limit = limit.div_ceil(16);
        }
        self.call_for_one(&command(1))
    }

    /// Runs a command that returns one string or element, which may be as long as Redis allows.
    fn call_for_one(&mut self, command: &Cmd) -> Result<Value> {
        let mut pipeline = Pipeline::default();
        pipeline.push(command);
        self.send(&pipeline)?;
        self.connection.receive_string().map_err(|error| self.connection_error(&error))
    }

    /// Reads a stream. Consumer groups are read before the entries, so that entries consumed during the import are
    /// redelivered rather than lost.
    fn read_stream(&mut self, name: &[u8], sink: &mut Sink<'_>) -> Result<(), ReadError> {
        for mut info in self.query::<Vec<Info>>(cmd("XINFO").arg("GROUPS").arg(name))? {
            let group = JsonBytes(field(&mut info, "name")?);
            if group.0.len() > MAX_KEY_LEN {
                return Err(ReadError::Unreadable("the name of a consumer group is too long".to_owned()));
            }
            let last_delivered_id = field(&mut info, "last-delivered-id")?;
            let entries_read = field(&mut info, "entries-read")?;
            sink(vec![Item::Group { group: group.clone(), last_delivered_id, entries_read }])?;
            for mut info in self.query::<Vec<Info>>(cmd("XINFO").arg("CONSUMERS").arg(name).arg(&group.0))? {
                let consumer = JsonBytes(field(&mut info, "name")?);
                sink(vec![Item::Consumer { group: group.clone(), consumer }])?;
            }
            self.read_pending(name, &group, Quota::new(Some(field(&mut info, "pending")?)), sink)?;
        }
        let (mut start, mut limit, mut length) = ("-".to_owned(), FIRST_PAGE_LEN, 0);
        // Entries that are added from now on are left out, so that reading a busy stream terminates.
        let mut info: Info = self.query(cmd("XINFO").arg("STREAM").arg(name))?;
        let last_id: String = field(&mut info, "last-generated-id")?;
        let mut quota = Quota::new(Some(field(&mut info, "length")?));
        loop {
            let range =
                |limit| cmd("XRANGE").arg(name).arg(&start).arg(&last_id).arg("COUNT").arg(limit).take();
            let entries: Vec<Value> = decode(self.read_page(&mut limit, range)?)?;
            quota.charge(entries.len()).map_err(ReadError::Unreadable)?;
            let (mut items, mut is_last) = (Vec::new(), entries.len() < limit);
            for entry in entries {
                let (id, fields): (String, Vec<Vec<u8>>) = decode(entry)?;
                (start, is_last) = (format!("({id}"), is_last || id == last_id);
                items.push(Item::Entry { id, fields: pairs(fields).collect() });
            }
            (limit, length) = (next_page_len(&items), length + items.len() as u64);
            sink(items)?;
            if is_last {
                break;
            }
        }
        Ok(sink(vec![stream_state(&mut info, last_id, length)?])?)
    }

    fn read_pending(
        &mut self,
        name: &[u8],
        group: &JsonBytes,
        mut quota: Quota,
        sink: &mut Sink<'_>,
    ) -> Result<(), ReadError> {
        let (mut start, mut limit) = ("-".to_owned(), MAX_PAGE_LEN);
        loop {
            let range =
                |limit| cmd("XPENDING").arg(name).arg(&group.0).arg(&start).arg("+").arg(limit).take();
            let entries: Vec<Value> = decode(self.read_page(&mut limit, range)?)?;
            quota.charge(entries.len()).map_err(ReadError::Unreadable)?;
            let (is_last, now) = (entries.len() < limit, wall_clock_ms());
            for entry in entries {
                let (id, consumer, idle_ms, deliveries): (String, Vec<u8>, u64, u64) = decode(entry)?;
                start = format!("({id}");
                let (group, consumer, delivered_at) =
                    (group.clone(), JsonBytes(consumer), now.saturating_sub(idle_ms));
                sink(vec![Item::Pending { group, consumer, id, delivered_at, deliveries }])?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Runs a command on one key.
    fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, ReadError> {
        decode(self.call(command)?)
    }

    /// Runs a command whose failure is fatal to the import.
    fn require<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T> {
        let reply = self.call(command)?;
        let reason = error_text(&reply).unwrap_or_else(|| "an unexpected reply".to_owned());
        decode(reply)
            .map_err(|_| Error::new(ErrorCode::Io, format!("Redis at {} sent {reason}", self.address)))
    }

    fn call(&mut self, command: &Cmd) -> Result<Value> {
        self.connection.call(command).map_err(|error| self.connection_error(&error))
    }

    fn send(&mut self, pipeline: &Pipeline) -> Result<()> {
        self.connection.send(pipeline).map_err(|error| self.connection_error(&error))
    }

    fn receive(&mut self) -> Result<Value> {
        self.connection.receive().map_err(|error| self.connection_error(&error))
    }

    fn connection_error(&self, error: &std::io::Error) -> Error {
        Error::new(
            ErrorCode::Unreachable,
            format!("the connection to Redis at {} failed: {error}", self.address),
        )
    }
}

fn decode<T: FromRedisValue>(reply: Value) -> Result<T, ReadError> {
    match reply {
        Value::ServerError(_) => Err(reply_error(&reply)),
        // Discard the parser's error, because it would include the value.
        _ => T::from_redis_value(reply).map_err(|_| reply_error(&Value::Nil)),
    }
}

/// Returns the error for a reply that does not have the expected form.
fn reply_error(reply: &Value) -> ReadError {
    match error_text(reply) {
        Some(error)
            if ["WRONGTYPE", "NOGROUP", "ERR no such key"].iter().any(|text| error.starts_with(text)) =>
        {
            ReadError::Changed
        }
        Some(error) => ReadError::Unreadable(format!("Redis replied {error}")),
        None => ReadError::Unreadable("Redis sent an unexpected reply".into()),
    }
}

fn field<T: FromRedisValue>(info: &mut Info, name: &str) -> Result<T, ReadError> {
    decode(info.remove(name).unwrap_or_default())
}

/// Converts the reply to a `PTTL` that was sent at the time `sent`.
fn decode_expiry(reply: Value, sent: u64) -> Result<Option<Expiry>, ReadError> {
    match decode::<i64>(reply)? {
        -2 => Err(ReadError::Deleted),
        ttl_ms => Ok(u64::try_from(ttl_ms).ok().map(|ttl_ms| Expiry {
            earliest: sent.saturating_add(ttl_ms),
            latest: wall_clock_ms().saturating_add(ttl_ms),
        })),
    }
}

fn field_ttl_command<'a>(name: &[u8], items: impl Iterator<Item = &'a Item>) -> Cmd {
    let field = |item: &'a Item| if let Item::Field { field, .. } = item { Some(&field.0[..]) } else { None };
    let fields: Vec<&[u8]> = items.filter_map(field).collect();
    cmd("HPTTL").arg(name).arg("FIELDS").arg(fields.len()).arg(fields).take()
}

/// Checks the reply to a [`field_ttl_command`]. A field that is gone may have expired since it was read.
fn check_field_ttls(reply: Value) -> Result<(), ReadError> {
    const NO_TTL: i64 = -1;
    match decode::<Vec<i64>>(reply)?.into_iter().filter(|ttl| *ttl != NO_TTL).max() {
        None => Ok(()),
        Some(..0) => Err(ReadError::Changed),
        Some(0..) => Err(ReadError::Unreadable("one of its fields has a TTL".to_owned())),
    }
}

fn length_command(name: &[u8], key_type: KeyType) -> Cmd {
    let command = match key_type {
        KeyType::String => "STRLEN",
        KeyType::List => "LLEN",
        KeyType::Hash => "HLEN",
        KeyType::Set => "SCARD",
        KeyType::SortedSet => "ZCARD",
        KeyType::Stream => "XLEN",
    };
    cmd(command).arg(name).take()
}

/// Decodes the reply to a [`WholeRead`] of a key that has about `length` bytes or elements.
fn decode_start(reply: Value, key_type: KeyType, limit: usize, length: usize) -> Result<Start, ReadError> {
    let (items, missing) = match key_type {
        KeyType::String => {
            let value: Vec<u8> = decode(reply)?;
            return Ok(match value.len() < limit {
                true => Start::Whole(Fragment::Bytes(value.into())),
                false => Start::Partial { length, bytes: length },
            });
        }
        KeyType::Stream => decode_stream(decode(reply)?)?,
        KeyType::Hash | KeyType::List | KeyType::Set | KeyType::SortedSet => {
            let (next, items) = decode_page(reply, key_type, 0, limit)?;
            let missing = if next == 0 { 0 } else { length.saturating_sub(items.len()).max(1) };
            (items, missing)
        }
    };
    let size =
        items.iter().map(Item::size).sum::<usize>().checked_div(items.len()).ok_or(ReadError::Changed)?;
    let length = items.len().saturating_add(missing);
    Ok(match missing {
        0 => Start::Whole(Fragment::items(items)),
        _ => Start::Partial { length, bytes: length.saturating_mul(size) },
    })
}

/// Decodes the reply to `XINFO STREAM FULL`. Also returns the number of entries and pending entries that it omits.
fn decode_stream(mut info: Info) -> Result<(Vec<Item>, usize), ReadError> {
    let (mut items, mut missing, mut repeated_bytes) = (Vec::new(), 0usize, 0);
    for mut info in field::<Vec<Info>>(&mut info, "groups")? {
        let group = JsonBytes(field(&mut info, "name")?);
        let (consumers, pending): (Vec<Info>, Vec<Value>) =
            (field(&mut info, "consumers")?, field(&mut info, "pending")?);
        // Every item repeats the name, so they could be much larger than the reply.
        repeated_bytes += group.0.len() * (consumers.len() + pending.len());
        if repeated_bytes > PIPELINE_BYTES || group.0.len() > MAX_KEY_LEN {
            return Err(ReadError::Changed);
        }
        missing =
            missing.saturating_add(field::<usize>(&mut info, "pel-count")?.saturating_sub(pending.len()));
        let (last_delivered_id, entries_read) =
            (field(&mut info, "last-delivered-id")?, field(&mut info, "entries-read")?);
        items.push(Item::Group { group: group.clone(), last_delivered_id, entries_read });
        for mut info in consumers {
            items.push(Item::Consumer {
                group: group.clone(),
                consumer: JsonBytes(field(&mut info, "name")?),
            });
        }
        for entry in pending {
            let (id, consumer, delivered_at, deliveries): (String, Vec<u8>, u64, u64) = decode(entry)?;
            items.push(Item::Pending {
                group: group.clone(),
                consumer: JsonBytes(consumer),
                id,
                delivered_at,
                deliveries,
            });
        }
    }
    let (entries, length): (Vec<Value>, usize) = (field(&mut info, "entries")?, field(&mut info, "length")?);
    missing = missing.saturating_add(length.saturating_sub(entries.len()));
    for entry in entries {
        let (id, fields): (String, Vec<Vec<u8>>) = decode(entry)?;
        items.push(Item::Entry { id, fields: pairs(fields).collect() });
    }
    let last_id = field(&mut info, "last-generated-id")?;
    items.push(stream_state(&mut info, last_id, length as u64)?);
    Ok((items, missing))
}

/// Returns the last item of a stream that has `length` entries.
fn stream_state(info: &mut Info, last_id: String, length: u64) -> Result<Item, ReadError> {
    // Redis 6.2 has neither of these counters.
    let entries_added = field::<Option<u64>>(info, "entries-added")?.unwrap_or(length);
    let max_deleted_id = field::<Option<String>>(info, "max-deleted-entry-id")?;
    Ok(Item::StreamState {
        last_id,
        entries_added,
        max_deleted_id: max_deleted_id.unwrap_or_else(|| "0-0".to_owned()),
    })
}

/// Returns the command that reads about `limit` elements of a hash, list, set or sorted set.
fn page_command(name: &[u8], key_type: KeyType, cursor: u64, limit: usize) -> Cmd {
    let scan = match key_type {
        KeyType::List => return cmd("LRANGE").arg(name).arg(cursor).arg(cursor + limit as u64 - 1).take(),
        KeyType::Hash => "HSCAN",
        KeyType::Set => "SSCAN",
        _ => "ZSCAN",
    };
    cmd(scan).arg(name).arg(cursor).arg("COUNT").arg(limit).take()
}

/// Decodes the reply to a [`page_command`]. Returns the next cursor (0 after the last page) and the elements.
fn decode_page(
    reply: Value,
    key_type: KeyType,
    cursor: u64,
    limit: usize,
) -> Result<(u64, Vec<Item>), ReadError> {
    let (next, strings): (u64, Vec<Vec<u8>>) = match key_type {
        KeyType::List => {
            let values: Vec<Vec<u8>> = decode(reply)?;
            (if values.len() < limit { 0 } else { cursor + limit as u64 }, values)
        }
        _ => decode(reply)?,
    };
    let items = match key_type {
        KeyType::Hash => pairs(strings).map(|(field, value)| Item::Field { field, value }).collect(),
        KeyType::SortedSet => pairs(strings)
            .map(|(member, score)| Item::Scored {
                member,
                score: String::from_utf8_lossy(&score.0).into_owned(),
            })
            .collect(),
        _ => strings.into_iter().map(|value| Item::Value(JsonBytes(value))).collect(),
    };
    Ok((next, items))
}

fn pairs(strings: Vec<Vec<u8>>) -> impl Iterator<Item = (JsonBytes, JsonBytes)> {
    let mut strings = strings.into_iter().map(JsonBytes);
    std::iter::from_fn(move || strings.next().zip(strings.next()))
}

/// Chooses the length of the next page based on the size of the elements in the previous page.
fn next_page_len(items: &[Item]) -> usize {
    let bytes: usize = items.iter().map(Item::size).sum();
    (PAGE_BYTES * items.len().max(1) / bytes.max(1)).clamp(1, MAX_PAGE_LEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls_and_omits_them_from_errors() {
        let location = Location::parse("rediss://:p%40ss@[::1]/3").unwrap();
        assert_eq!((location.address.as_str(), location.tls, location.database), ("[::1]:6379", true, 3));
        assert_eq!((location.user, location.password), (None, Some(b"p@ss".to_vec())));
        for url in ["secret", "http://:secret@host", "redis://:secret@host/x", "redis://user:12#secret@host"]
        {
            assert!(!Location::parse(url).err().unwrap().to_string().contains("secret"), "{url}");
        }
    }
}
