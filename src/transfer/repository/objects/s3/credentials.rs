//! The keys of a role, which a service issues and renews. The order of the services is that of the AWS CLI: STS for a
//! web identity, then the endpoint of a container, and last the metadata service of the machine.

use super::variables::is_true;
use crate::reload::read_text;
use crate::system::settings::Variables;
use futures_util::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};
use reqwest::header::HeaderValue;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};
use url::Url;

const CONTAINER_URL: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
/// Where ECS and EKS serve the keys of a container without TLS.
const CONTAINER_HOSTS: [&str; 4] = ["localhost", "169.254.170.2", "169.254.170.23", "fd00:ec2::23"];
const METADATA_URL: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
const METADATA_OVER_IPV6: &str = "http://[fd00:ec2::254]";

/// The service that issues the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Issuer {
    /// One that the variables name.
    Named,
    /// The metadata service, which is asked for want of anything else, and which most machines lack.
    Machine,
}

/// Prepares `builder`, which has no keys, to get those of a role.
pub(super) fn choose_issuer(
    builder: AmazonS3Builder,
    variables: &Variables,
) -> Result<(AmazonS3Builder, Issuer), String> {
    let has = |name| variables.contains_key(name);
    if has("AWS_WEB_IDENTITY_TOKEN_FILE") && !has("AWS_ROLE_ARN") {
        return Err("AWS_WEB_IDENTITY_TOKEN_FILE needs AWS_ROLE_ARN".to_owned());
    }
    let sts = variables.get("AWS_ENDPOINT_URL_STS");
    if has("AWS_WEB_IDENTITY_TOKEN_FILE") && sts.is_some_and(|url| !url.starts_with("https:")) {
        return Err("a web identity needs STS at an https:// URL; set AWS_ENDPOINT_URL_STS, or give the \
                    bucket's URL in AWS_ENDPOINT_URL_S3"
            .to_owned());
    }
    if has("AWS_WEB_IDENTITY_TOKEN_FILE") || has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        return Ok((builder, Issuer::Named));
    }
    if let Some(url) = variables.get(CONTAINER_URL) {
        if !Url::parse(url).is_ok_and(|url| is_private(&url)) {
            return Err(format!("{CONTAINER_URL} must start with https://, or name this machine"));
        }
        let token = ContainerToken::new(variables).read();
        token.map_err(|error| format!("cannot read AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE: {error}"))?;
        // The transport replaces this empty token.
        return Ok((
            builder.with_config(AmazonS3ConfigKey::ContainerAuthorizationTokenFile, "/dev/null"),
            Issuer::Named,
        ));
    }
    if is_true(variables, "AWS_EC2_METADATA_DISABLED") && !is_true(variables, "AWS_SKIP_SIGNATURE") {
        return Err(
            "found no credentials, and AWS_EC2_METADATA_DISABLED forbids those of the machine".to_owned()
        );
    }
    let is_ipv6 = variables
        .get("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE")
        .is_some_and(|mode| mode.eq_ignore_ascii_case("ipv6"));
    let endpoint = variables.get(METADATA_URL).map(|url| url.trim_end_matches('/'));
    endpoint.map(|url| super::check_setting(METADATA_URL, url)).transpose()?;
    Ok(match endpoint.or(is_ipv6.then_some(METADATA_OVER_IPV6)) {
        Some(endpoint) => (builder.with_metadata_endpoint(endpoint), Issuer::Machine),
        None => (builder, Issuer::Machine),
    })
}

/// Returns whether nobody else sees the keys that come from `url`.
fn is_private(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = CONTAINER_HOSTS.contains(&host) || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.scheme() == "https" || url.scheme() == "http" && is_local
}

/// What a container proves itself with.
#[derive(Clone)]
pub(super) struct ContainerToken {
    file: Option<PathBuf>,
    text: Option<String>,
}

impl ContainerToken {
    pub fn new(variables: &Variables) -> ContainerToken {
        ContainerToken {
            file: variables.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(PathBuf::from),
            text: variables.get("AWS_CONTAINER_AUTHORIZATION_TOKEN").cloned(),
        }
    }

    /// Reads the file again, because its token rotates.
    pub fn read(&self) -> io::Result<Option<HeaderValue>> {
        let text = self.file.as_deref().map(read_text).transpose()?.or_else(|| self.text.clone());
        text.map(|text| HeaderValue::try_from(text.trim()).map_err(io::Error::other)).transpose()
    }
}

impl fmt::Debug for ContainerToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ContainerToken").finish_non_exhaustive()
    }
}

/// Keeps the errors of an issuer apart from those of the bucket. Its 404 says nothing about an object.
#[derive(Debug)]
pub(super) struct RoleKeys(pub Issuer, pub AwsCredentialProvider);

/// The error of [`RoleKeys`].
#[derive(Debug)]
pub(super) struct NoKeys(pub Issuer, pub object_store::Error);

impl fmt::Display for NoKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.1.fmt(formatter)
    }
}

impl std::error::Error for NoKeys {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.1)
    }
}

impl CredentialProvider for RoleKeys {
    type Credential = AwsCredential;

    fn get_credential<'a, 'future>(&'a self) -> BoxFuture<'future, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(async {
            let keys = self.1.get_credential().await;
            keys.map_err(|error| object_store::Error::Generic {
                store: "S3",
                source: Box::new(NoKeys(self.0, error)),
            })
        })
    }
}
