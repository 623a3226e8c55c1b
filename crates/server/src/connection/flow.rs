//! Reads from the socket, writes to it, and limits how many bytes may wait.

use super::*;

/// Free space in the buffer for each read.
pub(super) const READ_BYTES: usize = 16 * 1024;
/// Bytes that may be read ahead while an outcome is pending: enough to notice that a client has disconnected.
pub(super) const READ_AHEAD_BYTES: usize = 256 * 1024;
/// The largest request of a client that has not authenticated.
pub(super) const STRANGER_REQUEST_BYTES: u64 = 1024 * 1024;
/// How long a client may take to read its last replies before the connection closes.
pub(super) const GOODBYE_TIMEOUT: Duration = Duration::from_secs(5);

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Writes as many replies as the client takes, and returns whether there were any. Drops replies that the client can no longer take.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> bool {
        if self.out.is_cut() {
            return false;
        }
        let mut progress = false;
        while self.sent < self.out.bytes().len() && !self.write_closed {
            let unsent = &self.out.bytes()[self.sent..];
            match Pin::new(&mut self.stream).poll_write(cx, unsent) {
                Poll::Pending => {
                    if self.sent > self.out.bytes().len() / 2 {
                        // Frees the part that is written, so that a client that never catches up does not keep it in memory.
                        self.out.drop_front(self.sent);
                        self.sent = 0;
                    }
                    return progress;
                }
                Poll::Ready(Ok(0) | Err(_)) => {
                    // The client has closed the connection. The requests that it sent before are still read and run.
                    self.write_closed = true;
                    progress = true;
                }
                Poll::Ready(Ok(written)) => {
                    self.sent += written;
                    self.client.meters.written_bytes.fetch_add(written as u64, Ordering::Relaxed);
                    self.client.record_active(clock::now());
                    let stats = &self.shared.port.stats;
                    stats.output_bytes.fetch_add(written as u64, Ordering::Relaxed);
                    stats.writes.fetch_add(1, Ordering::Relaxed);
                    progress = true;
                }
            }
        }
        progress |= self.write_closed && self.has_unsent();
        if self.sent > 0 || self.write_closed {
            self.sent = 0;
            self.out.clear();
        }
        if progress {
            self.record_buffers();
        }
        progress
    }

    /// Publishes the sizes of the buffers, for CLIENT LIST and the metrics.
    pub(super) fn record_buffers(&self) {
        let meters = &self.client.meters;
        let (input, unsent) = (self.decoder.pending_bytes(), self.unsent());
        meters.input_bytes.store(input, Ordering::Relaxed);
        meters.input_free.store(self.decoder.capacity().saturating_sub(input), Ordering::Relaxed);
        meters.output_bytes.store(unsent, Ordering::Relaxed);
        meters.output_capacity.store(self.out.capacity(), Ordering::Relaxed);
        meters.output_peak.fetch_max(unsent, Ordering::Relaxed);
    }

    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let allowed = if self.has_unsent() { self.unread_allowed() } else { READ_AHEAD_BYTES };
        let ahead = !self.may_handle_request() && self.unread < allowed;
        if self.read_closed || self.finishing || !(self.wants_bytes || ahead) {
            return Ok(false);
        }
        let now = clock::now();
        if self.permit.must_wait(now)
            && !(self.stream.poll_readable(cx)?.is_ready() && self.permit.poll_through(cx).is_ready())
        {
            return Ok(false);
        }
        let buffer = self.decoder.buffer(READ_BYTES);
        let read = pin!(self.stream.read_buf(buffer));
        let Poll::Ready(read) = read.poll(cx) else {
            // There is nothing to read, so the next throttled connection may have this place.
            drop(self.permit.take_place());
            return Ok(false);
        };
        // After a reset, as after an orderly end, there is nothing more to read, and the client takes no replies.
        self.write_closed |= read.is_err();
        let read = read.unwrap_or(0);
        self.unread = self.decoder.pending_bytes();
        self.refuse_large_request(cx)?;
        self.read_closed = read == 0;
        if read > 0 {
            let stream = &self.stream;
            self.arrivals.note(read, self.wants_bytes, || stream.since_last_bytes(), now);
            self.wants_bytes = false;
        }
        self.client.meters.read_bytes.fetch_add(read as u64, Ordering::Relaxed);
        self.client.record_active(now);
        self.permit.heard(now);
        let stats = &self.shared.port.stats;
        stats.input_bytes.fetch_add(read as u64, Ordering::Relaxed);
        stats.reads.fetch_add(1, Ordering::Relaxed);
        Ok(true)
    }

    /// Whether there are replies that the client could read.
    pub(super) fn has_unsent(&self) -> bool {
        self.sent < self.out.bytes().len()
    }

    /// `client-query-buffer-limit`, or less on a small server: how many bytes the unhandled requests may take.
    pub(super) fn request_limit(&self) -> u64 {
        let port = &self.shared.port;
        let limit = port.settings.client_query_buffer_limit.get().0.min(port.allowance.request_bytes());
        if self.session.lacks_password(port) { limit.min(STRANGER_REQUEST_BYTES) } else { limit }
    }

    /// Counts the requests against what all clients may take. Returns whether they fit.
    pub(super) fn charge_requests(&mut self) -> bool {
        let queued = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        // A buffer that grows leaves its old memory to the allocator for a while.
        self.requests.set(2 * (self.decoder.cost() + self.bytes_in_flight + queued))
    }

    /// Ends the connection when the requests exceed their limit. Above `client-query-buffer-limit` there is no error reply, as in Redis.
    fn refuse_large_request(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let limit = self.request_limit();
        let is_too_large = self.decoder.cost() as u64 > limit;
        if !is_too_large && self.charge_requests() {
            return Ok(());
        }
        let error: Option<&[u8]> = match is_too_large {
            true if limit < self.shared.port.allowance.request_bytes() => None,
            true => Some(b"OOM the request is larger than an eighth of the server's memory"),
            false => Some(b"OOM the clients of this server take all memory that its data leave"),
        };
        if let Some(error) = error.filter(|_| self.queue.is_empty() && self.deferred.is_empty()) {
            self.out.error(error);
            self.poll_write(cx);
        }
        if !is_too_large {
            // Otherwise the other clients grow while the allocator still holds this memory.
            self.decoder = RequestDecoder::default();
            kvorum_allocator::release();
        }
        let port = &self.shared.port;
        port.stats.query_limit_disconnections.fetch_add(1, Ordering::Relaxed);
        let client = self.client.describe(clock::now());
        warn!(%client, limit, "a client sent more than a request may be and is disconnected");
        Err(io::ErrorKind::InvalidData.into())
    }

    pub(super) async fn say_goodbye(&mut self) -> io::Result<()> {
        let written = poll_fn(|cx| {
            let _ = self.poll_write(cx);
            if self.out.bytes().is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::time::timeout(GOODBYE_TIMEOUT, written).await?;
        if self.write_closed { Ok(()) } else { self.stream.shutdown().await }
    }
}
