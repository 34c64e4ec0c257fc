//! The node's TLS certificate, which can be replaced at run time.

use super::certificate_names;
use crate::error::{Error, ErrorCode, Result};
use crate::reload::Reloadable;
use crate::tls::{CaBundle, crypto_provider, handshake_error};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::{CertificateError, ServerConfig};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The minimum remaining validity that a new certificate needs in order to replace a valid one.
const MIN_REMAINING_VALIDITY: Duration = Duration::from_secs(60);

/// A node's TLS configuration.
#[derive(Debug)]
pub struct NodeTls {
    /// The certificate chain, and a configuration that presents it.
    certificate: Reloadable<(Vec<CertificateDer<'static>>, Arc<ServerConfig>)>,
    /// The certificate authorities used to verify other nodes.
    pub authorities: Arc<CaBundle>,
}

impl NodeTls {
    /// Loads the certificate chain, its private key and the authorities from PEM files.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] if a file is invalid, or the key does not match the certificate.
    pub fn open(certificate: &Path, key: &Path, ca: &Path) -> Result<Arc<NodeTls>> {
        let certificate = Reloadable::open(vec![certificate.to_owned(), key.to_owned()], parse_certificate)?;
        Ok(Arc::new(NodeTls { certificate, authorities: CaBundle::open(ca)? }))
    }

    /// Checks that other nodes would still accept the certificate for `host` after `days` days.
    pub(in crate::node) fn check(&self, host: &str, days: u64) -> Result<()> {
        self.verify(&self.certificate.get().0, host, Duration::from_secs(days * 86_400))
    }

    /// Returns when the certificate expires, in seconds since the Unix epoch.
    pub(in crate::node) fn expiry(&self) -> Option<u64> {
        // rustls has no accessor for this, but its verifier reports it before it looks at anything else.
        let never = UnixTime::since_unix_epoch(Duration::MAX);
        let name = "localhost".try_into().ok()?;
        match self.authorities.verify_server_cert(&self.certificate.get().0[0], &[], &name, &[], never) {
            Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after, ..
            })) => Some(not_after.as_secs()),
            _ => None,
        }
    }

    /// Returns the names that the certificate is valid for.
    pub(super) fn names(&self) -> Vec<String> {
        certificate_names::from_der(&self.certificate.get().0[0])
    }

    /// Returns the name in the certificate that the node at `host` shares with the others, if there is one.
    pub fn shared_name(&self, host: &str) -> Option<String> {
        certificate_names::shared(&self.names(), host).cloned()
    }

    /// Returns the first DNS name in the certificate, unless it is a wildcard.
    pub(in crate::node) fn first_name(&self) -> Option<String> {
        let certificate = self.certificate.get();
        let parsed = webpki::EndEntityCert::try_from(&certificate.0[0]).ok()?;
        let name = parsed.valid_dns_names().next()?;
        (!name.starts_with('*') && name != "localhost").then(|| name.to_owned())
    }

    /// Reloads the certificate and the CA bundle. A new certificate is ignored if other nodes would reject it for
    /// `host`, or if it is about to expire and the current one is not. A new CA bundle is used only if the node's
    /// certificate can be verified against it.
    pub(in crate::node) fn reload(&self, host: &str) {
        let mut lost = self.names();
        self.reload_certificate(host);
        self.authorities.reload_checked(|new| {
            // When all files are replaced together, the new certificate is rejected until its CA has been loaded.
            let accepts_pending_certificate = self.certificate.has_rejected(|(chain, _)| {
                [Duration::ZERO, MIN_REMAINING_VALIDITY]
                    .iter()
                    .all(|delay| Self::verify_with(new, chain, host, *delay).is_ok())
            });
            if accepts_pending_certificate {
                return Ok(());
            }
            Self::verify_with(new, &self.certificate.get().0, host, Duration::ZERO)
                .map_err(|error| error.context("the new authorities would reject this node"))
        });
        self.reload_certificate(host);

        let names = self.names();
        lost.retain(|name| !names.contains(name));
        if !lost.is_empty() {
            log::warn!(
                "the new certificate no longer lists {}; clients that connect by such a name may reject \
                 this node until it has one that does",
                lost.join(", ")
            );
        }
    }

    fn reload_certificate(&self, host: &str) {
        let stays_valid =
            |chain: &[CertificateDer<'_>]| self.verify(chain, host, MIN_REMAINING_VALIDITY).is_ok();
        self.certificate.reload_checked(|(chain, _)| {
            self.verify(chain, host, Duration::ZERO)?;
            if !stays_valid(chain) && stays_valid(&self.certificate.get().0) {
                let detail = format!("the certificate expires within {MIN_REMAINING_VALIDITY:?}");
                return Err(Error::new(ErrorCode::Usage, detail).hint("issue one that is valid for longer"));
            }
            Ok(())
        });
    }

    /// Verifies `chain` as another node would after `delay`.
    fn verify(&self, chain: &[CertificateDer<'_>], host: &str, delay: Duration) -> Result<()> {
        Self::verify_with(&*self.authorities, chain, host, delay)
    }

    fn verify_with(
        authorities: &dyn ServerCertVerifier,
        chain: &[CertificateDer<'_>],
        host: &str,
        delay: Duration,
    ) -> Result<()> {
        let then = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + delay);
        let name = host
            .try_into()
            .map_err(|_| Error::new(ErrorCode::Usage, "the host is not a valid name for a certificate"))?;
        // `parse_certificate` rejects an empty chain.
        let verified = authorities.verify_server_cert(&chain[0], &chain[1..], &name, &[], then);
        verified.map(drop).map_err(|error| handshake_error(&error))
    }

    /// Returns the configuration for the server's side of a handshake, with the current certificate.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.certificate.get().1)
    }
}

/// Parses a certificate chain and its private key from PEM text.
fn parse_certificate(text: &str) -> Result<(Vec<CertificateDer<'static>>, Arc<ServerConfig>)> {
    let usage = |detail: &str, hint: &str| Error::new(ErrorCode::Usage, detail).hint(hint);
    let chain: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect();
    if chain.is_empty() {
        return Err(usage("no PEM certificate found", "--tls-cert needs a BEGIN CERTIFICATE block"));
    }
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
        if text.contains("ENCRYPTED") {
            usage("encrypted private keys are not supported", "decrypt it with `openssl pkey -in FILE`")
        } else {
            usage("no PEM private key found", "--tls-key needs a BEGIN PRIVATE KEY block")
        }
    })?;
    crypto_provider().key_provider.load_private_key(key.clone_key()).map_err(|_| {
        usage(
            "the private key is malformed or of an unsupported type",
            "use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519",
        )
    })?;
    let config = ServerConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions();
    let config =
        config.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain.clone(), key));
    let config = config.map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => usage(
            "the certificate and its key do not match",
            "use the key that it was issued for, and put the node's certificate first in the file",
        ),
        error => {
            let reason = handshake_error(&error);
            usage(reason.detail(), reason.hint_text().unwrap_or_default())
        }
    })?;
    Ok((chain, Arc::new(config)))
}
