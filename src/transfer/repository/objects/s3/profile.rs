//! Reads a profile from `~/.aws/config` and `~/.aws/credentials`. As in the AWS CLI, variables take precedence.

use super::check_setting;
use super::variables::{ENDPOINTS, is_true};
use crate::reload::decode_text;
use crate::system::settings::Variables;
use futures_util::future::{self, BoxFuture};
use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

/// Ignoring one of these settings would sign requests as somebody else.
const UNSUPPORTED: [&str; 5] =
    ["role_arn", "credential_process", "sso_session", "sso_start_url", "login_session"];

const IGNORES_ENDPOINTS: &str = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS";
const STS_ENDPOINT: &str = "AWS_ENDPOINT_URL_STS";
/// Each setting fills its first variable, unless any of its variables is set.
const SETTINGS: [(&str, &[&str]); 8] = [
    ("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]),
    ("services.s3.endpoint_url", &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]),
    ("services.sts.endpoint_url", &[STS_ENDPOINT, "AWS_ENDPOINT_URL"]),
    ("endpoint_url", &["AWS_ENDPOINT_URL", "AWS_ENDPOINT"]),
    ("ignore_configured_endpoint_urls", &[IGNORES_ENDPOINTS]),
    ("ec2_metadata_service_endpoint", &["AWS_EC2_METADATA_SERVICE_ENDPOINT"]),
    ("ec2_metadata_service_endpoint_mode", &["AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE"]),
    ("ca_bundle", &["AWS_CA_BUNDLE"]),
];

/// Values by name. The name of a nested setting starts with those of its parents, as in `s3.addressing_style`.
type Profile = BTreeMap<String, String>;

/// Adds what the variables leave open from the profile that `AWS_PROFILE` names, or else from the default one. Returns
/// its keys, if they apply.
pub(super) fn apply(variables: &mut Variables) -> Result<Option<AwsCredentialProvider>, String> {
    let chosen = variables.get("AWS_PROFILE").or(variables.get("AWS_DEFAULT_PROFILE")).cloned();
    let name = chosen.as_deref().unwrap_or("default");
    let profile = match read(name, variables) {
        // A service may have no access to its home directory.
        Ok(None) if chosen.is_some() => Err("is in no readable file".to_owned()),
        outcome => outcome.map(Option::unwrap_or_default),
    };
    let profile = profile.map_err(|reason| format!("the AWS profile {name} {reason}; check AWS_PROFILE"))?;
    for (setting, names) in SETTINGS {
        if let Some(value) = profile.get(setting)
            && !names.iter().any(|name| variables.contains_key(*name))
        {
            check_setting(setting, value).map_err(|reason| format!("in the AWS profile {name}, {reason}"))?;
            variables.insert(names[0].to_owned(), value.clone());
        }
    }
    if is_true(variables, IGNORES_ENDPOINTS) {
        variables.retain(|name, _| !ENDPOINTS.contains(&name.as_str()) && name != STS_ENDPOINT);
    } else if let Some(general) = variables.get("AWS_ENDPOINT_URL").cloned() {
        variables.entry(STS_ENDPOINT.to_owned()).or_insert(general);
    }

    let has_keys = variables.contains_key("AWS_ACCESS_KEY_ID");
    if has_keys && chosen.is_some() {
        log::warn!("AWS_ACCESS_KEY_ID takes precedence over the keys of the AWS profile {name}");
    }
    if has_keys || chosen.is_none() && variables.contains_key("AWS_WEB_IDENTITY_TOKEN_FILE") {
        return Ok(None);
    }
    if let Some(setting) = UNSUPPORTED.iter().find(|setting| profile.contains_key(**setting)) {
        return Err(format!(
            "the AWS profile {name} has {setting}, which is not supported; set the variables that \
             `aws configure export-credentials --format env` prints"
        ));
    }
    if !profile.keys().any(|setting| setting.contains("access_key")) {
        return Ok(None);
    }
    let first = keys(&profile)
        .ok_or_else(|| format!("the keys of the AWS profile {name} are incomplete or invalid"))?;
    let last = Mutex::new(first);
    Ok(Some(Arc::new(RotatingKeys { profile: name.to_owned(), variables: variables.clone(), last })))
}

