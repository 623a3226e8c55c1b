//! Streams one object in S3 or Azure Blob Storage, for import and export.

use super::NewFile;
use super::bucket::{Bucket, Upload};
use super::error::StoreError;
use super::variables::Variables;
use object_store::ObjectMeta;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};

/// Bytes that one request downloads.
const READ_BYTES: u64 = 8 << 20;

/// Whether the location is in S3 or Azure Blob Storage.
pub fn is_object_url(location: &str) -> bool {
    location.starts_with("s3://") || location.starts_with("az://")
}

/// A buffered reader of an object. Reading fails if the object is replaced meanwhile.
pub struct ObjectReader {
    bucket: Bucket,
    object: ObjectMeta,
    position: u64,
    buffer: Vec<u8>,
    buffer_offset: u64,
}

impl ObjectReader {
    /// Opens `s3://BUCKET/NAME` or `az://CONTAINER/NAME`.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such object; those of the credentials and the service.
    pub fn open(url: &str) -> io::Result<ObjectReader> {
        let bucket = open_bucket(url)?;
        let object = bucket.head(&bucket.prefix).map_err(to_io)?;
        let object = object.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "no such object"))?;
        Ok(ObjectReader { bucket, object, position: 0, buffer: Vec::new(), buffer_offset: 0 })
    }

    /// The size of the object in bytes.
    pub fn size(&self) -> u64 {
        self.object.size
    }
}

impl Read for ObjectReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let buffered = self.buffer_offset..self.buffer_offset + self.buffer.len() as u64;
        if !buffered.contains(&self.position) {
            let range = self.position..self.size().min(self.position.saturating_add(READ_BYTES));
            self.buffer =
                self.bucket.get(&self.object.location, range, self.object.e_tag.clone()).map_err(to_io)?;
            self.buffer_offset = self.position;
        }
        let mut unread = &self.buffer[(self.position - self.buffer_offset) as usize..];
        let len = unread.read(out)?;
        self.position += len as u64;
        Ok(len)
    }
}

impl Seek for ObjectReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(distance) => self.size().checked_add_signed(distance),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

/// A buffered writer of an object, which appears or changes only in [`ObjectWriter::finish`].
pub struct ObjectWriter(Upload);

impl ObjectWriter {
    /// Prepares an upload to `s3://BUCKET/NAME` or `az://CONTAINER/NAME`, without sending a request.
    ///
    /// # Errors
    /// When the URL or the credentials are incomplete.
    pub fn create(url: &str) -> io::Result<ObjectWriter> {
        let bucket = open_bucket(url)?;
        Ok(ObjectWriter(bucket.upload(bucket.prefix.clone())))
    }

    /// Completes the upload.
    ///
    /// # Errors
    /// Those of the service.
    pub fn finish(mut self) -> io::Result<()> {
        self.0.finish().map_err(to_io)
    }
}

impl Write for ObjectWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(to_io)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A bucket whose prefix is the name of the object.
fn open_bucket(url: &str) -> io::Result<Bucket> {
    let bucket =
        Bucket::open(url, &Variables::of_process(), super::retry::Attempts::Several).map_err(to_io)?;
    if bucket.prefix.is_root() || url.ends_with('/') {
        return Err(io::Error::new(ErrorKind::NotFound, StoreError::ObjectName));
    }
    Ok(bucket)
}

fn to_io(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}
