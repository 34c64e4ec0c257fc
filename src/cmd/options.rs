//! Options shared by several subcommands, and parsers for sizes, durations and keys.

use super::database_url::DatabaseUrl;
use super::installed::InstalledCluster;
use super::terminal::advice::Setting;
use super::terminal::logging::LogFormat;
use super::terminal::output;
use crate::api::{check_database_name, find_database, is_database_token};
use crate::client::{Client, ClientBuilder, hide_credentials, parse_address, without_http};
use crate::encoding::{duration, text};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::TransactionLimits;
use crate::node::{NodeOptions, NodeTls, Tokens};
use crate::reload::Reloadable;
use crate::server::http;
use crate::system::{default_row_cache_size, memory_limit};
use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The address used when nothing names a cluster.
const DEFAULT_MASTER: &str = "127.0.0.1:3000";
/// Number of leading bytes of a value that are examined to guess its content type.
pub const SNIFF_LEN: usize = 4096;
/// See [`ClientArgs::connect_patiently`].
const PATIENT_CROSS_CHECK: Duration = Duration::from_secs(1);

/// Credentials, used by clients and nodes alike.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub struct AuthArgs {
    /// File of access tokens. Requests are sent with the most privileged one. When starting a node, these are also
    /// the tokens that it accepts
    #[arg(long, value_name = "FILE", env = "CATSTORE_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Use TLS and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE", env = "CATSTORE_CA")]
    pub ca: Option<PathBuf>,
}

/// Options shared by all client commands.
#[derive(Debug, Clone, clap::Args)]
pub struct ClientArgs {
    /// Comma-separated addresses of any nodes in the cluster, or the URL of a database [default: as in
    /// /etc/catstore/catstore.env, or 127.0.0.1:3000]
    #[arg(
        long,
        value_name = "ADDR,…",
        value_delimiter = ',',
        env = "CATSTORE_MASTER",
        hide_env_values = true
    )]
    pub master: Vec<String>,
    /// Credentials.
    #[command(flatten)]
    pub token: AuthArgs,
}

/// Selects the Redis database of a command's keys.
#[derive(Debug, Clone, clap::Args)]
pub struct DatabaseArgs {
    /// Name or number of the database [default: that of a database's token, or 0]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    pub db: Option<String>,
}

