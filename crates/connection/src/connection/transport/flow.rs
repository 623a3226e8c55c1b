//! Decides when a connection reads from its socket, and limits how many bytes may wait.

use crate::connection::*;

/// Bytes that may be read ahead while an outcome is pending: enough to notice that a client has disconnected.
pub(in crate::connection) const READ_AHEAD_BYTES: usize = 256 * 1024;
/// Bytes of batches that may always be in flight.
const BYTES_IN_FLIGHT: usize = kvorum_replica::CHUNK_BYTES;
/// The same while clients have plenty of memory left. A pipeline gets at most this much through in a round trip between servers.
const BULK_BYTES_IN_FLIGHT: usize = pipeline::BATCHES_IN_FLIGHT * batch::BATCH_BYTES;
/// The largest read. Together with the rest of the read before, it fills about one batch.
const BULK_READ_BYTES: usize = batch::BATCH_BYTES - wire::READ_BYTES;
/// A request of this size needs a [turn](crate::limits::turns) while memory for clients is scarce.
const TURN_BYTES: usize = 2 * wire::READ_BYTES;
/// While memory for clients is scarce, a larger reply buffer is not kept for the next reply.
const SCARCE_REPLY_BYTES: usize = 1024;
/// The largest request of a client that has not authenticated.
pub(in crate::connection) const UNAUTHENTICATED_REQUEST_BYTES: u64 = 1024 * 1024;

