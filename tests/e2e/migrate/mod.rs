//! Data that moves between Redis and Kvorum.

pub(crate) mod import_export;
mod rdb_and_migrate;