/// Options shared by servers, masters and workers.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Node options")]
pub struct NodeArgs {
    /// The same as PORT, in the spelling of redis-server
    #[arg(long = "port", short = 'p', value_name = "PORT", hide = true)]
    pub port_option: Option<u16>,
    /// Address to listen on [default: 127.0.0.1, or for a server with peers on other machines ::, which is every
    /// address of IPv4 and IPv6]
    #[arg(long, value_name = "HOST", env = "CATSTORE_HOST")]
    pub host: Option<String>,
    /// Data directory [default: catstore/ROLE-PORT in $XDG_DATA_HOME or ~/.local/share]
    #[arg(long, value_name = "DIR", env = "CATSTORE_DATA")]
    pub data: Option<PathBuf>,
    /// Address at which other nodes and clients reach this node
    #[arg(long, value_name = "ADDR", env = "CATSTORE_ADVERTISE")]
    pub advertise: Option<String>,
    /// Address at which applications reach all nodes, such as a load balancer. It goes into the URLs of databases
    /// [default: the name that the certificates share]
    #[arg(long, value_name = "ADDR", env = "CATSTORE_SHARED_ADDRESS")]
    shared_address: Option<String>,
    /// Join only this cluster, and never create one, so that machines which boot without their volumes wait.
    /// `catstore status` shows the ID
    #[arg(long, value_name = "ID", env = "CATSTORE_CLUSTER_ID", value_parser = parse_cluster_id)]
    cluster_id: Option<String>,
    /// Start a new cluster from the volumes or snapshots of this one. Give it to every node. It has no effect once the
    /// new cluster exists
    #[arg(long, value_name = "ID", env = "CATSTORE_FROM_CLUSTER", value_parser = parse_cluster_id)]
    from_cluster: Option<String>,
    /// The previous name of this node, if only this node has a new one
    #[arg(long, value_name = "NAME", env = "CATSTORE_RENAMED_FROM")]
    renamed_from: Option<String>,
    /// Failure domain, such as a rack or an availability zone. Voters are spread over zones, and then over hosts
    #[arg(long, value_name = "NAME", env = "CATSTORE_ZONE", value_parser = parse_name)]
    pub zone: Option<String>,
    /// Additional names to accept in the Host header; repeatable or comma-separated
    #[arg(long, value_name = "NAME", value_delimiter = ',', env = "CATSTORE_ALLOW_HOST")]
    pub allow_host: Vec<String>,
    /// Credentials.
    #[command(flatten)]
    pub token: AuthArgs,
    /// PEM certificate file, which is reloaded when it changes. If set, the node accepts only TLS connections
    #[arg(long, value_name = "FILE", env = "CATSTORE_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// PEM private key for --tls-cert
    #[arg(long, value_name = "FILE", env = "CATSTORE_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// Allow listening on a non-loopback address without TLS. Whoever sees the traffic then has the tokens
    #[arg(long, env = "CATSTORE_PLAINTEXT", value_parser = BoolishValueParser::new())]
    pub plaintext: bool,
    /// Allow listening on a non-loopback address without a token, and without TLS
    #[arg(long, conflicts_with = "token_file", env = "CATSTORE_INSECURE")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub insecure: bool,
    /// Reject Lua scripts (EVAL). Use the same setting on every node
    #[arg(long, env = "CATSTORE_NO_SCRIPTS", value_parser = BoolishValueParser::new())]
    pub no_scripts: bool,
    /// Number of threads that handle requests [default: the number of CPUs minus one, at least 1]
    #[arg(long, value_name = "N", env = "CATSTORE_THREADS")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=512))]
    pub threads: Option<u16>,
    /// Size of the row cache [default: 1/8 of the machine's or cgroup's memory, at most 4GiB]
    #[arg(long, value_name = "BYTES", env = "CATSTORE_CACHE", value_parser = parse_size)]
    pub cache: Option<usize>,
    /// Maximum size of a transaction or script: its request, its writes, its reply and its memory. Use the same
    /// value on every node [default: 1/16 of the machine's or cgroup's memory, at most 256MiB]
    #[arg(long, value_name = "BYTES", env = "CATSTORE_MAX_TRANSACTION_SIZE", value_parser = parse_size)]
    pub max_transaction_size: Option<usize>,
    /// Stop a transaction or script that runs for this long. Other writes to its group wait for it
    #[arg(long, value_name = "DURATION", env = "CATSTORE_MAX_TRANSACTION_TIME", default_value = "10s")]
    #[arg(value_parser = duration::parse)]
    pub max_transaction_time: Duration,
    /// How long a Redis command waits for a failover before it fails. Keep it below the timeout of the clients
    #[arg(long, value_name = "DURATION", env = "CATSTORE_COMMAND_TIMEOUT", default_value = "4s")]
    #[arg(value_parser = parse_command_timeout)]
    pub command_timeout: Duration,
    /// Log format; json writes one object per line to standard error
    #[arg(long, value_name = "text|json", env = "CATSTORE_LOG_FORMAT", default_value = "text")]
    #[arg(hide_possible_values = true)]
    pub log_format: LogFormat,
}

/// Detaches `arg` from its environment variable if the variable is empty, or if `arg` is a flag and the variable is
/// set to false.
///
/// clap treats any variable that is set as an explicit argument. Without this, `CATSTORE_THREADS=` would be a
/// parse error and `CATSTORE_INSECURE=false` would conflict with `--token-file`.
pub(super) fn ignore_unset_env(arg: Arg) -> Arg {
    let Some(value) = arg.get_env().and_then(std::env::var_os) else { return arg };
    let is_flag = matches!(arg.get_action(), ArgAction::SetTrue);
    let is_false = ["false", "f", "no", "n", "off", "0"].iter().any(|text| value.eq_ignore_ascii_case(text));
    if value.is_empty() || (is_flag && is_false) { arg.env(None) } else { arg }
}

impl AuthArgs {
    /// Reads the client token from the token file, if one is configured.
    pub fn read_token(&self) -> Result<Option<String>> {
        let read = |path: &Path| {
            Ok(Reloadable::open(vec![path.into()], Tokens::parse_for_client)?.get().to_string())
        };
        self.file().map(read).transpose()
    }

    /// Returns the token file. An empty path counts as unset.
    fn file(&self) -> Option<&Path> {
        self.token_file.as_deref().filter(|path| !path.as_os_str().is_empty())
    }
}

