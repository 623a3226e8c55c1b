//! Keeps the automatic retries of go-redis from repeating writes at an endpoint or proxy.
//!
//! It resends a request after a timeout, and a whole pipeline after certain errors. So it gets its answer before that
//! timeout (`adaptations::SHORTER_HOLD`), and a pipeline gets another error (`adaptations::NO_PIPELINE_RETRY`).

use super::*;
use crate::adaptations::{NO_PIPELINE_RETRY, SHORTER_HOLD};
use crate::client::Profile;
use kvorum_endpoint::reply_len;

/// The first version that is known to time out after 5 s. Version 9.14 does after 3 s.
const PATIENT_VERSION: (u32, u32) = (9, 24);
const PATIENT_HOLD: Duration = Duration::from_secs(4);
const HOLD: Duration = Duration::from_millis(2500);

/// The errors of an endpoint that go-redis retries.
const RETRIED: [&[u8]; 3] = [b"-CLUSTERDOWN ", b"-TRYAGAIN ", b"-LOADING "];
const NO_RETRY: &[u8] = b"-NORETRY ";
/// A read of this size may end where a packet does, so more of its pipeline may be on the way.
const PACKET_BYTES: usize = 1024;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// How long after its arrival a command may wait for a leader, if the client's library limits that.
    pub(super) fn library_hold(&self) -> Option<Duration> {
        self.with_endpoint_profile(hold_of).flatten()
    }

    /// Adapts the first reply to a request or pipeline that began with a read of `read_bytes`. No part of the
    /// output buffer may be written yet. Returns false if that reply is still to come.
    pub(super) fn adapt_first_reply(&mut self, read_bytes: usize) -> bool {
        let mut replies = self.out.bytes();
        while replies.starts_with(b">") {
            replies = &replies[reply_len(replies).unwrap_or(replies.len())..];
        }
        if !replies.starts_with(b"-") {
            return !replies.is_empty();
        }
        let is_only_request = read_bytes < PACKET_BYTES
            && self.pipeline.is_empty()
            && self.decoder.pending_bytes() == 0
            && reply_len(replies) == Some(replies.len());
        if !is_only_request
            && RETRIED.iter().any(|code| replies.starts_with(code))
            && self.with_endpoint_profile(|profile| NO_PIPELINE_RETRY.applies_to(&profile.lib_name))
                == Some(true)
        {
            let start = self.out.mark() - replies.len();
            let adapted = [NO_RETRY, &replies[1..]].concat();
            self.out.mute_since(start);
            self.out.append_raw(&adapted);
        }
        true
    }
}

fn hold_of(profile: &Profile) -> Option<Duration> {
    let version = || {
        let mut numbers = std::str::from_utf8(&profile.lib_ver).ok()?.split('.');
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    let hold = || if version() >= Some(PATIENT_VERSION) { PATIENT_HOLD } else { HOLD };
    SHORTER_HOLD.applies_to(&profile.lib_name).then(hold)
}
