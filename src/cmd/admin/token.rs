//! `catstore token`: creates and extends token files, and issues certificates from a private CA.

use super::authority::Request;
use crate::api::TokenSecret;
use crate::cmd::keys::get;
use crate::cmd::terminal::output;
use crate::error::{Error, ErrorCode, Result};
use crate::node::tokens::{NAME_FIELD, new_token, parse_name};
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub(super) const SECRET_MODE: u32 = 0o600;

/// Arguments of `catstore token`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Token file of the cluster; created with one admin token if it does not exist
    #[arg(value_name = "FILE", default_value = "catstore-token")]
    file: PathBuf,
    /// Add a token with this role and print it in the format of a client token file
    #[arg(long, value_name = "ROLE", value_parser = ["monitor", "read", "write", "admin"])]
    role: Option<String>,
    /// Name of the new token in CLIENT LIST, top, the slow log and audit lines
    #[arg(long, value_name = "NAME", requires = "role", value_parser = parse_name)]
    name: Option<String>,
    /// Write the token to a new file with mode 0600 instead of printing it
    #[arg(short, long, value_name = "CLIENT_FILE", requires = "role")]
    output: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create or renew certificates, which the CA in catstore-ca.pem signs
    ///
    /// The first run also creates the CA, and a token file with one admin token.
    Tls(TlsArgs),
    /// Print a new token for `catstore database apply --tokens`. This needs no cluster
    Database,
}

/// Arguments of `catstore token tls`.
#[derive(Debug, clap::Args)]
struct TlsArgs {
    /// Host names or IP addresses. Each gets NAME.pem and NAME.key
    #[arg(value_name = "NAME,…", required = true, value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<String>,
    /// Token file of the cluster. The CA and the certificates are next to it
    #[arg(long, value_name = "FILE", default_value = "catstore-token")]
    file: PathBuf,
    /// Add these names to every certificate, now and later: a name that all nodes share, or a wildcard such
    /// as *.db.example.com
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = parse_shared_name)]
    san: Vec<String>,
    /// Remove names that --san has added. Otherwise, a renewed certificate keeps all its names
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = parse_shared_name)]
    drop_san: Vec<String>,
    /// Replace catstore-ca.key with a new CA, and add that to catstore-ca.pem. Install that file on every
    /// node and client before the new certificates
    #[arg(long)]
    new_ca: bool,
    /// Days for which the certificates are valid. Apple's platforms accept at most 825
    #[arg(long, value_name = "N", default_value = "800", value_parser = clap::value_parser!(u16).range(2..=7300))]
    days: u16,
}

impl TlsArgs {
    fn run(self) -> Result<()> {
        let request = Request {
            token_file: &self.file,
            hosts: &self.hosts,
            added_names: &self.san,
            dropped_names: &self.drop_san,
            new_ca: self.new_ca,
            days: self.days,
        };
        // A cluster that has a CA also has its admin token, even if that is not here.
        let has_cluster = self.new_ca || request.sign_of_ca().is_some();
        request.issue()?;
        if has_cluster {
            return Ok(());
        }
        if !self.file.exists() {
            create_token_file(&self.file)?;
        }
        print_path(&self.file)
    }
}

