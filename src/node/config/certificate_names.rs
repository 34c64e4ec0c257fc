//! The host names and IP addresses that a certificate is valid for (RFC 5280, section 4.2.1.6). webpki lists
//! only the former.

use super::address::is_loopback;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::net::IpAddr;

/// DER tags.
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
/// The encoded object identifier 2.5.29.17, with which the extension starts.
const SUBJECT_ALT_NAME: [u8; 5] = [0x06, 3, 0x55, 0x1d, 0x11];

/// Returns the names of the first certificate in PEM text. See [`from_der`].
pub fn from_pem(text: &str) -> Vec<String> {
    CertificateDer::from_pem_slice(text.as_bytes()).map(|der| from_der(&der)).unwrap_or_default()
}

/// Returns the names of a certificate, in order and in lowercase. A malformed one has none.
pub fn from_der(certificate: &[u8]) -> Vec<String> {
    let names = elements(find_names(certificate).unwrap_or_default()).filter_map(|(tag, bytes)| match tag {
        DNS_NAME => Some(str::from_utf8(bytes).ok()?.to_ascii_lowercase()),
        IP_ADDRESS if bytes.len() == 4 => Some(IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?).to_string()),
        IP_ADDRESS => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    });
    names.collect()
}

/// Picks the name that stands for the whole cluster from the `names` of the node at `host`. A host name is
/// preferred to an IP address.
pub fn shared<'a>(names: &'a [String], host: &str) -> Option<&'a String> {
    let is_ip = |name: &str| name.parse::<IpAddr>().is_ok();
    // A node that advertises no name is called by the first one in its certificate.
    let own = if is_ip(host) || is_loopback(host) { names.first()?.as_str() } else { host };
    let is_own = |name: &str| name == host || !is_ip(name) && name.split('.').next() == own.split('.').next();
    let others = names.iter().filter(|name| !is_own(name) && !is_loopback(name) && !name.starts_with('*'));
    others.min_by_key(|name| is_ip(name))
}

fn find_names(certificate: &[u8]) -> Option<&[u8]> {
    let signed_part = contents(contents(certificate)?)?;
    let (_, extensions) = elements(signed_part).find(|(tag, _)| *tag == EXTENSIONS)?;
    let (_, extension) =
        elements(contents(extensions)?).find(|(_, bytes)| bytes.starts_with(&SUBJECT_ALT_NAME))?;
    let (_, value) = elements(extension).last()?;
    contents(value)
}

/// Returns the contents of the first DER element.
fn contents(input: &[u8]) -> Option<&[u8]> {
    elements(input).next().map(|(_, bytes)| bytes)
}

/// Returns the tag and the contents of consecutive DER elements, up to the first malformed one.
fn elements(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let tag = *input.split_off_first()?;
        let mut length = usize::from(*input.split_off_first()?);
        if length >= 0x80 {
            let digits = input.split_off(..length - 0x80)?;
            length = digits.iter().fold(0, |length, digit| (length << 8) | usize::from(*digit));
        }
        Some((tag, input.split_off(..length)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_name_is_not_that_of_the_node() {
        for (list, host, expected) in [
            ("alpha localhost 127.0.0.1", "alpha", None),
            ("alpha localhost 127.0.0.1", "10.0.0.1", None),
            ("alpha localhost 127.0.0.1 fd00::9 cats dogs", "alpha", Some("cats")),
            ("10.0.0.1 localhost 127.0.0.1 10.0.0.9", "10.0.0.1", Some("10.0.0.9")),
            ("alpha.example.com alpha cats.example.com", "alpha", Some("cats.example.com")),
            ("*.peers.svc cats.svc", "pod.peers.svc", Some("cats.svc")),
        ] {
            let names: Vec<String> = list.split(' ').map(str::to_owned).collect();
            let certificate = rcgen::generate_simple_self_signed(names.clone()).unwrap().cert;
            assert_eq!(from_pem(&certificate.pem()), names);
            assert_eq!(shared(&names, host).map(String::as_str), expected, "{list}");
        }
    }
}
