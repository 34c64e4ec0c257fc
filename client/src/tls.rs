//! TLS for outgoing connections, from clients and between nodes. The `server` module handles incoming ones.
//!
//! This module provides its own `ureq` connector for two reasons. The built-in one cannot reload its trusted
//! CAs, and its errors do not distinguish a failed handshake from a connection that broke later. The difference
//! matters because after a failed handshake, a write is known not to have been sent.

use crate::error::{Error, ErrorCode, Result};
use crate::reload::Reloadable;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, StreamOwned};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, TcpConnector, Transport,
    TransportAdapter,
};

/// The trusted certificate authorities (CAs) from a PEM file, which is reloaded for each new connection.
#[derive(Debug)]
pub struct CaBundle {
    verifier: Reloadable<Arc<WebPkiServerVerifier>>,
    /// Set by [`CaBundle::reload_checked`] to disable the automatic reload on each new connection.
    manual_reload: AtomicBool,
}

impl CaBundle {
    /// Loads the CA certificates in `path`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] if the file cannot be read or contains no certificate.
    pub fn open(path: &Path) -> Result<Arc<CaBundle>> {
        let parse = |text: &str| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(text.as_bytes()).flatten());
            let verifier =
                WebPkiServerVerifier::builder_with_provider(roots.into(), crypto_provider()).build();
            verifier.map_err(|_| Error::new(ErrorCode::Usage, "no PEM certificate found"))
        };
        let verifier = Reloadable::open(vec![path.to_owned()], parse)?;
        Ok(Arc::new(CaBundle { verifier, manual_reload: AtomicBool::new(false) }))
    }

    /// Reloads the file and uses the new CAs if they pass `check`. The first call disables the automatic
    /// reload on each new connection.
    pub fn reload_checked(&self, check: impl Fn(&dyn ServerCertVerifier) -> Result<()>) {
        self.manual_reload.store(true, Ordering::Relaxed);
        self.verifier.reload_checked(|verifier| check(&**verifier));
    }

    /// Returns a TLS 1.2 and 1.3 client configuration that trusts only these CAs.
    pub fn client_config(self: &Arc<CaBundle>) -> Arc<ClientConfig> {
        let builder =
            ClientConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions();
        let builder = builder.expect("ring supports the default TLS versions").dangerous();
        let mut config = builder.with_custom_certificate_verifier(self.clone()).with_no_client_auth();
        // Resumed sessions skip certificate verification, so they would stay valid after a CA is removed.
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

/// Returns the `ring` provider. It is selected explicitly because an application that uses the client library
/// may have installed a different default.
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange; docs/dependencies.md says why it is used"
)]
pub fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Delegates all verification to rustls, using the current contents of the file.
impl ServerCertVerifier for CaBundle {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.manual_reload.load(Ordering::Relaxed) {
            self.verifier.reload();
        }
        self.verifier.get().verify_server_cert(end_entity, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.get().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.get().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.verifier.get().supported_verify_schemes()
    }
}

