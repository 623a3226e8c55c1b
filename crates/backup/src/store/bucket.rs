//! Files under a prefix of an S3 bucket or an Azure container.

use super::error::StoreError;
use super::retry::{Attempts, RetryPolicy};
use super::variables::Variables;
use super::{Files, NewFile, StoredFile, azure, concurrent, s3};
use anyhow::{Context, Result, anyhow, ensure};
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{
    GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload, PutPayloadMut,
};
use std::ops::Range;
use std::sync::Arc;
use tokio::runtime::Runtime;

/// Bytes of a part of an upload. S3 accepts 10,000 parts, and Azure 50,000.
pub(super) const PART_BYTES: usize = 16 << 20;

/// The smallest part that S3 accepts.
const SMALL_PART_BYTES: usize = 5 << 20;

/// A part grows by blocks of this size. The reallocations of a single buffer would take three times its memory.
const BLOCK_BYTES: usize = 64 << 10;

/// The configured client of a service.
pub(super) struct Client {
    pub(super) objects: Box<dyn ObjectStore>,
    /// Replaces the deletion of `objects`.
    pub(super) blob_deletion: Option<azure::BlobDeletion>,
    pub(super) checksums: Option<s3::ChecksumUploads>,
    pub(super) retry: RetryPolicy,
}

impl Client {
    /// Sends the first data of an object, again with a checksum if the service demands one.
    fn begin_upload<T>(
        &self,
        mut upload: impl FnMut(&dyn ObjectStore) -> object_store::Result<T>,
    ) -> object_store::Result<T> {
        let checksums = self.checksums.as_ref();
        let objects = || checksums.and_then(s3::ChecksumUploads::client).unwrap_or(&*self.objects);
        match upload(objects()) {
            Err(error) if checksums.is_some_and(|checksums| checksums.enable_after(&error)) => {
                upload(objects())
            }
            outcome => outcome,
        }
    }
}

#[derive(Clone)]
pub(super) struct Bucket {
    client: Arc<Client>,
    pub(super) prefix: Path,
    runtime: Arc<OwnRuntime>,
    part_bytes: usize,
}

/// A runtime that a task may drop. Tokio's own `drop` waits for threads, and panics there.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.as_ref().expect("it is taken only by `drop`").block_on(future)
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

pub(super) struct Upload {
    bucket: Bucket,
    path: Path,
    part: PutPayloadMut,
    /// Begins with the first full part.
    parts: Option<Box<dyn MultipartUpload>>,
}

