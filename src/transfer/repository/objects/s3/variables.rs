//! The `AWS_*` variables of this process, and those of the archiver that is installed on this machine.

use crate::system::settings::{self, BACKUP_FILE, REPOSITORY, Variables};
use std::collections::BTreeSet;

pub(super) const ENDPOINTS: &[&str] = &["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"];
/// The variables of each set make sense only together, so they all come from one place.
const SETS: [&[&str]; 3] = [
    &[
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AWS_PROFILE",
        "AWS_DEFAULT_PROFILE",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
    ],
    ENDPOINTS,
    &["AWS_REGION", "AWS_DEFAULT_REGION"],
];

/// Returns the variables that apply to `bucket`, or what is wrong with their file.
pub(super) fn load(bucket: &str) -> Result<Variables, String> {
    let mut own = Variables::new();
    for (name, value) in std::env::vars_os() {
        let value = value.to_string_lossy().trim().to_owned();
        if let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_") && !value.is_empty()) {
            own.insert(name.to_owned(), value);
        }
    }
    let Some(path) = settings::find(BACKUP_FILE) else { return Ok(own) };
    match settings::read(&path) {
        Ok(installed) => Ok(merge(own, installed, bucket)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(format!("{}: {error}", path.display()))
        }
        Err(error) => {
            // The service may not read the file, but gets its variables from systemd.
            if own.is_empty() && std::env::var_os(REPOSITORY).is_none() {
                log::warn!(
                    "cannot read {}: {error}; to use its settings, run this command with sudo",
                    path.display()
                );
            }
            Ok(own)
        }
    }
}

pub(super) fn is_true(variables: &Variables, name: &str) -> bool {
    variables.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn merge(own: Variables, mut installed: Variables, bucket: &str) -> Variables {
    let root = format!("s3://{bucket}/");
    if installed.get(REPOSITORY).is_some_and(|location| !format!("{location}/").starts_with(&root)) {
        return own;
    }
    // A bucket of the same name at another endpoint is another bucket.
    if !endpoints(&own).is_subset(&endpoints(&installed)) {
        return own;
    }
    installed.retain(|name, _| name.starts_with("AWS_"));
    for set in SETS {
        if set.iter().any(|name| own.contains_key(*name)) {
            installed.retain(|name, _| !set.contains(&name.as_str()));
        }
    }
    installed.extend(own);
    installed
}

fn endpoints(variables: &Variables) -> BTreeSet<&str> {
    ENDPOINTS.iter().filter_map(|name| variables.get(*name)).map(|url| url.trim_end_matches('/')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(text: &str) -> Variables {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn installed_variables_fill_the_gaps_for_their_bucket() {
        let installed = variables("REPOSITORY=s3://cats/a AWS_ACCESS_KEY_ID=k AWS_REGION=r");
        for (own, bucket, expected) in [
            ("", "cats", "AWS_ACCESS_KEY_ID=k AWS_REGION=r"),
            ("AWS_PROFILE=p", "cats", "AWS_PROFILE=p AWS_REGION=r"),
            ("", "dogs", ""),
            ("", "cat", ""),
            ("AWS_ENDPOINT_URL=e", "cats", "AWS_ENDPOINT_URL=e"),
        ] {
            assert_eq!(merge(variables(own), installed.clone(), bucket), variables(expected));
        }
        assert!(merge(variables(""), variables("REPOSITORY=/cats AWS_ACCESS_KEY_ID=k"), "cats").is_empty());
    }
}
