//! The two containers of values: files, and the payloads of `DUMP`.

use super::decode::{module_name, read_value, skip_module_data};
use super::part::{Part, Sink};
use super::primitives::{Input, write_length, write_string};
use super::template::Templates;
use super::{DecodeError, Dialect, Spool, ensure, types};
use crc::{CRC_64_REDIS, Crc, Digest, Table};
use std::io::{self, Read, Write};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// The version that is written.
const VERSION: u16 = 10;
/// The first version in which Redis has field TTLs.
const FIELD_TTL_VERSION: u16 = 12;
/// The first version with a checksum.
const CHECKSUM_VERSION: u16 = 5;
/// The first version that is Valkey's own.
const MIN_VALKEY_VERSION: u16 = 80;
/// The length of the version and the checksum that end a payload.
const TRAILER_LEN: usize = 10;
/// The most that an item of a file may take, and all of its templates together.
const MAX_ITEM_BYTES: usize = crate::kv::model::TransactionLimits::MAX_BYTES as usize;

/// Bytes from this one on are opcodes, and the others are the types of values.
const FIRST_OPCODE: u8 = 240;
const NO_EVICTION: u8 = 241;
const TEMPLATE: u8 = 242;
const KEY_METADATA: u8 = 243;
const SLOT_SIZES: u8 = 244;
const FUNCTION: u8 = 245;
const FUNCTION_PRERELEASE: u8 = 246;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

/// Appends the version and the checksum to the type and the encoded value in `payload`.
pub fn seal_payload(payload: &mut Vec<u8>) {
    let version = if payload.first() == Some(&types::HASH_WITH_TTLS) { FIELD_TTL_VERSION } else { VERSION };
    payload.extend(version.to_le_bytes());
    payload.extend(CRC.checksum(payload).to_le_bytes());
}

/// Checks the trailer of a payload. Returns the type and the encoded value, and the version.
pub fn verify_payload(payload: &[u8]) -> Option<(&[u8], u16)> {
    let (body, [low, high, checksum @ ..]) = payload.split_last_chunk::<TRAILER_LEN>()?;
    // Zero stands for no checksum, as when Redis replicates `HIMPORT SET`, unless the version was zeroed with it.
    let is_intact = *checksum == [0; 8] && *low != 0
        || CRC.checksum(&payload[..body.len() + 2]).to_le_bytes() == *checksum;
    is_intact.then_some((body, u16::from_le_bytes([*low, *high])))
}

/// Decodes what [`verify_payload`] has returned. It stops at an item whose [size](crate::api::Item::size) exceeds
/// `max_item_bytes` by much.
pub fn read_payload<E: From<DecodeError>>(
    mut body: impl Read,
    version: u16,
    max_item_bytes: usize,
    spool: &mut dyn Spool,
    sink: &mut Sink<'_, E>,
) -> Result<(), E> {
    let dialect = if version >= MIN_VALKEY_VERSION { Dialect::Valkey } else { Dialect::Redis };
    let mut value_type = body.byte().map_err(DecodeError::from)?;
    if (dialect, value_type) == (Dialect::Redis, KEY_METADATA) {
        if skip_key_metadata(&mut body)? {
            return sink(Part::Unsupported("it has the metadata of a module".to_owned()));
        }
        value_type = body.byte().map_err(DecodeError::from)?;
    }
    read_value(&mut body, (dialect, value_type), max_item_bytes, &Templates::new(0), spool, sink)
}

/// Skips what modules have attached to a key. Returns whether any of them forbids loading the key without that.
fn skip_key_metadata(input: &mut impl Read) -> Result<bool, DecodeError> {
    const MAY_BE_IGNORED: u32 = 1;
    let mut is_required = false;
    for _ in 0..input.length()? {
        is_required |= u32::from_le_bytes(input.array()?) & MAY_BE_IGNORED == 0;
        skip_module_data(input)?;
    }
    Ok(is_required)
}

/// Returns the payload of `FUNCTION DUMP` for libraries with these sources.
pub fn dump_libraries<'a>(sources: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut payload = Vec::new();
    for source in sources {
        write_library(&mut payload, source).expect("writing to a vector cannot fail");
    }
    seal_payload(&mut payload);
    payload
}