impl ClientArgs {
    /// Returns the options with which a recommended command reaches the same cluster, each after a space. It
    /// leaves out those that the environment supplies, as it does in a container.
    pub fn as_options(&self) -> String {
        self.settings().iter().map(|(option, _, value)| format!(" {option} {value}")).collect()
    }

    /// Returns what [`ClientArgs::as_options`] consists of.
    pub fn settings(&self) -> Vec<Setting> {
        let text_of = |path: &Option<PathBuf>| {
            path.as_deref().map(Path::to_string_lossy).unwrap_or_default().into_owned()
        };
        let mut settings = Vec::new();
        for (option, variable, value) in [
            ("--master", "CATSTORE_MASTER", self.master.join(",")),
            ("--token-file", "CATSTORE_TOKEN_FILE", text_of(&self.token.token_file)),
            ("--ca", "CATSTORE_CA", text_of(&self.token.ca)),
        ] {
            if !value.is_empty() && !std::env::var(variable).is_ok_and(|supplied| supplied == value) {
                settings.push((option, variable, text::shell_quote(&hide_credentials(&value))));
            }
        }
        settings
    }

    /// Returns whether `--master` names the cluster.
    pub fn has_address(&self) -> bool {
        !without_blanks(&self.master).is_empty()
    }

    /// Connects to the configured cluster.
    pub fn connect(&self) -> Result<Client> {
        connect(&self.master, &self.token)
    }

    /// Like [`ClientArgs::connect`], with a client that gives up on a request after `timeout`.
    pub fn connect_with_timeout(&self, timeout: Duration) -> Result<Client> {
        connect_with(&self.master, &self.token, |builder| builder.timeout(timeout))
    }

    /// Returns a client for the keys of `database`.
    pub fn connect_to(&self, database: &DatabaseArgs) -> Result<Client> {
        let client = self.connect()?;
        match &database.db {
            Some(text) => client.database(client.find_database(text)?),
            None => Ok(client),
        }
    }

    /// Returns the number in the cluster of a `database` that has passed [`parse_database`].
    pub fn find_database(&self, database: Option<&str>) -> Result<Option<u8>> {
        let Some(text) = database else { return Ok(None) };
        // A dry run must not need the cluster.
        match text.parse() {
            Ok(number) if !self.has_database_token()? => Ok(Some(number)),
            _ => self.connect()?.find_database(text).map(Some),
        }
    }

    /// Returns whether the token of these options is that of a database.
    pub fn has_database_token(&self) -> Result<bool> {
        let token = match DatabaseUrl::find(&self.master)? {
            Some(url) if url.token.is_some() => url.token,
            _ => self.token.read_token()?,
        };
        Ok(token.is_some_and(|token| is_database_token(token.as_bytes())))
    }

    /// Like [`ClientArgs::connect`], but gives slow addresses more time to reveal a second cluster. For commands
    /// that vouch for, copy or replace the whole store.
    pub fn connect_patiently(&self) -> Result<Client> {
        connect_with(&self.master, &self.token, |builder| builder.cross_check(PATIENT_CROSS_CHECK))
    }

    /// Like [`ClientArgs::connect_patiently`], but soon gives up on a node that cannot serve yet, and returns
    /// its reason.
    pub fn connect_promptly(&self) -> Result<Client> {
        const STARTUP_WAIT: Duration = Duration::from_secs(2);
        connect_with(&self.master, &self.token, |builder| {
            builder.cross_check(PATIENT_CROSS_CHECK).startup_wait(STARTUP_WAIT)
        })
    }
}

/// Connects to the cluster at `addresses`. The [`InstalledCluster`] supplies what is not given.
pub fn connect(addresses: &[String], auth: &AuthArgs) -> Result<Client> {
    connect_with(addresses, auth, |builder| builder)
}

fn connect_with(
    addresses: &[String],
    auth: &AuthArgs,
    configure: impl Fn(ClientBuilder) -> ClientBuilder,
) -> Result<Client> {
    let connect = |addresses: &[String], auth: &AuthArgs| configure(builder(addresses, auth)?).connect();
    let named = without_blanks(addresses);
    if let Some(url) = DatabaseUrl::find(&named)? {
        return configure(builder_for_url(url, auth)?).without_routing().connect();
    }
    match InstalledCluster::load() {
        Ok(Some(installed)) => installed.connect(&named, auth, connect),
        Err(error) if named.is_empty() && (*auth == AuthArgs::default() || is_malformed(&error)) => {
            Err(error)
        }
        // Whoever has settings of their own does not depend on the file.
        Ok(None) | Err(_) => connect(&named, auth),
    }
}

