//! A RESP2 client for a single connection: [`Client`] for async code, [`BlockingClient`] for threads.
//!
//! The server is not trusted: replies are bounded by [`ClientLimits`] and decoded in linear time.
//! [`ClientError`] tells whether a failed command may have run. Retries and redirects are up to the caller.

mod blocking;
mod connection;
mod decoder;
mod error;
mod reply;
#[cfg(test)]
mod tests;

pub use blocking::BlockingClient;
pub use connection::{Client, ClientLimits};
pub use decoder::{MAX_REPLY_DEPTH, ReplyHeader};
pub use error::{ClientError, DecodeError, ErrorCode, ErrorReply, Interruption};
pub use reply::Reply;