fn read(name: &str, variables: &Variables) -> Result<Option<Profile>, String> {
    let config = read_file("config", variables.get("AWS_CONFIG_FILE"))?;
    let credentials = read_file("credentials", variables.get("AWS_SHARED_CREDENTIALS_FILE"))?;
    let is_default = |section: &str| name == "default" && section == name;
    let settings = parse(&config, |section| is_default(section) || is_named(section, "profile", name));
    let secrets = parse(&credentials, |section| section == name);
    let mut profile = match (settings, secrets) {
        (Some(mut settings), Some(secrets)) => {
            // A token belongs to the keys in its own file.
            if secrets.contains_key("aws_access_key_id") {
                settings.remove("aws_session_token");
            }
            settings.into_iter().chain(secrets).collect()
        }
        (Some(only), None) | (None, Some(only)) => only,
        (None, None) => return Ok(None),
    };
    if let Some(services) = profile.get("services") {
        let settings = parse(&config, |section| is_named(section, "services", services))
            .ok_or_else(|| format!("refers to [services {services}], which is missing"))?;
        profile.extend(settings.into_iter().map(|(setting, value)| (format!("services.{setting}"), value)));
    }
    Ok(Some(profile))
}

/// Reads the file at `path`, or else `~/.aws/NAME`. One that is out of reach is empty.
fn read_file(name: &str, path: Option<&String>) -> Result<String, String> {
    let path = PathBuf::from(path.cloned().unwrap_or_else(|| format!("~/.aws/{name}")));
    let in_home = path.strip_prefix("~").map(|rest| Some(std::env::home_dir()?.join(rest)));
    let Some(path) = in_home.unwrap_or(Some(path.clone())) else { return Ok(String::new()) };
    match std::fs::read(&path).and_then(|bytes| decode_text(&bytes)) {
        Ok(text) => Ok(text),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::NotADirectory
            ) =>
        {
            Ok(String::new())
        }
        Err(error) => Err(format!("cannot be read from {}: {error}", path.display())),
    }
}

/// Returns whether `section` is `KIND NAME`.
fn is_named(section: &str, kind: &str, name: &str) -> bool {
    let words = section.split_once(char::is_whitespace);
    words.is_some_and(|(first, rest)| first == kind && rest.trim().trim_matches(['"', '\'']) == name)
}

/// Returns the settings of the wanted section, if there is one, with those that it inherits from `[DEFAULT]`.
fn parse(text: &str, is_wanted: impl Fn(&str) -> bool) -> Option<Profile> {
    let own = parse_sections(text, &is_wanted)?;
    Some(parse_sections(text, &|section| section == "DEFAULT").into_iter().flatten().chain(own).collect())
}

/// The lines that are indented below a setting without a value are nested in it.
fn parse_sections(text: &str, is_wanted: &dyn Fn(&str) -> bool) -> Option<Profile> {
    let mut found: Option<Profile> = None;
    let mut profile = None;
    let mut parent: Option<(usize, String)> = None;
    for whole in text.lines() {
        let line = whole.trim();
        let indent = whole.len() - whole.trim_start().len();
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            profile = if is_wanted(section.trim()) { Some(found.get_or_insert_default()) } else { None };
            parent = None;
        } else if let Some(profile) = &mut profile
            && !line.starts_with(['#', ';'])
            && let Some((setting, value)) = line.split_once(['=', ':'])
        {
            parent.take_if(|(outer, _)| indent <= *outer);
            let setting = setting.trim().to_ascii_lowercase();
            let words =
                value.split_inclusive(char::is_whitespace).take_while(|word| !word.starts_with(['#', ';']));
            match (&parent, String::from_iter(words).trim()) {
                (None, "") => parent = Some((indent, setting)),
                (Some(_), "") => {}
                (None, value) => drop(profile.insert(setting, value.to_owned())),
                (Some((_, outer)), value) => {
                    drop(profile.insert(format!("{outer}.{setting}"), value.to_owned()))
                }
            }
        }
    }
    found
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
        if let Some(current) = read(&self.profile, &self.variables).ok().flatten().as_ref().and_then(keys) {
            *last = current;
        }
        Box::pin(future::ready(Ok(Arc::clone(&last))))
    }
}