impl Args {
    /// Creates the requested tokens or certificates.
    pub fn run(self) -> Result<()> {
        match self.verb {
            Some(Verb::Tls(args)) => return args.run(),
            Some(Verb::Database) => {
                output::restrict_redirected_stdout();
                return output::write(format!("{}\n", TokenSecret::random()?.token()).as_bytes());
            }
            None => {}
        }
        let Some(role) = &self.role else {
            if self.file.exists() {
                let detail = format!("{} already exists", self.file.display());
                return Err(
                    Error::new(ErrorCode::Conflict, detail).hint("use it, or add a token with --role")
                );
            }
            create_token_file(&self.file)?;
            return print_path(&self.file);
        };
        if !self.file.exists() {
            let request = Request {
                token_file: &self.file,
                hosts: &[],
                added_names: &[],
                dropped_names: &[],
                new_ca: false,
                days: 0,
            };
            if request.sign_of_ca().is_some() {
                return Err(Error::new(ErrorCode::Usage, format!("{} does not exist", self.file.display()))
                    .hint("name the cluster's token file as the first argument, or run this command in its directory"));
            }
            create_token_file(&self.file)?;
        }
        let name = self.name.map(|name| format!(" {NAME_FIELD}{name}")).unwrap_or_default();
        let line = format!("{role} {}{name}\n", new_token()?);
        // Prepare the destination first, so that a failure does not leave an unused token in the token file.
        match &self.output {
            Some(path) if path.exists() => {
                let detail = format!("{} exists, so no token was created", path.display());
                return Err(
                    Error::new(ErrorCode::Io, detail).hint("keep using it, or choose another --output")
                );
            }
            Some(path) => {
                let created = OpenOptions::new().write(true).create_new(true).mode(SECRET_MODE).open(path);
                created.map_err(get::write_error(path))?;
            }
            None => output::restrict_redirected_stdout(),
        }
        write_file(&self.file, &line, SECRET_MODE, true)?;
        match &self.output {
            Some(path) => write_file(path, &line, SECRET_MODE, false),
            None => output::write(line.as_bytes()),
        }
    }
}

fn create_token_file(path: &Path) -> Result<()> {
    write_file(path, &format!("{}\n", new_token()?), SECRET_MODE, true)
}

fn print_path(token_file: &Path) -> Result<()> {
    output::eprint_if_terminal(
        "pass this file to nodes and clients with --token-file or $CATSTORE_TOKEN_FILE:",
    );
    let path = std::path::absolute(token_file).unwrap_or_else(|_| token_file.to_owned());
    output::write(format!("{}\n", path.display()).as_bytes())
}

fn parse_host(name: &str) -> Result<String, &'static str> {
    let is_host = rustls::pki_types::ServerName::try_from(name).is_ok() && name != "catstore-ca";
    if is_host { Ok(name.to_owned()) } else { Err("expected a host name or IP address without a port") }
}

fn parse_shared_name(name: &str) -> Result<String, &'static str> {
    match name.strip_prefix("*.") {
        // TLS clients reject a wildcard that covers a whole top-level domain.
        Some(domain) if !domain.contains('.') => {
            Err("a wildcard needs two labels after it, as in *.example.com")
        }
        domain => parse_host(domain.unwrap_or(name)).map(|_| name.to_owned()),
    }
}

/// Writes or appends `lines` to a file and syncs it. An existing file keeps its owner and its group, but a secret
/// that every user could read becomes private.
pub(super) fn write_file(path: &Path, lines: &str, mode: u32, should_append: bool) -> Result<()> {
    let earlier = if should_append { fs::read(path).unwrap_or_default() } else { Vec::new() };
    if earlier.contains(&0) {
        let detail = format!("cannot add to {}, which is in UTF-16", path.display());
        return Err(Error::new(ErrorCode::Usage, detail).hint("save it as UTF-8"));
    }
    let lacks_newline = earlier.last().is_some_and(|last| *last != b'\n');
    let lines = if lacks_newline { &format!("\n{lines}") } else { lines };
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .append(should_append)
        .truncate(false)
        .mode(mode)
        .open(path);
    let written = file.and_then(|mut file| {
        let current = file.metadata()?.permissions().mode();
        if mode == SECRET_MODE && current & 0o007 != 0 {
            file.set_permissions(fs::Permissions::from_mode(current & 0o700))?;
        }
        file.write_all(lines.as_bytes())?;
        // Truncating first would lose the CA's key if the disk is full.
        if !should_append {
            file.set_len(lines.len() as u64)?;
        }
        file.sync_all()
    });
    written.map_err(get::write_error(path))
}
