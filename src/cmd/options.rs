//! Options that several subcommands share: where the cluster is, the token, and what every node is told. And words of the command line
//! that are more than text: sizes, times, keys.

use super::{output, text};
use crate::client::{Client, parse_address};
use crate::error::{Error, ErrorCode, Result};
use crate::reload::Reloadable;
use crate::server::{NodeOptions, NodeTls, Tokens, params};
use crate::system::default_row_cache_size;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where a cluster is looked for if nobody says otherwise.
pub const DEFAULT_MASTER: &str = "127.0.0.1:3000";
/// So much of a value is looked at to guess its content type.
pub const SNIFF_LEN: usize = 4096;

/// The token file and the certificate authority, on every subcommand that talks or listens.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct AuthArgs {
    /// The file of tokens; the first one of the highest role is sent
    #[arg(long, value_name = "FILE", env = "CATSTORE_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Speaks TLS, and believes the certificate authorities in this PEM file
    #[arg(long, value_name = "FILE", env = "CATSTORE_CA")]
    pub ca: Option<PathBuf>,
}

/// What every client command takes.
#[derive(Debug, Clone, clap::Args)]
pub struct ClientArgs {
    /// Where the cluster is: any of its nodes, several with commas
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', env = "CATSTORE_MASTER", default_value = DEFAULT_MASTER)]
    pub master: Vec<String>,
    /// The token.
    #[command(flatten)]
    pub token: AuthArgs,
}

/// What every node takes.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Node options")]
pub struct NodeArgs {
    /// The address to listen on
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1")]
    pub host: String,
    /// The data folder [default: ${XDG_DATA_HOME:-~/.local/share}/catstore/ROLE-PORT]
    #[arg(long, value_name = "DIR", env = "CATSTORE_DATA")]
    pub data: Option<PathBuf>,
    /// The address that others reach this node by
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// A name that requests may carry as their host, beside this node's own; may be repeated
    #[arg(long, value_name = "NAME")]
    pub allow_host: Vec<String>,
    /// The token.
    #[command(flatten)]
    pub token: AuthArgs,
    /// This node's certificate as PEM: then it speaks nothing but TLS. A new one is taken without a restart
    #[arg(long, value_name = "FILE", env = "CATSTORE_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// The key of the certificate, as PEM
    #[arg(long, value_name = "FILE", env = "CATSTORE_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// Listens beyond this machine without a token
    #[arg(long, conflicts_with = "token_file")]
    pub insecure: bool,
    /// HTTP threads [default: one for each core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=512))]
    pub threads: Option<u16>,
    /// Memory for what was read or written lately [default: an eighth of the machine's or control group's, 4 GiB at most]
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    pub cache: Option<usize>,
}

impl AuthArgs {
    /// Reads the token, if a file is named.
    pub fn read_token(&self) -> Result<Option<String>> {
        let read = |path: &Path| {
            Ok(Reloadable::open(vec![path.into()], Tokens::parse_for_client)?.get().to_string())
        };
        self.file().map(read).transpose()
    }

    /// An empty variable names no file.
    fn file(&self) -> Option<&Path> {
        self.token_file.as_deref().filter(|path| !path.as_os_str().is_empty())
    }
}

impl ClientArgs {
    /// The client of the cluster that the options name.
    pub fn connect(&self) -> Result<Client> {
        connect(&self.master, &self.token)
    }
}

/// A client of the cluster at `addresses`; empty ones are skipped, and no address means the default one.
pub fn connect(addresses: &[String], token: &AuthArgs) -> Result<Client> {
    let builder = Client::builder(&masters_or_default(addresses).join(","));
    builder.token(token.read_token()?).ca(token.ca.clone()).on_retry(output::set_status_line).connect()
}

/// The addresses that were named, or the default one.
pub fn masters_or_default(addresses: &[String]) -> Vec<String> {
    let named: Vec<String> = addresses.iter().filter(|text| !text.trim().is_empty()).cloned().collect();
    if named.is_empty() { vec![DEFAULT_MASTER.to_owned()] } else { named }
}

impl NodeArgs {
    /// The options of a node in the role `role` on `port`.
    pub fn node_options(&self, role: &str, port: u16) -> Result<NodeOptions> {
        let named = self.data.clone().filter(|path| !path.as_os_str().is_empty());
        let data = named.or_else(|| default_data(role, port)).ok_or_else(|| {
            Error::new(ErrorCode::Usage, "the port, or the lack of a home folder, names no data folder")
                .hint("name one with --data DIR")
        })?;
        let data = std::path::absolute(&data).map_err(|error| {
            Error::new(ErrorCode::Usage, format!("{} is not a folder", data.display())).cause(error)
        })?;
        let tls = match (&self.tls_cert, &self.tls_key, &self.token.ca) {
            (Some(certificate), Some(key), Some(ca)) => Some(NodeTls::open(certificate, key, ca)?),
            (None, None, None) => None,
            _ => {
                return Err(Error::new(
                    ErrorCode::Usage,
                    "for TLS a node needs --tls-cert, --tls-key and --ca",
                ));
            }
        };
        Ok(NodeOptions {
            host: self.host.clone(),
            port,
            data,
            advertise: self.advertise.as_deref().map(advertised).transpose()?,
            allow_hosts: self.allow_host.clone(),
            tokens: self.token.file().map(Tokens::of_node).transpose()?,
            tls,
            insecure: self.insecure,
            threads: self.threads.map(usize::from),
            cache: self.cache.unwrap_or_else(default_row_cache_size),
        })
    }
}