fn builder(addresses: &[String], auth: &AuthArgs) -> Result<ClientBuilder> {
    for path in auth.token_file.iter().chain(&auth.ca) {
        // The usual advice, to change the permissions, is meant for a node.
        if rustix::fs::access(path, rustix::fs::Access::READ_OK) == Err(rustix::io::Errno::ACCESS) {
            return Err(read_error(path, rustix::io::Errno::ACCESS.into()));
        }
    }
    let builder = Client::builder(&masters_or_default(addresses).join(","));
    Ok(builder.token(auth.read_token()?).ca_file(auth.ca.clone()).on_retry(output::set_status_line))
}

/// The token in `url` takes the place of any token file, so that a command has no more rights than the application.
fn builder_for_url(url: DatabaseUrl, given: &AuthArgs) -> Result<ClientBuilder> {
    let mut auth = given.clone();
    if url.has_tls && auth.ca.is_none() {
        auth.ca = InstalledCluster::load().ok().flatten().and_then(|installed| installed.auth.ca);
    }
    if url.has_tls && auth.ca.is_none() {
        return Err(Error::new(
            ErrorCode::Usage,
            "a rediss:// URL needs the certificate of the cluster's CA",
        )
        .hint("add --ca catstore-ca.pem"));
    }
    if url.token.is_none() {
        return builder(&[url.address], &auth);
    }
    auth.token_file = None;
    Ok(builder(&[url.address], &auth)?.token(url.token))
}

/// Explains why a command cannot read a file with settings or credentials.
pub fn read_error(path: &Path, cause: io::Error) -> Error {
    let is_denied = cause.kind() == io::ErrorKind::PermissionDenied;
    let error = Error::new(ErrorCode::Usage, format!("cannot read {}", path.display())).cause(cause);
    if is_denied { error.hint("run this command with sudo") } else { error }
}

fn is_malformed(error: &Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::InvalidData)
}

fn without_blanks(addresses: &[String]) -> Vec<String> {
    addresses.iter().filter(|text| !text.trim().is_empty()).cloned().collect()
}

/// Returns the non-empty `addresses`, or the default address if there are none.
pub fn masters_or_default(addresses: &[String]) -> Vec<String> {
    let explicit = without_blanks(addresses);
    if explicit.is_empty() { vec![DEFAULT_MASTER.to_owned()] } else { explicit }
}

pub fn parse_cluster_id(text: &str) -> Result<String, &'static str> {
    if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("expected the 32 hexadecimal digits that `catstore status` shows");
    }
    Ok(text.to_ascii_lowercase())
}

impl NodeArgs {
    /// Warns if `data` is a new default directory, and this `role` has run on another port. Its keys would
    /// seem to be gone.
    pub fn warn_of_other_stores(&self, role: &str, data: &Path) {
        let is_default = self.data.as_ref().is_none_or(|path| path.as_os_str().is_empty());
        if !is_default || data.exists() {
            return;
        }
        let Some(Ok(siblings)) = data.parent().map(std::fs::read_dir) else { return };
        let has_role =
            |entry: &std::fs::DirEntry| entry.file_name().to_string_lossy().starts_with(&format!("{role}-"));
        if let Some(other) = siblings.flatten().filter(has_role).map(|entry| entry.path()).min() {
            log::warn!(
                "creating a new, empty store in {}, because each port has its own directory; to use the \
                 earlier store, add --data {}",
                data.display(),
                other.display()
            );
        }
    }

