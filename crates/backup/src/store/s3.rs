//! Backups in S3, or in a service with its API.

use super::{Files, NewFile};
use anyhow::{Context, Result, ensure};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, MultipartUpload, ObjectStore, ObjectStoreExt, RetryConfig};
use std::ffi::OsString;
use std::time::Duration;
use tokio::runtime::Runtime;

/// Bytes of a part of an upload. S3 takes 10,000 parts, so a shard can have 160 GiB.
pub(super) const PART_BYTES: usize = 16 << 20;

/// A request is repeated for this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The variables that name a source of credentials. Without one, the library would ask the metadata service of EC2 unasked.
const CREDENTIALS: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
];

pub(super) struct Bucket {
    objects: Box<dyn ObjectStore>,
    prefix: Path,
    runtime: Runtime,
}

struct Upload<'a> {
    bucket: &'a Bucket,
    path: Path,
    part: Vec<u8>,
    /// Begins with the first full part.
    parts: Option<Box<dyn MultipartUpload>>,
}

impl Bucket {
    /// `location` is `BUCKET/PREFIX`.
    pub(super) fn open(
        location: &str,
        variables: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Bucket> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        ensure!(!bucket.is_empty(), "missing bucket name");
        let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, max_retries: 6, ..RetryConfig::default() };
        let (mut builder, mut has_credentials) = (AmazonS3Builder::new().with_retry(retry), false);
        let variables =
            variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        for (name, value) in variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()) {
            has_credentials |= CREDENTIALS.contains(&&*name);
            if name.starts_with("AWS_ENDPOINT") && value.starts_with("http://") {
                // A machine without authorities can use such an endpoint, too.
                let no_authorities = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
                builder = builder.with_allow_http(true).with_config(no_authorities, "true");
            }
            if let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() {
                builder = builder.with_config(key, value);
            }
        }
        ensure!(
            has_credentials,
            "no credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or see docs/backup.md \
             for alternatives"
        );
        kvorum_tls::install_provider();
        Bucket::of(Box::new(builder.with_bucket_name(bucket).build()?), prefix)
    }

    pub(super) fn of(objects: Box<dyn ObjectStore>, prefix: &str) -> Result<Bucket> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("starting the async runtime")?;
        Ok(Bucket { objects, prefix: Path::parse(prefix)?, runtime })
    }

    fn path(&self, name: &str) -> Result<Path> {
        Ok(Path::parse(format!("{}/{name}", self.prefix))?)
    }

    fn delete(&self, path: &Path) -> Result<()> {
        match self.runtime.block_on(self.objects.delete(path)) {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            outcome => Ok(outcome?),
        }
    }
}

impl Files for Bucket {
    fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>> {
        Ok(Box::new(Upload { bucket: self, path: self.path(name)?, part: Vec::new(), parts: None }))
    }

    fn len(&self, name: &str) -> Result<Option<u64>> {
        match self.runtime.block_on(self.objects.head(&self.path(name)?)) {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            outcome => Ok(Some(outcome?.size)),
        }
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        if len == 0 {
            return Ok(Vec::new());
        }
        Ok(self
            .runtime
            .block_on(self.objects.get_range(&self.path(name)?, offset..offset + len as u64))?
            .into())
    }

    fn folders(&self) -> Result<Vec<String>> {
        let listed = self.runtime.block_on(self.objects.list_with_delimiter(Some(&self.prefix)))?;
        Ok(listed.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.delete(&self.path(name)?)
    }

    fn remove_folder(&self, name: &str) -> Result<()> {
        let listed = self.runtime.block_on(self.objects.list_with_delimiter(Some(&self.path(name)?)))?;
        listed.objects.iter().try_for_each(|object| self.delete(&object.location))
    }
}

impl Upload<'_> {
    fn send_part(&mut self, part: Vec<u8>) -> Result<()> {
        self.bucket.runtime.block_on(async {
            let parts = match &mut self.parts {
                Some(parts) => parts,
                none => none.insert(self.bucket.objects.put_multipart(&self.path).await?),
            };
            Ok(parts.put_part(part.into()).await?)
        })
    }
}

impl NewFile for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.part.extend_from_slice(bytes);
        // Some services demand that all parts but the last have one size.
        while self.part.len() > PART_BYTES {
            let rest = self.part.split_off(PART_BYTES);
            let part = std::mem::replace(&mut self.part, rest);
            self.send_part(part)?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        let (Bucket { objects, runtime, .. }, last) = (self.bucket, std::mem::take(&mut self.part));
        if self.parts.is_none() {
            return Ok(runtime.block_on(objects.put(&self.path, last.into())).map(drop)?);
        }
        self.send_part(last)?;
        self.parts.as_mut().map(|parts| runtime.block_on(parts.complete())).transpose()?;
        self.parts = None;
        Ok(())
    }
}

impl Drop for Upload<'_> {
    /// The parts of an unfinished upload are invisible, but cost money.
    fn drop(&mut self) {
        if let Some(parts) = &mut self.parts {
            let _ = self.bucket.runtime.block_on(parts.abort());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_service_is_asked_for_credentials_unless_a_variable_names_it() {
        let variables = [("AWS_REGION", "eu-west-1"), ("AWS_ACCESS_KEY_ID", "")]
            .map(|(name, value)| (name.into(), value.into()));
        let error = Bucket::open("bucket/prefix", variables.into_iter()).err().unwrap();
        assert!(error.to_string().contains("no credentials"), "{error}");
    }
}
