//! Connects to a bucket, with the settings in the `AWS_*` variables.

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};
use std::time::Duration;

/// Opens `BUCKET/PREFIX`, or says which setting is invalid.
pub fn open(path: &str) -> Result<Box<dyn ObjectStore>, String> {
    check_settings(path)?;
    open_bucket(path).map_err(|error| error.to_string())
}

/// `object_store` panics if it cannot put a setting into a URL or a header.
fn check_settings(path: &str) -> Result<(), String> {
    let is_name =
        |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    if !path.split('/').next().is_some_and(|bucket| !bucket.is_empty() && is_name(bucket)) {
        return Err("the name of the bucket is invalid".to_owned());
    }
    for (name, value) in std::env::vars_os() {
        let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else { continue };
        let value = value.to_string_lossy();
        let is_url = || {
            value.bytes().all(|byte| byte.is_ascii_graphic())
                && reqwest::Url::parse(&value).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
        };
        if name.starts_with("AWS_ENDPOINT") && !is_url() {
            return Err(format!("{name} must be a URL that starts with https:// or http://"));
        }
        if value.contains(char::is_control) || name.ends_with("REGION") && !is_name(&value) {
            return Err(format!("{name} contains an invalid character"));
        }
    }
    Ok(())
}

fn open_bucket(path: &str) -> object_store::Result<Box<dyn ObjectStore>> {
    // This fails only if it has been done already.
    let _ = std::sync::Arc::unwrap_or_clone(crate::tls::crypto_provider()).install_default();
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let store = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        // Only an endpoint that the user has given can be one without TLS.
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp), "true")
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "60s")
        .with_retry(RetryConfig {
            max_retries: 4,
            retry_timeout: Duration::from_secs(20),
            ..RetryConfig::default()
        });
    Ok(Box::new(PrefixStore::new(store.build()?, prefix)))
}
