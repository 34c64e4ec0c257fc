//! Keys and bytes by prefix.

use crate::Client;
use crate::api::{KeyType, Usage, UsagePage, keep_largest};
use crate::error::Result;
use crate::http::{NodeRequest, NodeResponse};
use crate::kv::percent_encode;
use crate::routes::Target;
use ureq::http::Method;

const ENTRIES_PER_REQUEST: usize = 10_000;

/// The options of [`Client::usage`].
#[derive(Debug, Clone)]
pub struct UsageOptions {
    /// Counts only the keys that match this Redis glob pattern.
    pub pattern: Option<Vec<u8>>,
    /// Counts only the keys of this type.
    pub key_type: Option<KeyType>,
    /// The maximum number of prefixes in the result. The default is 20.
    pub limit: usize,
}

impl Default for UsageOptions {
    fn default() -> UsageOptions {
        UsageOptions { pattern: None, key_type: None, limit: 20 }
    }
}

impl Client {
    /// Adds up the keys that start with `prefix`. The entries of the result are the largest prefixes that end at the
    /// next `:` or `/`, largest first.
    ///
    /// The keys are read in steps, each with its own [timeout](crate::ClientBuilder::timeout). A key that
    /// exists all the while is counted exactly once.
    ///
    /// # Errors
    ///
    /// [`Forbidden`](crate::error::ErrorCode::Forbidden) if the token may read none of the keys. Also fails if a group
    /// of the database is unavailable.
    pub fn usage(&self, prefix: impl AsRef<[u8]>, options: &UsageOptions) -> Result<Usage> {
        let database = self.database_number();
        let prefix = percent_encode(prefix.as_ref());
        let mut path = format!("/usage?db={database}&prefix={prefix}&limit={ENTRIES_PER_REQUEST}");
        if let Some(pattern) = &options.pattern {
            path += &format!("&pattern={}", percent_encode(pattern));
        }
        if let Some(key_type) = options.key_type {
            path += &format!("&type={key_type}");
        }
        let mut usage = Usage::default();
        let mut cursor = String::new();
        loop {
            let request = NodeRequest::idempotent(Method::GET, format!("{path}{cursor}"));
            let page: UsagePage = self.execute(Target::Any, &request, NodeResponse::json)?;
            usage.merge(page.usage);
            let Some(after) = page.after else { break };
            cursor = format!("&after={}", percent_encode(&after.0));
            // Only the last prefix can still grow.
            let last = usage.entries.pop();
            keep_largest(&mut usage.entries, options.limit);
            usage.entries.extend(last);
        }
        keep_largest(&mut usage.entries, options.limit);
        Ok(usage)
    }
}
