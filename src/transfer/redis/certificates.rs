//! Verifies the certificate of a source.
//!
//! Many Redis servers have the self-signed certificate of `openssl req -x509`. It is marked as a CA, or has
//! version 1, and the rules of the web PKI accept neither for a server. Like `redis-cli --cacert`, this
//! module trusts a certificate that is itself in the CA file. The server still has to prove that it has the
//! key.

use crate::tls::{CaBundle, crypto_provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct SourceVerifier {
    pub bundle: Arc<CaBundle>,
    /// The certificates in the file of `bundle`.
    pub listed: Vec<CertificateDer<'static>>,
}

impl SourceVerifier {
    fn is_listed(&self, certificate: &CertificateDer<'_>) -> bool {
        self.listed.iter().any(|listed| listed == certificate)
    }
}

/// Returns the key of a certificate of any version.
fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let contents = &anchor.subject_public_key_info[..];
    // An anchor lacks the header of the DER sequence, in which a length has its shortest form.
    let header = match u16::try_from(contents.len()).map_err(|_| CertificateError::BadEncoding)?.to_be_bytes()
    {
        [0, length @ ..0x80] => vec![0x30, length],
        [0, length] => vec![0x30, 0x81, length],
        [high, low] => vec![0x30, 0x82, high, low],
    };
    Ok([&header, contents].concat().into())
}

impl ServerCertVerifier for SourceVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.is_listed(certificate) {
            return Ok(ServerCertVerified::assertion());
        }
        self.bundle.verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if !self.is_listed(certificate) {
            return self.bundle.verify_tls12_signature(message, certificate, signature);
        }
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, a scheme does not name the curve, and so may stand for several algorithms.
        let schemes = crypto_provider().signature_verification_algorithms.mapping;
        let named = schemes.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        for algorithm in named.flat_map(|(_, algorithms)| *algorithms) {
            if key.verify_signature(*algorithm, message, signature.signature()).is_ok() {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if !self.is_listed(certificate) {
            return self.bundle.verify_tls13_signature(message, certificate, signature);
        }
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.bundle.supported_verify_schemes()
    }
}
