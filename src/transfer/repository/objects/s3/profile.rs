//! Reads a profile from `~/.aws/config` and `~/.aws/credentials`. As in the AWS CLI, variables take precedence.

use super::check_setting;
use crate::system::settings::Variables;
use futures_util::future::{self, BoxFuture};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

/// Ignoring one of these settings would sign requests as somebody else.
const UNSUPPORTED: [&str; 5] =
    ["role_arn", "credential_process", "sso_session", "sso_start_url", "login_session"];

type Profile = BTreeMap<String, String>;

/// Adds what the variables leave open from the profile that `AWS_PROFILE` names, or else from the default one.
pub(super) fn apply(mut builder: AmazonS3Builder, variables: Variables) -> Result<AmazonS3Builder, String> {
    let chosen = variable(&variables, "AWS_PROFILE").or_else(|| variable(&variables, "AWS_DEFAULT_PROFILE"));
    let name = chosen.as_deref().unwrap_or("default");
    let profile = match read(name, &variables) {
        Ok(profile) => profile,
        // A service may have no access to its home directory.
        Err(_) if chosen.is_none() => return Ok(builder),
        Err(reason) => return Err(format!("the AWS profile {name} {reason}; check AWS_PROFILE")),
    };
    for (setting, key) in
        [("region", AmazonS3ConfigKey::Region), ("endpoint_url", AmazonS3ConfigKey::Endpoint)]
    {
        if let Some(value) = profile.get(setting)
            && builder.get_config_value(&key).is_none()
        {
            check_setting(setting, value).map_err(|reason| format!("in the AWS profile {name}, {reason}"))?;
            builder = builder.with_config(key, value);
        }
    }

    let has_keys = builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_some();
    if has_keys && chosen.is_some() {
        log::warn!("AWS_ACCESS_KEY_ID takes precedence over the keys of the AWS profile {name}");
    }
    if has_keys || chosen.is_none() && variable(&variables, "AWS_WEB_IDENTITY_TOKEN_FILE").is_some() {
        return Ok(builder);
    }
    if let Some(setting) = UNSUPPORTED.iter().find(|setting| profile.contains_key(**setting)) {
        return Err(format!(
            "the AWS profile {name} has {setting}, which is not supported; set the variables that \
             `aws configure export-credentials --format env` prints"
        ));
    }
    if !profile.keys().any(|setting| setting.contains("access_key")) {
        return Ok(builder);
    }
    let first = keys(&profile)
        .ok_or_else(|| format!("the keys of the AWS profile {name} are incomplete or invalid"))?;
    Ok(builder.with_credentials(Arc::new(RotatingKeys {
        profile: name.to_owned(),
        variables,
        last: Mutex::new(first),
    })))
}

fn variable(variables: &Variables, name: &str) -> Option<String> {
    variables.get(name).filter(|value| !value.is_empty()).cloned()
}

fn read(name: &str, variables: &Variables) -> Result<Profile, String> {
    let mut profile = Profile::new();
    for (file, overridden_by) in
        [("config", "AWS_CONFIG_FILE"), ("credentials", "AWS_SHARED_CREDENTIALS_FILE")]
    {
        let in_home = || Some(std::env::home_dir()?.join(".aws").join(file));
        let Some(path) = variable(variables, overridden_by).map(PathBuf::from).or_else(in_home) else {
            continue;
        };
        match std::fs::read_to_string(&path) {
            Ok(text) => profile.extend(parse(&text, name)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            Err(error) => return Err(format!("cannot be read from {}: {error}", path.display())),
        }
    }
    if profile.is_empty() {
        return Err("is in no readable file".to_owned());
    }
    Ok(profile)
}

/// Returns the settings in the sections `[NAME]` and `[profile NAME]` of an INI file.
fn parse(text: &str, name: &str) -> Profile {
    let mut profile = Profile::new();
    let mut is_selected = false;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_selected = section.strip_prefix("profile ").unwrap_or(section).trim() == name;
        } else if is_selected && let Some((setting, value)) = line.split_once('=') {
            let value = value.split_whitespace().next();
            profile.extend(value.map(|value| (setting.trim().to_ascii_lowercase(), value.to_owned())));
        }
    }
    profile
}

fn keys(profile: &Profile) -> Option<Arc<AwsCredential>> {
    let get = |setting: &str| {
        profile.get(setting).filter(|value| value.bytes().all(|byte| byte.is_ascii_graphic())).cloned()
    };
    Some(Arc::new(AwsCredential {
        key_id: get("aws_access_key_id")?,
        secret_key: get("aws_secret_access_key")?,
        token: get("aws_session_token"),
    }))
}

/// Reads the keys for every request, because an agent may replace them at any time.
#[derive(Debug)]
struct RotatingKeys {
    profile: String,
    variables: Variables,
    /// These are used while the file is being rewritten.
    last: Mutex<Arc<AwsCredential>>,
}

impl CredentialProvider for RotatingKeys {
    type Credential = AwsCredential;

    fn get_credential<'a, 'future>(&'a self) -> BoxFuture<'future, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'future,
        Self: 'future,
    {
        let mut last = self.last.lock();
        if let Some(current) = read(&self.profile, &self.variables).ok().as_ref().and_then(keys) {
            *last = current;
        }
        Box::pin(future::ready(Ok(Arc::clone(&last))))
    }
}
