//! `catstore token`: makes a token file, adds tokens to it, and makes certificates for a cluster of one's own.

use super::options::arg_bytes;
use super::{get, output};
use crate::error::{Error, ErrorCode, Result};
use crate::server::params::encode;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use time::{Duration, OffsetDateTime};

/// The modes of files: for their owner alone, and for everybody.
const SECRET: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// Arguments of `catstore token`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The token file; it is made, with one token of the role admin, if it is not there
    #[arg(value_name = "FILE", default_value = "catstore-token")]
    file: PathBuf,
    /// Adds a token of this role, and prints its line: that is a token file for a client
    #[arg(long, value_name = "ROLE", value_parser = ["read", "write", "admin"])]
    role: Option<String>,
    /// The new token is only for keys that begin with this
    #[arg(long = "for", value_name = "PREFIX", requires = "role")]
    prefix: Option<OsString>,
    /// Makes or renews NAME.pem and NAME.key beside FILE, for each host name or IP address; their authority is catstore-ca.pem
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', conflicts_with = "role", value_parser = host)]
    tls: Vec<String>,
}

impl Args {
    /// Makes what was asked for.
    pub fn run(self) -> Result<()> {
        let is_admin = self.role.as_deref() == Some("admin");
        if self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty() || is_admin) {
            return Err(Error::new(ErrorCode::Usage, "--for needs a prefix, and the role read or write"));
        }
        if !self.file.exists() {
            write(&self.file, &format!("{}\n", new_token()?), SECRET, true)?;
        } else if self.role.is_none() && self.tls.is_empty() {
            let detail = format!("{} is there already", self.file.display());
            return Err(Error::new(ErrorCode::Conflict, detail).hint("use it, or add a token with --role"));
        }
        let Some(role) = &self.role else {
            self.tls.iter().try_for_each(|name| issue(&self.file, name))?;
            output::eprint_if_terminal(
                "give nodes and commands the token file by --token-file or $CATSTORE_TOKEN_FILE:",
            );
            let path = std::path::absolute(&self.file).unwrap_or(self.file);
            return output::write(format!("{}\n", path.display()).as_bytes());
        };
        let prefix = self.prefix.map(|prefix| format!(" {}", encode(arg_bytes(&prefix)).replace("%2F", "/")));
        let line = format!("{role} {}{}\n", new_token()?, prefix.unwrap_or_default());
        write(&self.file, &line, SECRET, true)?;
        output::write(line.as_bytes())
    }
}

fn host(name: &str) -> Result<String, &'static str> {
    let is_host = rustls::pki_types::ServerName::try_from(name).is_ok() && name != "catstore-ca";
    if is_host { Ok(name.to_owned()) } else { Err("give a host name or an IP address, without a port") }
}

fn new_token() -> Result<String> {
    let mut random = [0; 32];
    getrandom::fill(&mut random)
        .map_err(|_| Error::new(ErrorCode::Io, "the system gives no random bytes"))?;
    Ok(random.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Makes a certificate for `name` and for the machine itself, beside `file`. Where the authority's key is missing a new authority is
/// made and joins those of its file, so that certificates of both are good while they are exchanged.
fn issue(file: &Path, name: &str) -> Result<()> {
    let failed =
        |error| Error::new(ErrorCode::Io, "no certificate can be made by catstore-ca.key").cause(error);
    let [ca_pem, ca_key, pem, key] =
        ["catstore-ca.pem", "catstore-ca.key", &format!("{name}.pem"), &format!("{name}.key")]
            .map(|name| file.with_file_name(name));
    if !ca_key.exists() {
        let signer = KeyPair::generate().map_err(failed)?;
        write(&ca_pem, &authority(&signer).self_signed(&signer).map_err(failed)?.pem(), PUBLIC, true)?;
        write(&ca_key, &signer.serialize_pem(), SECRET, false)?;
    }
    let signer = KeyPair::from_pem(&fs::read_to_string(&ca_key).unwrap_or_default()).map_err(failed)?;
    let names =
        CertificateParams::new([name, "localhost", "127.0.0.1"].map(str::to_owned)).map_err(failed)?;
    // Apple's systems refuse a server's certificate of more than 825 days.
    let (mut params, own) = (valid(names, name, 800), KeyPair::generate().map_err(failed)?);
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(&own, &Issuer::new(authority(&signer), signer)).map_err(failed)?;
    write(&key, &own.serialize_pem(), SECRET, false)?;
    write(&pem, &certificate.pem(), PUBLIC, false)?;
    let [pem, key, ca] = [&pem, &key, &ca_pem].map(|path| path.display());
    output::eprint_if_terminal(format!(
        "on {name}: --advertise {name} --tls-cert {pem} --tls-key {key} --ca {ca}"
    ));
    Ok(())
}

/// An authority is named after its key, so that the key alone is enough to sign again.
fn authority(key: &KeyPair) -> CertificateParams {
    let name = format!("catstore CA {}", &blake3::hash(key.public_key_raw()).to_hex()[..16]);
    let mut params = valid(CertificateParams::default(), &name, 7300);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    params
}

/// Good from yesterday, because clocks differ, for so many days.
fn valid(mut params: CertificateParams, name: &str, days: i64) -> CertificateParams {
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - Duration::DAY;
    params.not_after = params.not_before + Duration::days(days);
    params
}

/// Writes lines to a file, behind those that it has if it `appends`. A file that is there keeps its owner and mode.
fn write(path: &Path, lines: &str, mode: u32, appends: bool) -> Result<()> {
    let is_unended = appends && fs::read(path).is_ok_and(|text| !text.ends_with(b"\n"));
    let lines = if is_unended { &format!("\n{lines}") } else { lines };
    let file =
        OpenOptions::new().write(true).create(true).append(appends).truncate(!appends).mode(mode).open(path);
    file.and_then(|mut file| file.write_all(lines.as_bytes()).and(file.sync_all()))
        .map_err(get::write_error(path))
}
