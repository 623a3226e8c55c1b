//! The client for S3, or for a service with its API.

use super::bucket::Client;
use super::error::StoreError;
use super::retry::{Attempts, RetryPolicy};
use super::variables::{Variables, parse_endpoint};
use anyhow::Result;
use object_store::ObjectStore;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use std::sync::OnceLock;

/// The sources of credentials, each with all variables that it needs.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_METADATA_ENDPOINT"],
];

/// In order of precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

pub(super) fn client(bucket: &str, variables: &Variables, attempts: Attempts) -> Result<Client> {
    check_credentials(variables)?;
    let retry = RetryPolicy::read(variables, "AWS_TIMEOUT", attempts)?;
    let endpoint = ENDPOINTS.into_iter().find_map(|name| Some(parse_endpoint(name, variables.get(name)?)));
    let options = variables.client_options("AWS_", endpoint.transpose()?.as_ref());
    let mut builder = AmazonS3Builder::new()
        .with_retry(retry.config())
        .with_client_options(options.with_timeout(retry.timeout))
        // Some compatible services lack the bulk API.
        .with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");
    for (name, value) in variables.with_prefix("AWS_") {
        if let Ok(key) = name.parse() {
            builder = builder.with_config(key, value);
        }
    }
    let builder = builder.with_bucket_name(bucket);
    let objects = Box::new(builder.clone().build()?);
    Ok(Client {
        objects,
        blob_deletion: None,
        checksums: Some(ChecksumUploads { builder, client: OnceLock::new() }),
        retry,
    })
}

/// Object Lock demands a checksum with each upload, and some compatible services reject one. So uploads get a
/// checksum once the service has asked for it.
pub(super) struct ChecksumUploads {
    builder: AmazonS3Builder,
    client: OnceLock<Option<AmazonS3>>,
}

impl ChecksumUploads {
    pub(super) fn client(&self) -> Option<&dyn ObjectStore> {
        Some(self.client.get()?.as_ref()?)
    }

    /// Returns whether an upload that failed with this error should be repeated.
    pub(super) fn enable_after(&self, error: &object_store::Error) -> bool {
        let message = error.to_string().to_ascii_lowercase();
        let build = || self.builder.clone().with_checksum_algorithm(Checksum::SHA256).build().ok();
        message.contains("400 bad request")
            && (message.contains("checksum") || message.contains("content-md5"))
            && self.client.get_or_init(build).is_some()
    }
}

/// Without a complete source of credentials, `object_store` would fall back to the metadata service of EC2.
fn check_credentials(variables: &Variables) -> Result<(), StoreError> {
    let mut incomplete = None;
    for source in CREDENTIALS {
        let Some(&missing) = source.iter().find(|name| variables.get(name).is_none()) else { return Ok(()) };
        if let Some(&given) = source.iter().find(|name| variables.get(name).is_some()) {
            incomplete.get_or_insert(StoreError::Incomplete { given, missing });
        }
    }
    Err(incomplete.unwrap_or(StoreError::NoCredentials("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_credentials_do_not_select_the_metadata_service() {
        let check = |names: &[&str]| check_credentials(&names.iter().map(|name| (*name, "x")).collect());
        for (given, missing) in [
            ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        ] {
            assert_eq!(check(&[given]), Err(StoreError::Incomplete { given, missing }));
            assert_eq!(check(&[given, missing]), Ok(()));
        }
        let empty = Variables::from_iter([("AWS_REGION", "eu-west-1"), ("AWS_METADATA_ENDPOINT", "")]);
        assert!(matches!(check_credentials(&empty), Err(StoreError::NoCredentials(_))));
    }
}
