//! Keeps the automatic retries of go-redis and redis-py from repeating writes at an endpoint or proxy.
//!
//! Both resend a request after a timeout, so they get their answer before it (`adaptations::SHORTER_HOLD`). go-redis
//! also resends a whole pipeline after certain errors, so it gets another one (`adaptations::NO_PIPELINE_RETRY`).

use super::*;
use crate::adaptations::{NO_PIPELINE_RETRY, SHORTER_HOLD, SHORTER_PYTHON_HOLD};
use crate::client::Profile;
use kvorum_endpoint::reply_len;

/// The first version of go-redis that times out after 5 s. Older ones do after 3 s.
const PATIENT_VERSION: (u32, u32) = (9, 22);
/// The first version of redis-py that times out after 5 s. Older ones wait without limit.
const PYTHON_TIMEOUT_VERSION: (u32, u32) = (8, 0);
const PATIENT_HOLD: Duration = Duration::from_secs(4);
const HOLD: Duration = Duration::from_millis(2500);

/// The errors that go-redis retries.
const RETRIED: [&[u8]; 7] = [
    b"-CLUSTERDOWN ",
    b"-TRYAGAIN ",
    b"-LOADING ",
    b"-READONLY ",
    b"-MASTERDOWN ",
    b"-NOREPLICAS ",
    b"-ERR max number of clients reached",
];
const NO_RETRY: &[u8] = b"-NORETRY ";
/// A read of this size may end where a packet does, so more of its pipeline may be on the way.
const PACKET_BYTES: usize = 1024;

/// How long after its arrival a command may wait for a leader.
#[derive(Clone, Copy)]
pub(super) struct LibraryHold {
    pub(super) time: Duration,
    /// It covers a blocking command with a shorter timeout than this. Zero if the library extends its own timeout.
    pub(super) blocking_time: Duration,
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// `None` unless the client's library limits the hold.
    pub(super) fn library_hold(&self) -> Option<LibraryHold> {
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

fn hold_of(profile: &Profile) -> Option<LibraryHold> {
    let version = || {
        let mut numbers = std::str::from_utf8(&profile.lib_ver).ok()?.split('.');
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    if SHORTER_HOLD.applies_to(&profile.lib_name) {
        let time = if version() >= Some(PATIENT_VERSION) { PATIENT_HOLD } else { HOLD };
        return Some(LibraryHold { time, blocking_time: Duration::ZERO });
    }
    let times_out =
        SHORTER_PYTHON_HOLD.applies_to(&profile.lib_name) && version() >= Some(PYTHON_TIMEOUT_VERSION);
    times_out.then_some(LibraryHold { time: PATIENT_HOLD, blocking_time: PATIENT_HOLD })
}
