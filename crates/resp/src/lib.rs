//! RESP, the Redis protocol.
//!
//! The server side performs no I/O. [`RequestDecoder`] accepts arbitrary bytes and reports malformed requests
//! with Redis's error messages. [`RespSink`] encodes RESP2 or RESP3 replies into a reusable buffer.
//! [`client`] is the other side, used by the command-line tools and by MIGRATE.
//!
//! Not supported: RESP3 attributes and RESP3 requests (clients send RESP2 arrays in both protocols).

pub mod client;
mod inline;
mod reply;
mod request;

pub use inline::{Unbalanced, split as split_words};
pub use reply::{BufferMeter, Protocol, RespSink, reply_ends};
pub use request::{ProtocolError, RequestDecoder, RequestLimits};
