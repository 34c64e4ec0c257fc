//! The private CA of `catstore token tls`, which lives in the directory of the token file.

use super::token::{SECRET_MODE, write_file};
use crate::cmd::installed::InstalledCluster;
use crate::cmd::keys::get;
use crate::cmd::options::read_error;
use crate::cmd::terminal::output;
use crate::error::{Error, ErrorCode, Result};
use crate::node::certificate_names;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use time::{Duration, OffsetDateTime};

const BUNDLE_FILE: &str = "catstore-ca.pem";
const KEY_FILE: &str = "catstore-ca.key";
const PUBLIC_MODE: u32 = 0o644;
/// Starts a line after the key with a name for every certificate. The key is the one file that an issuer is
/// sure to have.
const SHARED_NAME: &str = "Shared name: ";
/// A certificate lists these after its own name, and before the shared ones.
const LOOPBACK: [&str; 2] = ["localhost", "127.0.0.1"];

/// A request for one certificate for each of `hosts`.
pub struct Request<'a> {
    pub token_file: &'a Path,
    pub hosts: &'a [String],
    pub added_names: &'a [String],
    pub dropped_names: &'a [String],
    /// Creates a CA and appends it to the bundle, so that the certificates of both are valid during a rotation.
    pub new_ca: bool,
    /// How long the certificates are valid.
    pub days: u16,
}

/// A file to be written.
struct Output {
    path: PathBuf,
    text: String,
    mode: u32,
}