    /// Builds the options of a node that has no role yet. `role` and `port` determine the default data directory.
    pub fn node_options(&self, role: &str, port: u16) -> Result<NodeOptions> {
        if self.cluster_id.is_some() && self.cluster_id == self.from_cluster {
            return Err(Error::new(ErrorCode::Usage, "--from-cluster creates a cluster with a new ID")
                .hint("omit --cluster-id until it exists"));
        }
        let explicit = self.data.clone().filter(|path| !path.as_os_str().is_empty());
        let data = explicit.or_else(|| default_data_dir(role, port)).ok_or_else(|| {
            Error::new(
                ErrorCode::Usage,
                "there is no default data directory when the port is 0 or the home directory is unknown",
            )
            .hint("specify one with --data DIR")
        })?;
        let data = std::path::absolute(&data).map_err(|error| {
            Error::new(ErrorCode::Usage, format!("invalid data directory {}", data.display())).cause(error)
        })?;
        let tls = match (&self.tls_cert, &self.tls_key, &self.token.ca) {
            (Some(certificate), Some(key), Some(ca)) => Some(NodeTls::open(certificate, key, ca)?),
            (None, None, None) => None,
            _ => {
                return Err(Error::new(
                    ErrorCode::Usage,
                    "TLS requires all of --tls-cert, --tls-key and --ca",
                ));
            }
        };
        Ok(NodeOptions {
            host: self.host.clone().unwrap_or_else(|| "127.0.0.1".to_owned()),
            port,
            data,
            advertise: self.advertise.as_deref().map(parse_advertised).transpose()?,
            shared_address: self.shared_address.as_deref().map(|text| parse_peer(text, port)).transpose()?,
            allow_hosts: self.allow_host.clone(),
            tokens: self.token.file().map(Tokens::open).transpose()?,
            tls,
            insecure: self.insecure,
            plaintext: self.plaintext,
            no_scripts: self.no_scripts,
            threads: self.threads.map(usize::from),
            cache: self.cache.unwrap_or_else(default_row_cache_size),
            transactions: self.transaction_limits()?,
            command_timeout: self.command_timeout,
            zone: self.zone.clone(),
            server_group: None,
            awaits_restore: false,
            sentinel: None,
            cluster_port: None,
            peers: Vec::new(),
            cluster_id: self.cluster_id.clone(),
            from_cluster: self.from_cluster.clone(),
            renamed_from: self.renamed_from.clone(),
            master: None,
            worker: None,
        })
    }

    fn transaction_limits(&self) -> Result<TransactionLimits> {
        let min = TransactionLimits::MIN_BYTES;
        let max = TransactionLimits::MAX_BYTES;
        let default = || (memory_limit() as u64 / 16).clamp(min, TransactionLimits::default().bytes);
        let bytes = self.max_transaction_size.map_or_else(default, |bytes| bytes as u64);
        let usage = |detail| Err(Error::new(ErrorCode::Usage, detail));
        if !(min..=max).contains(&bytes) {
            return usage("--max-transaction-size must be between 16MiB and 1GiB");
        }
        if !(1..=3600).contains(&self.max_transaction_time.as_secs()) {
            return usage("--max-transaction-time must be between 1s and 1h");
        }
        Ok(TransactionLimits { bytes, time: self.max_transaction_time })
    }
}

/// Parses the name of a zone, a group or a Sentinel service.
pub fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_name = (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_name {
        Ok(text.to_owned())
    } else {
        Err("expected 1 to 63 letters, digits, dots, dashes or underscores")
    }
}

/// Parses `--advertise`. A bare host name is returned unchanged; the node adds its listening port.
fn parse_advertised(text: &str) -> Result<String> {
    if has_port(text) { parse_address(text) } else { Ok(without_http(text).to_owned()) }
}

/// Returns whether an address is more than a host.
pub fn has_port(text: &str) -> bool {
    let text = without_http(text);
    text.bytes().all(|byte| byte.is_ascii_digit()) || text.contains(':') && !text.ends_with(']')
}

/// Parses the address of another server. `port` is the default port.
pub fn parse_peer(text: &str, port: u16) -> Result<String> {
    let text = without_http(text).to_ascii_lowercase();
    if has_port(&text) { parse_address(&text) } else { parse_address(&format!("{text}:{port}")) }
}

/// Returns the default data directory. There is none without a home directory, or for port 0, which selects a
/// different port on each start.
fn default_data_dir(role: &str, port: u16) -> Option<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let share = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")))?;
    (port > 0).then(|| share.join("catstore").join(format!("{role}-{port}")))
}

/// Parses a size in bytes, such as `1000`, `64MiB`, `8m` or `10MB`.
///
/// As in Docker and the JVM, a single-letter unit is binary: `m` and `MiB` are 2^20 bytes, and `MB` is 10^6.
pub fn parse_size(text: &str) -> Result<usize, String> {
    let text = text.trim();
    let config = parse_size::Config::new();
    let config = if text.ends_with(['b', 'B']) { config.with_decimal() } else { config.with_binary() };
    let bytes = config.parse_size(text).ok().and_then(|bytes| usize::try_from(bytes).ok());
    bytes.ok_or_else(|| "expected a size such as 1000, 64MiB or 8m".to_owned())
}