/// Converts a handshake or certificate error into an [`ErrorCode::Unreachable`] error that explains the cause
/// and how to fix it.
pub fn handshake_error(error: &rustls::Error) -> Error {
    use rustls::CertificateError::{
        BadEncoding, BadSignature, ExpiredContext, InvalidPurposeContext, NotValidForNameContext,
        NotValidYetContext, Other, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    use rustls::Error::{InvalidCertificate, InvalidMessage};
    use webpki::Error::{CaUsedAsEndEntity, UnsupportedCertVersion};
    const SAN_HINT: &str = "issue it with the extension subjectAltName=DNS:NAME,IP:ADDRESS, \
        or use `catstore token tls NAME`";
    let (detail, hint) = match error {
        InvalidCertificate(ExpiredContext { .. }) => {
            ("its certificate has expired".into(), "renew it with `catstore token tls NAME`")
        }
        InvalidCertificate(UnknownIssuer | BadSignature) => (
            "its certificate was issued by another authority".into(),
            "pass the cluster's CA with --ca; in --tls-cert, list intermediate certificates after the node's",
        ),
        InvalidCertificate(NotValidYetContext { .. }) => {
            ("its certificate is not valid yet".into(), "check the clocks of this machine and of the issuer")
        }
        InvalidCertificate(Other(reason)) if reason.0.downcast_ref() == Some(&CaUsedAsEndEntity) => (
            "its certificate is marked as a CA (CA:TRUE), so it cannot identify a server".into(),
            "run `openssl req -x509` with `-addext basicConstraints=critical,CA:FALSE -addext \
             subjectAltName=DNS:NAME,IP:ADDRESS`, or use `catstore token tls NAME`",
        ),
        InvalidCertificate(Other(reason)) if reason.0.downcast_ref() == Some(&UnsupportedCertVersion) => {
            ("its certificate is X.509 version 1, which is not supported".into(), SAN_HINT)
        }
        InvalidCertificate(NotValidForNameContext { presented, .. }) if presented.is_empty() => {
            ("its certificate has no subjectAltName, and the common name (CN) is ignored".into(), SAN_HINT)
        }
        InvalidCertificate(InvalidPurposeContext { .. }) => {
            ("its certificate is not for servers".into(), "issue it with extendedKeyUsage=serverAuth")
        }
        InvalidCertificate(
            UnsupportedSignatureAlgorithmContext { .. }
            | UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => (
            "its certificate is signed with an unsupported algorithm".into(),
            "sign it with Ed25519, or with SHA-256 or SHA-384 and an RSA, P-256 or P-384 key",
        ),
        InvalidCertificate(BadEncoding) => {
            ("its certificate is malformed".into(), "inspect it with `openssl x509 -text -in FILE`")
        }
        InvalidCertificate(reason @ NotValidForNameContext { .. }) => (
            format!("its certificate has the wrong name: {reason}"),
            "--master and --advertise must use a name listed in the certificate",
        ),
        InvalidMessage(_) => ("it does not speak TLS".into(), "start it with --tls-cert, or omit --ca"),
        _ => (
            format!("TLS failed: {error}"),
            "inspect its certificate, or create a new one with `catstore token tls NAME`",
        ),
    };
    Error::new(ErrorCode::Unreachable, detail).hint(hint)
}

/// Returns a `ureq` connector. If `ca_bundle` is given, every connection uses TLS regardless of the URL
/// scheme.
///
/// A rejected handshake is reported as [`ureq::Error::Other`], and an interrupted one as
/// [`ureq::Error::ConnectionFailed`].
pub(crate) fn connector(ca_bundle: Option<&Arc<CaBundle>>) -> impl Connector + use<> {
    ().chain(TcpConnector::default()).chain(TlsConnector(ca_bundle.map(CaBundle::client_config)))
}

#[derive(Debug)]
struct TlsConnector(Option<Arc<ClientConfig>>);

impl<In: Transport> Connector<In> for TlsConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails,
        tcp: Option<In>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let tcp = tcp.ok_or(ureq::Error::ConnectionFailed)?.boxed();
        let Some(config) = self.0.clone() else { return Ok(Some(tcp)) };
        let rejected = |error: &rustls::Error| ureq::Error::Other(handshake_error(error).into());
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = host.try_into().map_err(|_| ureq::Error::HostNotFound)?;
        let mut conn = ClientConnection::new(config, name).map_err(|error| rejected(&error))?;
        let mut sock = TransportAdapter::new(tcp, details.current_time.clone());
        sock.set_timeout(details.timeout);
        let failed = |error: io::Error| {
            error.downcast().map_or(ureq::Error::ConnectionFailed, |cause| rejected(&cause))
        };
        conn.complete_io(&mut sock).map_err(failed)?;
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Box::new(TlsTransport { buffers, stream: StreamOwned { conn, sock } })))
    }
}

struct TlsTransport {
    buffers: LazyBuffers,
    stream: StreamOwned<ClientConnection, TransportAdapter>,
}

impl std::fmt::Debug for TlsTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stream.conn.fmt(f)
    }
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..amount])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let amount = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }
}
