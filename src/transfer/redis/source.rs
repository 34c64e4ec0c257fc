//! The address and the credentials of the server that is imported.

use super::certificates::SourceVerifier;
use super::connection::{Connection, IO_TIMEOUT, Reply};
use crate::client::parse_address;
use crate::encoding::redis_url::RedisUrl;
use crate::error::{Error, ErrorCode, Result};
use crate::reload::read_text;
use crate::tls::{CaBundle, crypto_provider};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

const DEFAULT_PORT: u16 = 6379;

/// A Redis server. It does not implement `Debug`, because it holds a password.
#[derive(Clone)]
pub struct RedisServer {
    /// `host:port`.
    pub address: String,
    /// The database that the URL names.
    pub database: Option<u8>,
    tls: Option<Arc<ClientConfig>>,
    user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
}

impl RedisServer {
    /// Parses a URL, which takes precedence over `default_password`. If it asks for TLS, `ca` is read, and the
    /// certificate and the key of the `identity`. Errors never include `url`, because it may contain a password.
    pub fn parse(
        url: &str,
        default_password: Option<&[u8]>,
        ca: &Path,
        identity: Option<(&Path, &Path)>,
    ) -> Result<RedisServer> {
        let invalid = |reason: &str| {
            Error::new(ErrorCode::Usage, format!("invalid Redis URL: {reason}"))
                .hint("use redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]")
        };
        let RedisUrl { address, has_tls, mut user, password, database } =
            RedisUrl::parse(url, DEFAULT_PORT).map_err(invalid)?;
        let address = parse_address(&address).map_err(|_| invalid("its host or its port is invalid"))?;
        let password = password.or(default_password.map(<[u8]>::to_vec)).or_else(|| {
            // As in `redis-cli`, `USER:@` is a user without a password, and `WORD@` a password.
            if url.contains(":@") { user.as_ref().map(|_| Vec::new()) } else { user.take() }
        });
        let tls = has_tls.then(|| tls_config(ca, identity)).transpose()?;
        Ok(RedisServer { address, database, tls, user, password })
    }

    /// Returns the command that cuts over from this source, for a message. It leaves the credentials out.
    pub fn describe_cut_over(&self) -> String {
        let scheme = if self.tls.is_some() { "rediss" } else { "redis" };
        let database = self.database.map(|number| format!("/{number}")).unwrap_or_default();
        let has_credentials = self.password.is_some() || self.tls.is_some();
        let reminder = if has_credentials { " and the same credentials" } else { "" };
        format!("`catstore import cut-over {scheme}://{}{database}`{reminder}", self.address)
    }

    /// Connects and logs in.
    pub fn connect(&self) -> Result<RedisClient> {
        let connection = Connection::open(&self.address, self.tls.clone());
        let mut session = RedisClient {
            connection: connection.map_err(|error| unreachable(&self.address, error))?,
            address: self.address.clone(),
        };
        let login: Vec<&[u8]> = match &self.password {
            Some(password) => {
                [&b"AUTH"[..]].into_iter().chain(self.user.as_deref()).chain([&password[..]]).collect()
            }
            None => vec![b"PING"],
        };
        let greeted = session.call(&login).map_err(|error| match self.tls {
            Some(_) => error.hint("if it requires a client certificate, add --source-cert and --source-key"),
            None => error.hint("if this port uses TLS, the URL starts with rediss://"),
        });
        match greeted? {
            Err(reason) if self.password.is_some() || reason.starts_with("NOAUTH") => Err(Error::new(
                ErrorCode::Unauthorized,
                format!("cannot log in to {}: {reason}", self.address),
            )
            .hint("put the user and the password into the URL, or the password into $REDISCLI_AUTH")),
            _ => Ok(session),
        }
    }
}

fn tls_config(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Arc<ClientConfig>> {
    let bundle = CaBundle::open(ca)?;
    let mut config = bundle.client_config();
    let read = |path: &Path| read_text(path).map_err(|error| unusable(path, error));
    let listed = CertificateDer::pem_slice_iter(read(ca)?.as_bytes()).flatten().collect();
    Arc::make_mut(&mut config)
        .dangerous()
        .set_certificate_verifier(Arc::new(SourceVerifier { bundle, listed }));
    if let Some((certificate, key)) = identity {
        let chain: std::result::Result<_, _> =
            CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
        let chain = chain.map_err(|error| unusable(certificate, error))?;
        let secret =
            PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(|error| unusable(key, error))?;
        let pair = CertifiedKey::from_der(chain, secret, &crypto_provider());
        let pair = pair.map_err(|error| unusable(certificate, error))?;
        Arc::make_mut(&mut config).client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
    }
    Ok(config)
}

fn unusable(path: &Path, error: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Usage, format!("cannot use {}: {error}", path.display()))
}

/// Returns the number of replicas in `INFO replication` that were heard from lately, other than imports.
pub fn count_replicas(info: &BTreeMap<String, String>) -> usize {
    const MAX_LAG_SECONDS: u64 = 3;
    let lag = |line: &str| line.split(',').find_map(|field| field.strip_prefix("lag=")?.parse::<u64>().ok());
    let others = info.iter().filter(|(name, line)| name.starts_with("slave") && !line.contains(",port=0,"));
    others.filter(|(_, line)| lag(line).is_some_and(|seconds| seconds <= MAX_LAG_SECONDS)).count()
}

/// A connection to the source that has logged in.
pub struct RedisClient {
    pub connection: Connection,
    pub address: String,
}

impl RedisClient {
    pub fn call(&mut self, command: &[impl AsRef<[u8]>]) -> Result<Reply> {
        self.connection.call(command).map_err(|error| unreachable(&self.address, error))
    }

    /// Like [`RedisClient::call`], but an error reply is a failure too.
    pub fn require(&mut self, command: &[&str]) -> Result<String> {
        self.call(command)?.map_err(|reason| {
            Error::new(ErrorCode::Forbidden, format!("{} refuses {}: {reason}", self.address, command[0]))
        })
    }

    /// Returns the fields of a section of `INFO`, in printable form.
    pub fn info(&mut self, section: &str) -> Result<BTreeMap<String, String>> {
        const MAX_FIELDS: usize = 10_000;
        let mut fields = BTreeMap::new();
        for (name, value) in
            self.require(&["INFO", section])?.lines().filter_map(|line| line.split_once(':')).take(MAX_FIELDS)
        {
            // There is a line named `module` for each module.
            let name = if name == "module" { value.split(',').next().unwrap_or(name) } else { name };
            fields.insert(
                crate::encoding::text::excerpt(name.as_bytes()),
                crate::encoding::text::excerpt(value.as_bytes()),
            );
        }
        Ok(fields)
    }
}

pub fn unreachable(address: &str, error: io::Error) -> Error {
    let reason = match error.kind() {
        io::ErrorKind::WouldBlock => format!("it has been silent for {} seconds", IO_TIMEOUT.as_secs()),
        io::ErrorKind::UnexpectedEof => "it has closed the connection".to_owned(),
        io::ErrorKind::FileTooLarge => "its reply is too large".to_owned(),
        _ => error.to_string(),
    };
    Error::new(ErrorCode::Unreachable, format!("cannot read from {address}: {reason}"))
}
