//! The greeting of a connection to the peer port that carries the bytes of a client, in the format of `peer.proto`.

use std::{io, time::Duration};

use kvorum_proto::peer::Relay;
use kvorum_tls::Stream;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The first bytes of a connection; the last byte is the version.
pub(super) const MAGIC: [u8; 8] = *b"CLIENT\x00\x01";

/// The answer of a server that takes the client.
pub const RELAY_TAKEN: u8 = 1;

const GREETING_BYTES: u32 = 1024;
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);

/// Introduces a client on a new connection, and waits until the other server has taken it.
///
/// # Errors
/// When that server refuses the client, or does not answer in time.
pub async fn open_relay(stream: &mut Stream, relay: &Relay) -> io::Result<()> {
    let message = relay.encode_to_vec();
    let greeting = [&MAGIC[..], &(message.len() as u32).to_le_bytes(), &message].concat();
    stream.write_all(&greeting).await?;
    match tokio::time::timeout(GREETING_TIMEOUT, stream.read_u8()).await?? {
        RELAY_TAKEN => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Reads the greeting of an accepted connection.
pub(super) async fn accept(stream: &mut Stream) -> io::Result<Relay> {
    let reading = async {
        let mut magic = [0; MAGIC.len()];
        stream.read_exact(&mut magic).await?;
        let length = stream.read_u32_le().await?;
        if magic != MAGIC || length > GREETING_BYTES {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        let mut message = vec![0; length as usize];
        stream.read_exact(&mut message).await?;
        Relay::decode(&message[..]).map_err(io::Error::other)
    };
    tokio::time::timeout(GREETING_TIMEOUT, reading).await?
}
