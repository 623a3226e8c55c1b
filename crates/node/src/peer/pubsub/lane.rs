//! The messages that wait for one other server, in order.
//!
//! Contract: a message stays until the server has acknowledged it, or until it is dropped. A lane that resends
//! leaves a gap in the place of dropped messages, so that the server learns of them.

use kvorum_proto::admin as rpc;
use kvorum_replica::RESEND_TIME;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Memory of a message beside its texts.
const MESSAGE_BYTES: usize = 192;

/// Messages travel together up to this size.
const TOGETHER_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Lane {
    waiting: VecDeque<Waiting>,
    /// The number of the unacknowledged request, and how many of the first messages it carries.
    request: Option<(u64, usize)>,
    /// Memory of the messages.
    pub(super) bytes: usize,
    /// The server did not answer the last request.
    pub(super) is_failing: bool,
    /// Wakes the task that sends.
    pub(super) changed: Arc<Notify>,
}

/// A message and its place among those of all lanes.
#[derive(Clone)]
pub(super) struct Waiting {
    pub(super) publication: rpc::Publication,
    pub(super) ticket: u64,
    pub(super) since: Instant,
}

impl Waiting {
    fn as_gap(&self) -> Waiting {
        let publication = rpc::Publication { is_event: true, is_gap: true, ..Default::default() };
        Waiting { publication, ticket: self.ticket, since: self.since }
    }

    /// Whether a subscriber could miss it. Marks repeat, and MONITOR promises nothing.
    fn leaves_gap(&self) -> bool {
        let publication = &self.publication;
        !publication.is_event || publication.is_gap || !publication.channel.is_empty()
    }

    /// Whether it counts as a lost message when it is dropped.
    pub(super) fn is_message(&self) -> bool {
        !self.publication.is_mark && !self.publication.is_gap
    }
}

impl Lane {
    pub(super) fn push(&mut self, message: Waiting) {
        self.bytes += size(&message.publication);
        self.waiting.push_back(message);
        self.changed.notify_one();
    }

    /// Records that a message does not fit.
    pub(super) fn skip(&mut self, message: &Waiting) {
        if !message.leaves_gap() {
            return;
        }
        let is_unsent = self.waiting.len() > self.request.map_or(0, |(_, count)| count);
        match self.waiting.back_mut().filter(|last| is_unsent && last.publication.is_gap) {
            Some(gap) => gap.since = message.since,
            None => self.push(message.as_gap()),
        }
    }

    /// Drops the messages that have waited for [`RESEND_TIME`], and returns their number.
    pub(super) fn expire(&mut self) -> usize {
        let mut expired = 0;
        let mut gap = None;
        let now = Instant::now();
        while let Some(message) = self.waiting.pop_front_if(|first| now - first.since >= RESEND_TIME) {
            self.bytes -= size(&message.publication);
            self.request = None;
            expired += usize::from(message.is_message());
            gap = message.leaves_gap().then(|| message.as_gap()).or(gap);
        }
        if let Some(gap) = gap {
            self.waiting.push_front(gap);
        }
        expired
    }

    /// The number and the messages of the next request. It repeats an unacknowledged one.
    pub(super) fn request(&mut self, number: impl FnOnce() -> u64) -> (u64, Vec<rpc::Publication>) {
        let (number, count) = *self.request.get_or_insert_with(|| {
            let mut bytes = 0;
            let fitting = self.waiting.iter().take_while(|message| {
                bytes += size(&message.publication);
                bytes <= TOGETHER_BYTES
            });
            (number(), fitting.count().max(1))
        });
        let now = Instant::now();
        let with_age = |message: &Waiting| rpc::Publication {
            age_ms: u32::try_from((now - message.since).as_millis()).unwrap_or(u32::MAX),
            ..message.publication.clone()
        };
        (number, self.waiting.iter().take(count).map(with_age).collect())
    }

    /// Removes the messages of the last request, and returns their number.
    pub(super) fn finish_request(&mut self) -> usize {
        let count = self.request.take().map_or(0, |(_, count)| count);
        self.bytes -= self.waiting.drain(..count).map(|message| size(&message.publication)).sum::<usize>();
        if self.waiting.is_empty() {
            self.waiting.shrink_to(64);
        }
        count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The ticket of the oldest message that the server may still get.
    pub(super) fn first_ticket(&self) -> Option<u64> {
        self.waiting.iter().find(|message| !message.publication.is_gap).map(|message| message.ticket)
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}

/// The memory of a message. That of a gap is included in the one before it.
pub(super) fn size(publication: &rpc::Publication) -> usize {
    if publication.is_gap {
        return 0;
    }
    MESSAGE_BYTES + publication.channel.len() + publication.message.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(text: &'static str) -> Waiting {
        let publication = rpc::Publication { message: text.into(), ..Default::default() };
        Waiting { publication, ticket: 1, since: Instant::now() }
    }

    fn request(lane: &mut Lane, number: u64) -> String {
        let (number, messages) = lane.request(|| number);
        let text = |it: &rpc::Publication| match it.is_gap {
            true => " gap".to_owned(),
            false => format!(" {}", it.message.escape_ascii()),
        };
        format!("{number}:{}", messages.iter().map(text).collect::<String>())
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_repeated_unchanged_and_dropped_messages_leave_one_gap() {
        let mut lane = Lane::default();
        lane.push(message("a"));
        assert_eq!(request(&mut lane, 1), "1: a");
        lane.skip(&message("b"));
        lane.skip(&message("c"));
        lane.push(message("d"));
        assert_eq!(request(&mut lane, 2), "1: a");
        lane.finish_request();
        assert_eq!(request(&mut lane, 3), "3: gap d");

        tokio::time::advance(RESEND_TIME).await;
        lane.push(message("e"));
        assert_eq!([lane.expire(), lane.expire()], [1, 0]);
        assert_eq!(request(&mut lane, 4), "4: gap e");
        lane.finish_request();
        assert_eq!((lane.bytes, lane.first_ticket()), (0, None));
    }
}