/// An address to advertise may leave its port out: then it is the port that the node listens on.
fn advertised(text: &str) -> Result<String> {
    let is_address = text.contains(':') || text.bytes().all(|byte| byte.is_ascii_digit());
    if is_address { parse_address(text) } else { Ok(text.to_owned()) }
}

/// None for port 0, which takes another port at each start, and where there is no home folder.
fn default_data(role: &str, port: u16) -> Option<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let share = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")))?;
    (port > 0).then(|| share.join("catstore").join(format!("{role}-{port}")))
}

/// A size in bytes: `1000`, `64MiB`, `8m`, `10MB`. One letter, or a letter with `iB`, counts in 1024; with `B` in 1000.
pub fn parse_size(text: &str) -> Result<usize, String> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor: Option<usize> = match unit.trim_start() {
        "" | "b" => Some(1),
        "k" | "kib" => Some(1 << 10),
        "m" | "mib" => Some(1 << 20),
        "g" | "gib" => Some(1 << 30),
        "t" | "tib" => Some(1 << 40),
        "kb" => Some(1000),
        "mb" => Some(1_000_000),
        "gb" => Some(1_000_000_000),
        "tb" => Some(1_000_000_000_000),
        _ => None,
    };
    let bytes = factor.and_then(|factor| number.parse::<usize>().ok()?.checked_mul(factor));
    bytes.ok_or_else(|| format!("{text:?} is no number of bytes; write 1000, 64MiB or 8m"))
}

/// A time: `60s`, `500ms`, `5m`, `2h`, `1d`, or plain seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    params::parse_ttl(text).map(Duration::from_millis).map_err(|error| error.to_string())
}

/// The bytes of a word: keys and values need not be UTF-8.
pub fn arg_bytes(word: &OsStr) -> &[u8] {
    word.as_bytes()
}

/// The content type that the name of a file suggests, else its first bytes: text if they can be. [`GLANCE`] bytes may end within a
/// character.
pub fn guess_content_type(path: &Path, contents: &[u8]) -> &'static str {
    let cut = match std::str::from_utf8(contents) {
        Err(error) if contents.len() >= SNIFF_LEN && error.error_len().is_none() => error.valid_up_to(),
        _ => contents.len(),
    };
    match params::content_type_of_path(path) {
        params::UNKNOWN if text::is_text(&contents[..cut]) => params::TEXT,
        named => named,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn token_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let args = AuthArgs { ca: None, token_file: Some(path.clone()) };
        assert_eq!(args.read_token().map_err(|error| error.code()), Err(ErrorCode::Usage));
        std::fs::write(&path, "secret\n").unwrap();
        assert_eq!(args.read_token().unwrap(), Some("secret".to_owned()));
        for wrong in [b" \n".as_slice(), b"a b", "é".as_bytes(), b"\xff"] {
            std::fs::write(&path, wrong).unwrap();
            assert_eq!(args.read_token().map_err(|error| error.code()), Err(ErrorCode::Usage));
        }
        assert_eq!(AuthArgs { ca: None, token_file: Some(PathBuf::new()) }.read_token().unwrap(), None);
        assert_eq!(AuthArgs { ca: None, token_file: None }.read_token().unwrap(), None);
    }

    #[test]
    fn advertised_addresses_may_leave_their_port_out() {
        assert_eq!(advertised("box").unwrap(), "box");
        assert_eq!(advertised("http://box:3001").unwrap(), "box:3001");
        assert!(advertised("::1").is_err());
    }

    #[test]
    fn the_default_master_stands_in_for_nothing() {
        assert_eq!(masters_or_default(&[String::new()]), [DEFAULT_MASTER]);
        assert_eq!(masters_or_default(&["3005".to_owned(), String::new()]), ["3005"]);
    }

    #[test]
    fn sizes() {
        for (text, expected) in [
            ("1000", 1000),
            ("64MiB", 64 << 20),
            ("8m", 8 << 20),
            ("8 M", 8 << 20),
            ("10kB", 10_000),
            ("1GiB", 1 << 30),
            ("0", 0),
            ("7b", 7),
        ] {
            assert_eq!(parse_size(text), Ok(expected), "{text}");
        }
        for text in ["", "m", "-1", "1.5m", "1x", "99999999999999999999", "99999999999999999g", "1 m m"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times() {
        for (text, expected) in
            [("60s", 60_000), ("60", 60_000), ("500ms", 500), ("5m", 300_000), ("2h", 7_200_000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(expected)), "{text}");
        }
        for text in ["", "s", "-1s", "0", "0ms", "1w", "99999999999999999999s", "999999999999999999d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn content_types() {
        assert_eq!(guess_content_type(Path::new("Cat.JPG"), b"x"), "image/jpeg");
        assert_eq!(guess_content_type(Path::new("cat"), b"x"), "text/plain; charset=utf-8");
        assert_eq!(guess_content_type(Path::new("cat"), b"\xff"), "application/octet-stream");
        assert_eq!(
            guess_content_type(Path::new(""), "é".repeat(SNIFF_LEN).as_bytes()),
            "text/plain; charset=utf-8"
        );
        let cut = format!("x{}", "é".repeat(SNIFF_LEN / 2));
        assert_eq!(
            guess_content_type(Path::new(""), &cut.as_bytes()[..SNIFF_LEN]),
            "text/plain; charset=utf-8"
        );
        assert_eq!(guess_content_type(Path::new(""), &cut.as_bytes()[..10]), "application/octet-stream");
    }

    proptest! {
        #[test]
        fn nothing_panics(text: String) {
            let _ = (parse_size(&text), parse_duration(&text));
        }
    }
}
