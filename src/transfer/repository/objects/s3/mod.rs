//! A bucket, with the settings in the `AWS_*` variables or in a [`profile`]. Every request is made with [`patience`].

mod credentials;
mod patience;
mod profile;
#[cfg(test)]
mod tests;
mod transport;
mod variables;

use super::{Listed, download};
use crate::error::{Error, Result};
use crate::reload::read_text;
use crate::system::settings::Variables;
use bytes::Bytes;
use credentials::{ContainerToken, RoleKeys};
use futures_util::{StreamExt as _, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path as ObjectPath;
use object_store::{
    Certificate, ClientConfigKey, ClientOptions, ObjectStore as _, ObjectStoreExt as _, RetryConfig,
};
use patience::{Cause, Failure, Patience};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most objects that S3 deletes with one request.
const BULK_DELETE_OBJECTS: usize = 1000;

pub(super) struct Bucket {
    /// Sends checksums, which Object Lock requires, and deletes in bulk.
    full: AmazonS3,
    /// Does neither, because some servers reject them.
    basic: AmazonS3,
    /// Whether `basic` has made the last successful request of each kind.
    writes_basic: AtomicBool,
    deletes_basic: AtomicBool,
    /// Whether an object has got a version, so that deleting it frees no space.
    pub keeps_versions: AtomicBool,
    prefix: ObjectPath,
    pub patience: Patience,
}

impl Bucket {
    /// Opens `BUCKET/PREFIX`, or says which setting is invalid.
    pub fn open(path: &str) -> std::result::Result<Bucket, String> {
        Bucket::with_variables(path, variables::load(path.split('/').next().unwrap_or(path))?)
    }

    fn with_variables(path: &str, mut variables: Variables) -> std::result::Result<Bucket, String> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() || !is_name(bucket) {
            return Err("the name of the bucket is invalid".to_owned());
        }
        let profile_keys = profile::apply(&mut variables)?;
        let mut builder = AmazonS3Builder::new().with_client_options(client_options(&variables)?);
        for (name, value) in &variables {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                check_setting(name, value)?;
                builder = builder.with_config(key, value);
            }
        }
        // This fails only if it has been done already.
        let _ = Arc::unwrap_or_clone(crate::tls::crypto_provider()).install_default();

        let builder = builder
            .with_http_connector(transport::Connector(ContainerToken::new(&variables)))
            .with_bucket_name(bucket)
            // Only an endpoint that the user has given can be one without TLS.
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp), "true")
            // Timeouts and retries are left to `Patience`.
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "1h")
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        let has_fixed_keys = builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_some();
        let build = |builder: AmazonS3Builder| builder.build().map_err(|error| error.to_string());
        let builder = match profile_keys {
            Some(keys) => builder.with_credentials(keys),
            None if has_fixed_keys => builder,
            None => {
                let (builder, issuer) = credentials::choose_issuer(builder, &variables)?;
                let keys = RoleKeys(issuer, Arc::clone(build(builder.clone())?.credentials()));
                builder.with_credentials(Arc::new(keys))
            }
        };
        Ok(Bucket {
            full: build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?,
            basic: build(builder.with_disable_bulk_delete(true))?,
            writes_basic: AtomicBool::new(false),
            deletes_basic: AtomicBool::new(false),
            keeps_versions: AtomicBool::new(false),
            prefix: prefix.into(),
            patience: Patience::new(format!("s3://{path}"), has_fixed_keys),
        })
    }

    fn locate(&self, path: &str) -> ObjectPath {
        let path = ObjectPath::from(path);
        self.prefix.parts().chain(path.parts()).collect()
    }

    pub async fn put(&self, path: &str, bytes: Bytes) -> Result<()> {
        let path = self.locate(path);
        let put = async |store: &AmazonS3| {
            let version = store.put(&path, bytes.clone().into()).await?.version;
            // A bucket whose versioning is suspended gives every object the version `null`.
            self.keeps_versions.fetch_or(version.is_some_and(|version| version != "null"), Ordering::Relaxed);
            Ok(())
        };
        self.with_either_client("write to", &self.writes_basic, put).await
    }

    pub async fn get(&self, path: &str) -> Result<Bytes> {
        let location = self.locate(path);
        let get = async || match download(&self.full, &location, path).await.map_err(Failure::from) {
            Err(Failure { cause: Cause::NoSuchObject, .. }) => Ok(Err(super::missing(path))),
            // Like a missing object, it matters only to the moments that need it.
            Err(Failure { cause: Cause::Archived, .. }) => {
                Ok(Err(super::damaged(path, "is in cold storage")))
            }
            result => result,
        };
        self.patience.request("read", get).await.map_err(|failure| self.patience.error("read", &failure))?
    }

    pub(super) async fn list(&self, visit: &mut dyn FnMut(Listed<'_>)) -> Result<()> {
        let prefix =
            if self.prefix.as_ref().is_empty() { String::new() } else { format!("{}/", self.prefix) };
        let mut options = PaginatedListOptions::default();
        let mut last: Option<String> = None;
        loop {
            let list = async || Ok(self.full.list_paginated(Some(&prefix), options.clone()).await?);
            let page = match self.patience.request("list", list).await {
                // A directory bucket cannot start after a name.
                Err(Failure { cause: Cause::Rejected, reason })
                    if options.offset.is_some() && reason.starts_with("NotImplemented") =>
                {
                    return Ok(());
                }
                page => page.map_err(|failure| self.patience.error("list", &failure))?,
            };
            for object in &page.result.objects {
                let name = object.location.as_ref();
                if let Some(path) = name.strip_prefix(&prefix)
                    && Some(name) > options.offset.as_deref()
                {
                    visit(Listed { path, ..Listed::from(object) });
                }
                if Some(name) > last.as_deref() {
                    last = Some(name.to_owned());
                }
            }
            // A gateway may cut a listing short without a token, and `object_store` does not pass `IsTruncated` on.
            // So the listing ends only when nothing follows its last name.
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() && std::mem::replace(&mut options.offset, last.clone()) == last {
                return Ok(());
            }
        }
    }

    pub async fn delete(&self, paths: &[String]) -> Result<()> {
        for paths in paths.chunks(BULK_DELETE_OBJECTS) {
            let mut remaining: Vec<ObjectPath> = paths.iter().map(|path| self.locate(path)).collect();
            // Another attempt continues where the last one has failed.
            let delete = async |store: &AmazonS3| {
                let mut results = store.delete_stream(stream::iter(remaining.clone()).map(Ok).boxed());
                let mut outcome = Ok(());
                while let Some(result) = results.next().await {
                    match result.map_err(Failure::from) {
                        Ok(deleted) => remaining.retain(|path| *path != deleted),
                        Err(Failure { cause: Cause::NoSuchObject, .. })
                            if std::ptr::eq(store, &self.basic) => {}
                        Err(failure @ Failure { cause: Cause::Busy | Cause::Unreachable, .. }) => {
                            outcome = Err(failure)
                        }
                        Err(failure) => return Err(failure),
                    }
                }
                outcome
            };
            self.with_either_client("delete from", &self.deletes_basic, delete).await?;
        }
        Ok(())
    }

    /// Makes a request with the client that has succeeded last, and if the server rejects it, with the other one.
    async fn with_either_client(
        &self,
        action: &str,
        prefers_basic: &AtomicBool,
        mut attempt: impl AsyncFnMut(&AmazonS3) -> std::result::Result<(), Failure>,
    ) -> Result<()> {
        let error = |failure: Failure| -> Error { self.patience.error(action, &failure) };
        let is_basic = prefers_basic.load(Ordering::Relaxed);
        let [preferred, other] = if is_basic { [&self.basic, &self.full] } else { [&self.full, &self.basic] };
        let rejection = match self.patience.request(action, async || attempt(preferred).await).await {
            Err(Failure { cause: Cause::Rejected | Cause::NoSuchObject, reason }) => reason,
            result => return result.map_err(error),
        };
        if let Err(mut failure) = self.patience.request(action, async || attempt(other).await).await {
            if failure.reason != rejection {
                failure.reason = format!("{rejection}, and then {}", failure.reason);
            }
            return Err(error(failure));
        }
        prefers_basic.store(!is_basic, Ordering::Relaxed);
        Ok(())
    }
}