/// Returns the sources in what [`verify_payload`] has returned, or `None` if they exceed `max_bytes` or `max_count`.
pub fn read_libraries(
    mut body: &[u8],
    mut max_bytes: usize,
    max_count: usize,
) -> Result<Option<Vec<Vec<u8>>>, DecodeError> {
    let mut sources = Vec::new();
    while !body.is_empty() {
        ensure(body.byte()? == FUNCTION, "given type is not a function")?;
        let mut text = body.text()?;
        if text.len > max_bytes as u64 || sources.len() == max_count {
            return Ok(None);
        }
        let mut source = vec![0; text.len as usize];
        text.read_exact(&mut source)?;
        max_bytes -= source.len();
        sources.push(source);
    }
    Ok(Some(sources))
}

fn write_library(out: &mut dyn Write, source: &[u8]) -> io::Result<()> {
    out.write_all(&[FUNCTION])?;
    write_string(out, source)
}

/// A reader or a writer that computes the checksum of what passes through it.
struct Checksummed<T> {
    inner: T,
    digest: Digest<'static, u64, Table<16>>,
}

impl<R: Read> Read for Checksummed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).inspect(|count| self.digest.update(&buffer[..*count]))
    }
}

/// What precedes a value in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyHeader {
    pub database: u64,
    /// `None` if it is far too long for a key.
    pub name: Option<Vec<u8>>,
    /// In milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    value_type: u8,
    /// A property of the key that catstore lacks.
    omitted: Option<&'static str>,
}

/// The contents of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A key, whose value must be read next.
    Key(KeyHeader),
    /// The source of a library of functions, or `None` if it is far too long.
    Library(Option<Vec<u8>>),
    /// The settings of the module with this name, which have been skipped.
    ModuleData(String),
    /// The name and the value of a property of the file, such as `aof-base`.
    Property(Vec<u8>, Vec<u8>),
    /// The sizes of a slot, which a node of a Redis Cluster writes since Redis 7.4.
    SlotSizes,
}

/// Reads a file. Newer versions are read for as long as they use known types.
pub struct FileReader<R> {
    input: Checksummed<R>,
    dialect: Dialect,
    version: u16,
    database: u64,
    templates: Templates,
}

impl<R: Read> FileReader<R> {
    /// Reads the header. `input` should be buffered.
    pub fn new(input: R) -> Result<FileReader<R>, DecodeError> {
        let mut input = Checksummed { inner: input, digest: CRC.digest() };
        let (dialect, digits) = match &input.array::<9>()? {
            [b'R', b'E', b'D', b'I', b'S', digits @ ..] => (Dialect::Redis, digits.to_vec()),
            [b'V', b'A', b'L', b'K', b'E', b'Y', digits @ ..] => (Dialect::Valkey, digits.to_vec()),
            _ => return Err(DecodeError::Malformed("it is not an RDB file")),
        };
        match String::from_utf8_lossy(&digits).parse::<u16>() {
            Ok(version @ 1..) => Ok(FileReader {
                input,
                dialect,
                version,
                database: 0,
                templates: Templates::new(MAX_ITEM_BYTES),
            }),
            _ => Err(DecodeError::Malformed("its version is invalid")),
        }
    }

    /// Returns `None` after the checksum, if it matches. In an append-only file, commands may follow it.
    pub fn next_record(&mut self) -> Result<Option<Record>, DecodeError> {
        let input = &mut self.input;
        let mut expires_at_ms = None;
        let mut omitted = None;
        let is_redis = self.dialect == Dialect::Redis;
        loop {
            match input.byte()? {
                value_type @ ..FIRST_OPCODE => {
                    let database = self.database;
                    let name = input.string(super::MAX_NAME_BYTES)?;
                    let header = KeyHeader { database, name, expires_at_ms, value_type, omitted };
                    return Ok(Some(Record::Key(header)));
                }
                NO_EVICTION if is_redis => omitted = Some("the protection from eviction"),
                TEMPLATE if is_redis => self.templates.read(input)?,
                KEY_METADATA if is_redis => {
                    if skip_key_metadata(input)? {
                        omitted = Some("the metadata");
                    }
                }
                DATABASE => self.database = input.length()?,
                EXPIRY_MS => expires_at_ms = Some(input.signed(8)?.max(0).unsigned_abs()),
                EXPIRY_SECONDS => expires_at_ms = Some(1000 * input.signed(4)?.max(0).unsigned_abs()),
                FREQUENCY => input.skip(1)?,
                IDLE_TIME => input.skip_lengths(1)?,
                DATABASE_SIZES => input.skip_lengths(2)?,
                SLOT_SIZES => {
                    input.skip_lengths(3)?;
                    return Ok(Some(Record::SlotSizes));
                }
                PROPERTY => {
                    let name = input.string(super::MAX_NAME_BYTES)?.unwrap_or_default();
                    let value = input.string(super::MAX_NAME_BYTES)?.unwrap_or_default();
                    return Ok(Some(Record::Property(name, value)));
                }
                FUNCTION => return Ok(Some(Record::Library(input.string(super::MAX_NAME_BYTES)?))),
                MODULE_DATA => {
                    let name = module_name(input.length()?);
                    skip_module_data(input)?;
                    return Ok(Some(Record::ModuleData(name)));
                }
                FUNCTION_PRERELEASE => return Err(DecodeError::Obsolete("a function from before Redis 7.0")),
                END if self.version < CHECKSUM_VERSION => return Ok(None),
                END => {
                    let computed = input.digest.clone().finalize();
                    // A server with `rdbchecksum no` writes zero.
                    let is_intact = [0, computed].contains(&u64::from_le_bytes(input.array()?));
                    return ensure(is_intact, "its checksum does not match").map(|()| None);
                }
                opcode => return Err(DecodeError::Unknown(format!("the opcode {opcode}"))),
            }
        }
    }

