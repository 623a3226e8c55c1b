//! RESP, the protocol of Redis: requests in ([`RequestDecoder`]), replies out ([`RespSink`]).
//!
//! Contract: no IO. The decoder takes any bytes without a panic and answers malformed requests with Redis's own error
//! texts. The sink writes RESP2 or RESP3 into one buffer that is reused.
//!
//! Left out: RESP3 requests (clients send RESP2 arrays in both protocols) and RESP3's attributes.

mod inline;
mod reply;
mod request;

pub use inline::{Unbalanced, split as split_words};
pub use reply::{BufferMeter, Protocol, RespSink};
pub use request::{ProtocolError, RequestDecoder, RequestLimits};