fn client_options(variables: &Variables) -> std::result::Result<ClientOptions, String> {
    let Some(path) = variables.get("AWS_CA_BUNDLE") else { return Ok(ClientOptions::new()) };
    let text =
        read_text(path.as_ref()).map_err(|error| format!("cannot read the CA bundle {path}: {error}"))?;
    match Certificate::from_pem_bundle(text.as_bytes()) {
        Ok(roots) if !roots.is_empty() => {
            Ok(roots.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate))
        }
        _ => Err(format!("the CA bundle {path} has no certificate in PEM format")),
    }
}

fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// `object_store` panics if it cannot put a setting into a URL or a header.
fn check_setting(name: &str, value: &str) -> std::result::Result<(), String> {
    let key = name.trim_start_matches("AWS_").to_ascii_lowercase();
    let is_url = || {
        value.bytes().all(|byte| byte.is_ascii_graphic())
            && url::Url::parse(value).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
    };
    let needs_url = key.starts_with("endpoint_url")
        || ["endpoint", "endpoint_url", "full_uri"].iter().any(|end| key.ends_with(end))
            && !key.starts_with("use_");
    if needs_url && !is_url() {
        return Err(format!("{name} must be a URL that starts with https:// or http://"));
    }
    if value.contains(char::is_control) || key.ends_with("region") && !is_name(value) {
        return Err(format!("{name} contains an invalid character"));
    }
    Ok(())
}