    /// Reads the value that follows `header`.
    pub fn read_value<E: From<DecodeError>>(
        &mut self,
        header: &KeyHeader,
        spool: &mut dyn Spool,
        sink: &mut Sink<'_, E>,
    ) -> Result<(), E> {
        let format = (self.dialect, header.value_type);
        let mut is_rejected = false;
        read_value(&mut self.input, format, MAX_ITEM_BYTES, &self.templates, spool, &mut |part| {
            is_rejected |= matches!(part, Part::Unsupported(_) | Part::TooLarge);
            sink(part)
        })?;
        match header.omitted {
            Some(what) if !is_rejected => sink(Part::Omitted(what)),
            _ => Ok(()),
        }
    }
}

/// Writes a file. It does not own the output, so a clone can continue from the point at which it was made.
#[derive(Clone)]
pub struct FileWriter {
    digest: Digest<'static, u64, Table<16>>,
    database: Option<u8>,
}

/// The output of a [`FileWriter`].
struct Output<'a>(&'a mut FileWriter, &'a mut dyn Write);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes).inspect(|count| self.0.digest.update(&bytes[..*count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

impl FileWriter {
    /// Writes the header.
    pub fn new(out: &mut dyn Write, dialect: Dialect) -> io::Result<FileWriter> {
        let mut writer = FileWriter { digest: CRC.digest(), database: None };
        match dialect {
            // The header precedes the first field TTL. Redis reads all types that it knows, whatever the version.
            Dialect::Redis => write!(writer.through(out), "REDIS{VERSION:04}")?,
            Dialect::Valkey => write!(writer.through(out), "VALKEY{MIN_VALKEY_VERSION:03}")?,
        }
        Ok(writer)
    }

    /// Returns the writer through which values must reach `out`.
    pub fn through<'a>(&'a mut self, out: &'a mut dyn Write) -> impl Write + 'a {
        Output(self, out)
    }

    /// Writes a library of functions, before or between keys.
    pub fn write_library(&mut self, out: &mut dyn Write, source: &[u8]) -> io::Result<()> {
        write_library(&mut self.through(out), source)
    }

    /// Writes what precedes a value of `value_type`.
    pub fn begin_key(
        &mut self,
        out: &mut dyn Write,
        (database, name): (u8, &[u8]),
        value_type: u8,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()> {
        let is_new_database = self.database.replace(database) != Some(database);
        let out = &mut self.through(out);
        if is_new_database {
            out.write_all(&[DATABASE]).and_then(|()| write_length(out, database.into()))?;
        }
        if let Some(time) = expires_at_ms {
            let time = i64::try_from(time).unwrap_or(i64::MAX);
            out.write_all(&[EXPIRY_MS]).and_then(|()| out.write_all(&time.to_le_bytes()))?;
        }
        out.write_all(&[value_type]).and_then(|()| write_string(out, name))
    }

    pub fn finish(mut self, out: &mut dyn Write) -> io::Result<()> {
        self.through(out).write_all(&[END])?;
        out.write_all(&self.digest.finalize().to_le_bytes())
    }
}