/// The error when all client buffers together have reached their limit.
pub(in crate::connection) const CLIENTS_FULL: &str =
    "OOM the clients of this server take all memory that its data leave";

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Writes as many replies as the client takes, and returns whether there were any.
    pub(in crate::connection) fn poll_write(&mut self, cx: &mut Context<'_>) -> bool {
        let unanswered = self.first_read.filter(|bytes| !self.adapt_first_reply(*bytes));
        let progress = !self.out.is_cut() && self.wire.poll_write(cx, &mut self.out, &self.shared.port.stats);
        self.first_read = unanswered.filter(|_| !self.has_unsent());
        if progress {
            if self.out.capacity() > SCARCE_REPLY_BYTES
                && self.out.bytes().is_empty()
                && self.shared.port.server.allowance.exceeds_quarters(1)
            {
                self.out.free_buffer();
                self.spare.clear();
            }
            self.record_buffers();
        }
        progress
    }

    /// Publishes the sizes of the buffers, for CLIENT LIST and the metrics.
    pub(in crate::connection) fn record_buffers(&self) {
        self.wire.record_buffers(&self.decoder, &self.out, self.unsent());
    }

    pub(in crate::connection) fn poll_read(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        if self.read_closed
            || self.finishing
            || !(self.wants_bytes || self.may_read_ahead())
            || self.waits_for_memory()
        {
            if self.decoder.capacity() > kvorum_replica::CHUNK_BYTES {
                self.decoder.shrink();
            }
            return Ok(false);
        }
        if self.waits_for_turn(cx) {
            return Ok(false);
        }
        // Most polls find nothing to read. Unless there is a buffer to release, they end here.
        if self.decoder.capacity() == 0 && self.wire.socket().poll_readable(cx).is_pending() {
            drop(self.permit.take_place());
            return Ok(false);
        }
        let now = clock::now();
        if self.permit.must_wait(now)
            && !(self.wire.socket().poll_readable(cx)?.is_ready() && self.permit.poll_through(cx).is_ready())
        {
            return Ok(false);
        }
        let is_answered = self.decoder.pending_bytes() == 0 && self.pipeline.is_empty() && !self.has_unsent();
        if is_answered && self.session.watches.has_unsent_rejection() && self.session.multi.is_none() {
            self.session.watches.confirm_rejection();
        }
        // Each read ends a batch, and only a few batches are in flight. So the reads of a bulk writer have to grow.
        let room = self.pipeline.bytes_in_flight().clamp(wire::READ_BYTES, BULK_READ_BYTES);
        let Poll::Ready(read) =
            self.wire.poll_read_with_room(cx, room, &mut self.decoder, &self.shared.port.stats)
        else {
            // There is nothing to read, so the next throttled connection may have this place.
            drop(self.permit.take_place());
            return Ok(false);
        };
        self.unread = self.decoder.pending_bytes();
        self.refuse_large_request(cx)?;
        self.read_closed = read == 0;
        if self.read_closed {
            self.client.record_end_of_input(now);
        }
        if is_answered {
            self.first_read = Some(read);
        }
        if read > 0 {
            let socket = self.wire.socket();
            // Not `now`: the bytes may be younger, and a follower must not serve them with an older read index.
            self.arrivals.note(read, self.wants_bytes, || socket.since_last_bytes(), clock::now());
            self.wants_bytes = false;
        }
        self.client.record_active(now);
        self.permit.heard(now);
        Ok(true)
    }

    fn may_read_ahead(&self) -> bool {
        let allowed = if self.has_unsent() { self.unread_allowed() } else { self.read_ahead_bytes() };
        !self.may_handle_request() && self.unread < allowed
    }

    /// Large rounds do not overlap, so the whole next one should arrive while the current one runs.
    fn read_ahead_bytes(&self) -> usize {
        let is_bulk = self.pipeline.round().is_some() && self.shared.port.server.allowance.is_mostly_free();
        if is_bulk { kvorum_endpoint::MAX_BATCH_BYTES } else { READ_AHEAD_BYTES }
    }

    /// While memory for clients is scarce, a pipeline stays in its socket until the batches in flight are done.
    fn waits_for_memory(&self) -> bool {
        self.pipeline.bytes_in_flight() >= wire::READ_BYTES / 2
            && self.shared.port.server.allowance.exceeds_quarters(2)
            && !self.has_unsent()
    }

    /// Whether the rest of a large request has to wait for those of other clients.
    fn waits_for_turn(&mut self, cx: &mut Context<'_>) -> bool {
        let allowance = &self.shared.port.server.allowance;
        self.wants_bytes
            && self.decoder.expected_bytes() >= TURN_BYTES
            && allowance.exceeds_quarters(2)
            && self.receive_turn.get_or_insert_with(|| allowance.turns.enqueue()).poll(cx).is_pending()
    }

    /// Whether the bytes in flight allow another batch.
    pub(in crate::connection) fn may_submit_more_bytes(&self) -> bool {
        // A large write goes through the log in chunks, and later batches would overtake it.
        let is_chunked = |dispatched: &Dispatched| matches!(dispatched, Dispatched::Running(running) if running.bytes >= kvorum_replica::CHUNK_BYTES);
        self.pipeline.bytes_in_flight() < BYTES_IN_FLIGHT
            || self.pipeline.bytes_in_flight() < BULK_BYTES_IN_FLIGHT
                && self.shared.port.server.allowance.is_mostly_free()
                && !self.pipeline.dispatched().any(is_chunked)
    }

    /// Whether there are replies that the client could read.
    pub(in crate::connection) fn has_unsent(&self) -> bool {
        self.wire.unsent(&self.out) > 0
    }

    /// `client-query-buffer-limit`, or less on a small server: how many bytes the unhandled requests may take.
    pub(in crate::connection) fn request_limit(&self) -> u64 {
        let port = &self.shared.port;
        let limit =
            port.settings.client_query_buffer_limit.get().0.min(port.server.allowance.request_bytes());
        if self.session.lacks_password(port) { limit.min(UNAUTHENTICATED_REQUEST_BYTES) } else { limit }
    }

    /// Counts the requests against what all clients may take. Returns whether they fit.
    pub(in crate::connection) fn charge_requests(&mut self) -> bool {
        let queued = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        self.receive_turn
            .take_if(|_| self.decoder.expected_bytes() + self.pipeline.bytes_in_flight() < TURN_BYTES);
        // A buffer that grows leaves its old memory to the allocator for a while.
        self.requests.set(2 * (self.decoder.cost() + self.pipeline.bytes_in_flight() + queued))
    }

    /// Ends the connection when the requests exceed their limit. Above `client-query-buffer-limit` there is no error reply, as in Redis.
    fn refuse_large_request(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let limit = self.request_limit();
        let is_too_large = self.decoder.cost() as u64 > limit;
        if !is_too_large && self.charge_requests() {
            return Ok(());
        }
        let error: Option<&[u8]> = match is_too_large {
            true if limit < self.shared.port.server.allowance.request_bytes() => None,
            true => Some(b"OOM the request is larger than an eighth of the server's memory"),
            false => Some(CLIENTS_FULL.as_bytes()),
        };
        error.inspect(|error| count_error(&self.shared.port.stats, error));
        if let Some(error) = error.filter(|_| self.pipeline.is_empty()) {
            self.out.error(error);
            self.poll_write(cx);
        }
        if error.is_some() {
            // Otherwise the other clients grow while the allocator still holds this memory.
            self.decoder = RequestDecoder::default();
            kvorum_allocator::release();
        }
        let port = &self.shared.port;
        port.stats.query_limit_disconnections.fetch_add(1, Ordering::Relaxed);
        let client = self.client.describe(clock::now());
        warn!(%client, limit, "disconnecting a client that exceeded the query buffer limit");
        Err(if error.is_some() { io::ErrorKind::OutOfMemory } else { io::ErrorKind::InvalidData }.into())
    }
}
