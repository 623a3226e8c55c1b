//! Messages and services between servers, generated from the `.proto` files of this crate by `tools/protobuf`.
//!
//! - [`raft`]: the messages of Raft, between peers and on disk;
//! - [`peer`]: the connections that carry them;
//! - [`admin`]: forming a cluster, showing its state, moving leaders.
//!
//! Contract: proto3, so unknown fields are skipped and absent ones are zero; numbers are never reused. The `.proto`
//! files describe the meaning of each message. Out of scope: conversions, which belong to the users of a message, and
//! the content of entries, which is opaque here.

/// The messages of Raft, between peers and on disk (`raft.proto`).
pub mod raft {
    /// Version 1.
    #[allow(missing_docs, clippy::doc_markdown, clippy::all)]
    pub mod v1 {
        include!("generated/kvorum.raft.v1.rs");
    }
    pub use v1::*;
}

/// Connections for Raft's messages between servers (`peer.proto`).
pub mod peer {
    /// Version 1.
    #[allow(missing_docs, clippy::doc_markdown, clippy::all)]
    pub mod v1 {
        include!("generated/kvorum.peer.v1.rs");
    }
    pub use v1::*;
}

/// Administration of a server and its cluster (`admin.proto`).
pub mod admin {
    /// Version 1.
    #[allow(missing_docs, clippy::doc_markdown, clippy::all)]
    pub mod v1 {
        include!("generated/kvorum.admin.v1.rs");
    }
    pub use v1::*;
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use prost::Message;

    #[test]
    fn the_generated_code_is_up_to_date() {
        for name in ["raft", "peer", "admin"] {
            let checksum = crc32c::crc32c(&std::fs::read(format!("proto/{name}.proto")).unwrap());
            let code = std::fs::read_to_string(format!("src/generated/kvorum.{name}.v1.rs")).unwrap();
            let is_current = code.contains(&format!("CRC-32C {checksum:08x}"));
            assert!(
                is_current,
                "{name}.proto has changed: run `UPDATE_PROTOBUF=1 cargo xtask test protobuf`"
            );
        }
    }

    #[test]
    fn entries_share_the_receive_buffer() {
        let request = raft::AppendRequest {
            entries: vec![raft::Entry {
                term: 1,
                index: 2,
                payload: Bytes::from_static(b"payload"),
                election: 3,
            }],
            ..Default::default()
        };
        let encoded = Bytes::from(request.encode_to_vec());
        let range = encoded.as_ptr_range();
        let decoded = raft::AppendRequest::decode(encoded.clone()).unwrap();
        assert_eq!(decoded, request);
        assert!(range.contains(&decoded.entries[0].payload.as_ptr()), "the payload was copied");
    }

    #[test]
    fn numbers_written_to_disk_are_frozen() {
        let log_id = raft::LogId { term: 3, index: 4, election: 5 };
        assert_eq!(log_id.encode_to_vec(), [0x08, 3, 0x10, 4, 0x19, 5, 0, 0, 0, 0, 0, 0, 0]);
        let vote = raft::Vote { term: 3, replica: 4, committed: true, election: 5 };
        assert_eq!(vote.encode_to_vec(), [0x08, 3, 0x10, 4, 0x18, 1, 0x21, 5, 0, 0, 0, 0, 0, 0, 0]);
        let membership = raft::Membership {
            voters: vec![raft::Voters { replica: vec![1, 2] }],
            members: vec![raft::Member { replica: 1, server: 2, addr: "a:1".into() }],
        };
        let expected = [0x0a, 4, 0x0a, 2, 1, 2, 0x12, 9, 0x08, 1, 0x10, 2, 0x1a, 3, b'a', b':', b'1'];
        assert_eq!(membership.encode_to_vec(), expected);
    }
}