impl Request<'_> {
    fn path(&self, name: &str) -> PathBuf {
        self.token_file.with_file_name(name)
    }

    /// Returns a file which shows that the cluster already has a CA.
    pub fn sign_of_ca(&self) -> Option<PathBuf> {
        let mut paths = vec![self.path(BUNDLE_FILE), self.path(KEY_FILE)];
        paths.extend(self.hosts.iter().map(|host| self.path(&format!("{host}.pem"))));
        paths.extend(InstalledCluster::load().ok().flatten().and_then(|cluster| cluster.auth.ca));
        paths.into_iter().find(|path| path.exists())
    }

    /// Issues the certificates. Each keeps the names of the one that it replaces.
    pub fn issue(&self) -> Result<()> {
        let old_key = self.read(KEY_FILE)?;
        let old_bundle = self.read(BUNDLE_FILE)?;
        let is_new = self.new_ca || self.sign_of_ca().is_none();
        let signer =
            if is_new { KeyPair::generate().map_err(failed)? } else { self.signer(&old_key, &old_bundle)? };

        // Without the old key, only the certificates know the shared names.
        let mut shared: Vec<String> =
            old_key.lines().filter_map(|line| line.strip_prefix(SHARED_NAME)).map(str::to_owned).collect();
        if old_key.is_empty() {
            for host in self.hosts {
                shared
                    .extend(self.names_of(host)?.into_iter().skip_while(|name| name != LOOPBACK[1]).skip(1));
            }
        }
        shared.extend_from_slice(self.added_names);
        let shared = self.tidy(shared);

        let mut files = Vec::new();
        if is_new || old_bundle.is_empty() {
            let certificate = ca_params(&signer).self_signed(&signer).map_err(failed)?.pem();
            let text = format!("{}\n{certificate}", old_bundle.trim_end()).trim_start().to_owned();
            files.push(Output { path: self.path(BUNDLE_FILE), text, mode: PUBLIC_MODE });
        }
        let mut text = signer.serialize_pem();
        text.extend(shared.iter().map(|name| format!("{SHARED_NAME}{name}\n")));
        if text != old_key {
            files.push(Output { path: self.path(KEY_FILE), text, mode: SECRET_MODE });
        }
        let issuer = Issuer::new(ca_params(&signer), signer);
        let mut summary = Vec::new();
        for host in self.hosts {
            let mut names = vec![host.clone()];
            names.extend(LOOPBACK.map(str::to_owned));
            names.extend_from_slice(&shared);
            names.extend(self.names_of(host)?);
            let mut names = self.tidy(names);
            // The name that the others drop may be this host's own.
            if names.first() != Some(host) {
                names.insert(0, host.clone());
            }
            summary.push(format!("{host}.pem and {host}.key are valid for {}", names.join(", ")));
            files.extend(self.sign(host, names, &issuer)?);
        }

        write_all(&files)?;
        if is_new {
            output::eprint_line(format!(
                "created a new CA; every node and client needs {} before it accepts these certificates",
                self.path(BUNDLE_FILE).display()
            ));
        }
        output::eprint_if_terminal(summary.join("\n"));
        Ok(())
    }

    /// Returns the key of the existing CA, given the contents of its files.
    fn signer(&self, key: &str, bundle: &str) -> Result<KeyPair> {
        let refusal = |problem: &str| {
            Error::new(ErrorCode::Conflict, format!("{} {problem}", self.path(KEY_FILE).display())).hint(
                "run this command in the directory that has the CA's key; to replace the CA on every node \
                 and client, add --new-ca",
            )
        };
        if key.is_empty() {
            let sign = self.sign_of_ca().unwrap_or_default();
            return Err(refusal(&format!("is missing, but {} shows that a CA exists", sign.display())));
        }
        let signer = KeyPair::from_pem(key).map_err(|_| refusal("is not a valid key"))?;
        let mut trusted = CertificateDer::pem_slice_iter(bundle.as_bytes()).flatten();
        if !bundle.is_empty()
            && !trusted.any(|ca| memchr::memmem::find(&ca, signer.public_key_raw()).is_some())
        {
            return Err(refusal(&format!("belongs to no CA in {BUNDLE_FILE}")));
        }
        Ok(signer)
    }

    fn sign(&self, host: &str, names: Vec<String>, issuer: &Issuer<'_, KeyPair>) -> Result<[Output; 2]> {
        let mut params =
            with_validity(CertificateParams::new(names).map_err(failed)?, host, self.days.into());
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, issuer).map_err(failed)?;
        Ok([
            Output { path: self.path(&format!("{host}.key")), text: key.serialize_pem(), mode: SECRET_MODE },
            Output { path: self.path(&format!("{host}.pem")), text: certificate.pem(), mode: PUBLIC_MODE },
        ])
    }

    /// Removes repeated and dropped names.
    fn tidy(&self, mut names: Vec<String>) -> Vec<String> {
        let mut seen: BTreeSet<String> =
            self.dropped_names.iter().map(|name| name.to_ascii_lowercase()).collect();
        names.retain(|name| seen.insert(name.to_ascii_lowercase()));
        names
    }

    fn names_of(&self, host: &str) -> Result<Vec<String>> {
        Ok(certificate_names::from_pem(&self.read(&format!("{host}.pem"))?))
    }

    /// Reads a file. One that does not exist is empty.
    fn read(&self, name: &str) -> Result<String> {
        let path = self.path(name);
        match crate::reload::read_text(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            result => result.map_err(|error| read_error(&path, error)),
        }
    }
}

/// Checks the permissions first, so that no key is replaced without its certificate.
fn write_all(files: &[Output]) -> Result<()> {
    for file in files.iter().filter(|file| file.path.exists()) {
        OpenOptions::new().write(true).open(&file.path).map_err(get::write_error(&file.path))?;
    }
    for file in files {
        write_file(&file.path, &file.text, file.mode, false)?;
    }
    Ok(())
}

fn failed(error: rcgen::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot issue a certificate").cause(error)
}

/// Returns the CA's parameters. Its name is derived from its key, so the key alone is enough to issue more
/// certificates.
fn ca_params(key: &KeyPair) -> CertificateParams {
    let name = format!("catstore CA {}", &blake3::hash(key.public_key_raw()).to_hex()[..16]);
    let mut params = with_validity(CertificateParams::default(), &name, 7300);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    params
}

/// Sets the common name and a validity period of `days` days, starting yesterday to allow for clock skew.
fn with_validity(mut params: CertificateParams, name: &str, days: i64) -> CertificateParams {
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - Duration::DAY;
    params.not_after = params.not_before + Duration::days(days);
    params
}