impl Bucket {
    /// Opens `s3://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`, without sending a request.
    pub(super) fn open(url: &str, variables: &Variables, attempts: Attempts) -> Result<Bucket> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let client = match scheme {
            "s3" => s3::client,
            "az" => azure::client,
            _ => return Err(StoreError::Scheme(scheme.to_owned()).into()),
        };
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let has_query = rest.split_once('?').is_some_and(|(_, query)| query.contains('='));
        ensure!(!has_query && !name.contains('@'), StoreError::CredentialsInLocation);
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:$".contains(&byte);
        ensure!(!name.is_empty() && name.bytes().all(is_valid), StoreError::BucketName);
        kvorum_tls::install_provider();
        Bucket::of(client(name, variables, attempts).with_context(|| url.to_owned())?, prefix)
    }

    pub(super) fn of(client: Client, prefix: &str) -> Result<Bucket> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("starting the async runtime")?;
        Ok(Bucket {
            client: Arc::new(client),
            prefix: Path::parse(prefix)?,
            runtime: Arc::new(OwnRuntime(Some(runtime))),
            part_bytes: PART_BYTES,
        })
    }

    fn path(&self, name: &str) -> Result<Path> {
        Ok(Path::parse(format!("{}/{name}", self.prefix))?)
    }

    /// Sends an idempotent request, with retries.
    fn send<T, F>(&self, request: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        self.client.retry.run(|| self.runtime.block_on(request()))
    }

    pub(super) fn head(&self, path: &Path) -> Result<Option<ObjectMeta>> {
        if_found(self.send(|| self.client.objects.head(path)))
    }

    /// Fails if `e_tag` is given and the object has been replaced since.
    pub(super) fn get(&self, path: &Path, range: Range<u64>, e_tag: Option<String>) -> Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let len = range.end - range.start;
        let options = &GetOptions { range: Some(range.into()), if_match: e_tag, ..GetOptions::default() };
        let request =
            || async move { self.client.objects.get_opts(path, options.clone()).await?.bytes().await };
        let bytes = self.send(request).map_err(flatten)?;
        ensure!(bytes.len() as u64 == len, std::io::Error::from(std::io::ErrorKind::UnexpectedEof));
        Ok(bytes.into())
    }

    pub(super) fn upload(&self, path: Path) -> Upload {
        Upload { bucket: self.clone(), path, part: empty_part(), parts: None }
    }

    fn put_whole(&self, path: &Path, content: &PutPayload) -> Result<()> {
        match self.client.begin_upload(|objects| self.send(|| objects.put(path, content.clone()))) {
            // An immutable container also rejects the repetition of an upload whose reply was lost.
            Err(object_store::Error::AlreadyExists { .. }) if self.holds(path, content)? => Ok(()),
            outcome => outcome.map(drop).map_err(flatten),
        }
    }

    fn holds(&self, path: &Path, content: &PutPayload) -> Result<bool> {
        /// Reading in pieces keeps a second copy of the content out of memory.
        const PIECE_BYTES: u64 = 256 << 10;
        let len = content.content_length() as u64;
        if self.head(path)?.is_none_or(|object| object.size != len) {
            return Ok(false);
        }
        let mut expected = content.iter().flatten();
        for start in (0..len).step_by(PIECE_BYTES as usize) {
            let piece = self.get(path, start..len.min(start + PIECE_BYTES), None)?;
            if !piece.iter().eq(expected.by_ref().take(piece.len())) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// With Azure's hierarchical namespace, a directory outlives its files, and can be deleted only when it is empty.
    fn remove_directories(&self, folder: &str) -> Result<()> {
        for child in self.folders(folder)?.unwrap_or_default() {
            self.remove_directories(&format!("{folder}/{child}"))?;
        }
        self.remove(folder)
    }

    fn objects_under(&self, folder: &Path) -> Result<Vec<ObjectMeta>> {
        self.send(|| self.client.objects.list(Some(folder)).try_collect::<Vec<_>>()).map_err(flatten)
    }

    fn delete(&self, path: &Path) -> Result<()> {
        let outcome = match &self.client.blob_deletion {
            Some(deletion) => self.send(|| deletion.delete(path)),
            None => self.send(|| self.client.objects.delete(path)),
        };
        if_found(outcome).map(drop)
    }
}

impl Files for Bucket {
    fn use_small_parts(&mut self) {
        self.part_bytes = SMALL_PART_BYTES;
    }

    fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>> {
        Ok(Box::new(self.upload(self.path(name)?)))
    }

    /// Uses one request: in Azure, committing a multipart upload discards the parts of a concurrent one.
    fn put(&self, name: &str, content: &PutPayload) -> Result<()> {
        self.put_whole(&self.path(name)?, content)
    }

    fn put_if_absent(&self, name: &str, content: &[u8]) -> Result<()> {
        let path = &self.path(name)?;
        let put = |objects: &dyn ObjectStore| {
            self.send(|| {
                objects.put_opts(path, content.to_vec().into(), object_store::PutMode::Create.into())
            })
        };
        match self.client.begin_upload(put) {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(flatten(error)),
        }
    }

    fn len(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.head(&self.path(name)?)?.map(|object| object.size))
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        self.get(&self.path(name)?, offset..offset + len as u64, None)
    }

    fn read_all(&self, name: &str, limit_bytes: u64) -> Result<Option<Vec<u8>>> {
        let path = &self.path(name)?;
        let request = || async move {
            let object = self.client.objects.get(path).await?;
            if object.meta.size > limit_bytes {
                return Ok(Err(StoreError::TooLarge { bytes: object.meta.size, limit_bytes }));
            }
            Ok(Ok(Vec::from(object.bytes().await?)))
        };
        Ok(if_found(self.send(request))?.transpose()?)
    }

    fn folders(&self, folder: &str) -> Result<Option<Vec<String>>> {
        let folder = self.path(folder)?;
        let listed = self.send(|| self.client.objects.list_with_delimiter(Some(&folder))).map_err(flatten)?;
        Ok(Some(listed.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect()))
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<StoredFile>> {
        let offset = format!("{folder}/{after}");
        let folder = self.path(folder)?;
        let objects = if after.is_empty() {
            self.objects_under(&folder)?
        } else {
            let offset = &self.path(&offset)?;
            let request =
                || self.client.objects.list_with_offset(Some(&folder), offset).try_collect::<Vec<_>>();
            self.send(request).map_err(flatten)?
        };
        let relative = |object: &ObjectMeta| {
            let name: Path = object.location.prefix_match(&folder)?.collect();
            (!name.is_root()).then(|| StoredFile { name: name.into(), bytes: object.size })
        };
        Ok(objects.iter().filter_map(relative).collect())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.delete(&self.path(name)?)
    }

    fn remove_folder(&self, name: &str) -> Result<()> {
        let objects = self.objects_under(&self.path(name)?)?;
        concurrent::try_for_each(&objects, |object| self.delete(&object.location))?;
        if self.client.blob_deletion.is_some() {
            self.remove_directories(name)?;
        }
        Ok(())
    }
}

impl Upload {
    fn append(&mut self, bytes: &[u8]) {
        for block in bytes.chunks(BLOCK_BYTES) {
            self.part.extend_from_slice(block);
        }
    }

    fn take_part(&mut self) -> PutPayload {
        std::mem::replace(&mut self.part, empty_part()).freeze()
    }

    fn send_part(&mut self) -> Result<()> {
        let part = self.take_part();
        let runtime = &self.bucket.runtime;
        let sent = match &mut self.parts {
            Some(parts) => runtime.block_on(async { parts.put_part(part).await }),
            none => self.bucket.client.begin_upload(|objects| {
                runtime.block_on(async {
                    if let Some(mut rejected) = none.take() {
                        let _ = rejected.abort().await;
                    }
                    none.insert(objects.put_multipart(&self.path).await?).put_part(part.clone()).await
                })
            }),
        };
        sent.map_err(flatten)
    }
}

impl NewFile for Upload {
    fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        // Some services demand that all parts but the last have one size.
        while self.part.content_length() + bytes.len() > self.bucket.part_bytes {
            let (head, rest) = bytes.split_at(self.bucket.part_bytes - self.part.content_length());
            self.append(head);
            self.send_part()?;
            bytes = rest;
        }
        self.append(bytes);
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        if self.parts.is_none() {
            let whole = self.take_part();
            return self.bucket.put_whole(&self.path, &whole);
        }
        self.send_part()?;
        if let Some(parts) = &mut self.parts {
            self.bucket.runtime.block_on(parts.complete()).map_err(flatten)?;
        }
        self.parts = None;
        Ok(())
    }
}

