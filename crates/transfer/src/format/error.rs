//! Why an RDB file, an AOF or a manifest cannot be read.

use std::io;

/// A failure to read a file. Offsets count bytes from the start of the file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file ends unexpectedly.
    #[error("truncated at offset {offset}")]
    Truncated {
        /// The length of the file.
        offset: u64,
    },
    /// The file violates the format or exceeds a limit.
    #[error("invalid data at offset {offset}: {problem}")]
    Malformed {
        /// Where the problem was detected.
        offset: u64,
        /// What is wrong.
        problem: FormatError,
    },
    /// An I/O operation failed.
    #[error("I/O error at offset {offset}: {source}")]
    Io {
        /// How far the file was read.
        offset: u64,
        /// The underlying error.
        source: io::Error,
    },
}

/// A violation of a file format or of a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum FormatError {
    // Whole files.
    #[error("not an RDB file or an AOF")]
    UnknownFormat,
    #[error("this is a {0} file; unpack it first, or pipe its content to --from -")]
    Archive(&'static str),
    #[error("the file was converted to text, for example by > in PowerShell; copy it again as binary data")]
    ConvertedToText,
    #[error(
        "unexpected data after the end of the snapshot; pass concatenated files separately, or cut the file at \
         this offset"
    )]
    DataAfterSnapshot,

    // RDB files and DUMP payloads.
    #[error("unsupported header {}; expected Redis up to 8.10 or Valkey up to 9", .0.escape_ascii())]
    UnsupportedHeader([u8; 9]),
    #[error("checksum mismatch; the file is corrupt")]
    ChecksumMismatch,
    #[error("the file was saved during a slot migration")]
    SlotMigration,
    #[error("unknown value type or opcode {0}; the file is corrupt, or uses an unsupported feature")]
    UnknownType(u8),
    #[error(
        "cannot skip Dragonfly's value type or opcode {0}; write the file with SAVE RDB, or import the running server"
    )]
    DragonflyExtension(u8),
    #[error("invalid database number")]
    InvalidDatabase,
    #[error("invalid length encoding")]
    InvalidLength,
    #[error("corrupt LZF string")]
    InvalidLzf,
    #[error("invalid listpack")]
    InvalidListpack,
    #[error("corrupt module data")]
    InvalidModuleData,
    #[error("corrupt array element")]
    InvalidArrayElement,
    #[error("key or function library exceeds 8 MiB")]
    NameTooLong,
    #[error("unexpected bytes after the value")]
    TrailingBytes,

    // AOFs and replication streams.
    #[error("expected a command")]
    ExpectedCommand,
    #[error("expected a bulk string")]
    ExpectedArgument,
    #[error("expected CRLF")]
    ExpectedCrlf,
    #[error("line exceeds 64 KiB")]
    LineTooLong,
    #[error("unbalanced MULTI and EXEC")]
    UnbalancedTransaction,
    #[error("command or transaction exceeds 32 MiB")]
    CommandTooLarge,

    // AOF manifests.
    #[error("invalid quoted string")]
    InvalidQuoting,
    #[error("missing or invalid field `{0}`")]
    InvalidField(&'static str),
    #[error("file name contains a path")]
    PathInFileName,
    #[error("more than one base file")]
    DuplicateBase,
    #[error("incremental files are out of order")]
    OutOfOrder,
    #[error("the manifest lists no files")]
    NoFiles,
}