fn parse_command_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse(text)?;
    (1..=60).contains(&timeout.as_secs()).then_some(timeout).ok_or_else(|| "expected 1s to 60s".to_owned())
}

/// Checks that `text` is the number of a database, or could be the name of one.
pub fn parse_database(text: &str) -> Result<String> {
    if check_database_name(text).is_err() {
        find_database(&BTreeMap::new(), text)?;
    }
    Ok(text.to_owned())
}

/// Returns the raw bytes of an argument. Keys and values do not have to be UTF-8.
pub fn arg_bytes(arg: &OsStr) -> &[u8] {
    arg.as_bytes()
}

/// Guesses a content type from the file extension, or failing that, from whether `contents` is text.
///
/// `contents` may be the first [`SNIFF_LEN`] bytes of a value, and may then end in the middle of a character.
pub fn guess_content_type(path: &Path, contents: &[u8]) -> String {
    let end = match std::str::from_utf8(contents) {
        Err(error) if contents.len() >= SNIFF_LEN && error.error_len().is_none() => error.valid_up_to(),
        _ => contents.len(),
    };
    match http::content_type_of_path(path).as_str() {
        http::DEFAULT_CONTENT_TYPE if text::is_text(&contents[..end]) => http::TEXT_CONTENT_TYPE.to_owned(),
        content_type => content_type.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn token_file_must_contain_a_valid_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let args = AuthArgs { ca: None, token_file: Some(path.clone()) };
        assert_eq!(args.read_token().map_err(|error| error.code()), Err(ErrorCode::Usage));
        std::fs::write(&path, "secret\n").unwrap();
        assert_eq!(args.read_token().unwrap(), Some("secret".to_owned()));
        for invalid in [b" \n".as_slice(), b"a b", "é".as_bytes(), b"\xff"] {
            std::fs::write(&path, invalid).unwrap();
            assert_eq!(args.read_token().map_err(|error| error.code()), Err(ErrorCode::Usage));
        }
        assert_eq!(AuthArgs { ca: None, token_file: Some(PathBuf::new()) }.read_token().unwrap(), None);
        assert_eq!(AuthArgs { ca: None, token_file: None }.read_token().unwrap(), None);
    }

    #[test]
    fn advertised_address_may_omit_the_port() {
        assert_eq!(parse_advertised("box").unwrap(), "box");
        assert_eq!(parse_advertised("http://box:3001").unwrap(), "box:3001");
        assert!(parse_advertised("::1").is_err());
    }

    #[test]
    fn empty_addresses_fall_back_to_the_default_master() {
        assert_eq!(masters_or_default(&[String::new()]), [DEFAULT_MASTER]);
        assert_eq!(masters_or_default(&["3005".to_owned(), String::new()]), ["3005"]);
    }

    #[test]
    fn parses_binary_and_decimal_sizes() {
        for (text, expected) in [
            ("1000", 1000),
            ("64MiB", 64 << 20),
            ("8m", 8 << 20),
            ("8 M", 8 << 20),
            ("10kB", 10_000),
            ("1MB", 1_000_000),
            ("1.5m", 3 << 19),
            ("1GiB", 1 << 30),
            ("0", 0),
            ("7b", 7),
        ] {
            assert_eq!(parse_size(text), Ok(expected), "{text}");
        }
        for text in ["", "m", "-1", "1x", "99999999999999999999", "99999999999999999g", "1 m m"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn guesses_content_type_from_extension_then_contents() {
        assert_eq!(guess_content_type(Path::new("Cat.JPG"), b"x"), "image/jpeg");
        assert_eq!(guess_content_type(Path::new("cat"), b"x"), "text/plain; charset=utf-8");
        assert_eq!(guess_content_type(Path::new("cat"), b"\xff"), "application/octet-stream");
        assert_eq!(
            guess_content_type(Path::new(""), "é".repeat(SNIFF_LEN).as_bytes()),
            "text/plain; charset=utf-8"
        );
        let split = format!("x{}", "é".repeat(SNIFF_LEN / 2));
        assert_eq!(
            guess_content_type(Path::new(""), &split.as_bytes()[..SNIFF_LEN]),
            "text/plain; charset=utf-8"
        );
        assert_eq!(guess_content_type(Path::new(""), &split.as_bytes()[..10]), "application/octet-stream");
    }

    proptest! {
        #[test]
        fn parsers_never_panic(text: String) {
            let _ = parse_size(&text);
        }
    }
}