impl Drop for Upload {
    /// The parts of an unfinished upload are invisible, but cost money. Azure has no request that deletes them.
    fn drop(&mut self) {
        if let Some(parts) = &mut self.parts {
            let _ = self.bucket.runtime.block_on(parts.abort());
        }
    }
}

fn empty_part() -> PutPayloadMut {
    PutPayloadMut::new().with_block_size(BLOCK_BYTES)
}

fn if_found<T>(outcome: object_store::Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        outcome => outcome.map(Some).map_err(flatten),
    }
}

/// The message of an `object_store` error repeats most of its sources, so printing the chain would repeat them again.
fn flatten(error: object_store::Error) -> anyhow::Error {
    let message = error.to_string();
    if message.contains("ImmutableDueTo") {
        return StoreError::Immutable.into();
    }
    let cause = anyhow::Error::new(error).root_cause().to_string();
    if message.contains(&cause) { anyhow!(message) } else { anyhow!("{message}: {cause}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_buffers_one_small_part_in_blocks() {
        let objects = Box::new(object_store::memory::InMemory::new());
        let retry = RetryPolicy { timeout: std::time::Duration::ZERO, attempts: Attempts::One };
        let mut bucket =
            Bucket::of(Client { objects, blob_deletion: None, checksums: None, retry }, "prefix").unwrap();
        bucket.use_small_parts();
        let mut upload = bucket.upload(Path::from("file"));
        upload.write(&vec![0; SMALL_PART_BYTES + 2 * BLOCK_BYTES]).unwrap();
        let buffered: Vec<usize> = upload.take_part().iter().map(|block| block.len()).collect();
        assert_eq!(buffered, [BLOCK_BYTES; 2]);
    }
}
