//! Decides how many pieces of a slot migration are in flight. Pure.
//!
//! The window grows while pieces are confirmed about as fast as a single one, and shrinks when they queue up.
//! So it fills a long link, but does not delay the target's clients or run into timeouts on a slow one.

use std::time::Duration;

/// The largest window: 4 MiB.
pub(super) const MAX_PIECES: usize = 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) pieces: usize,
    /// The time until a piece that meets no queue is confirmed.
    pub(super) base_latency: Duration,
    max_pieces: usize,
}

impl Window {
    /// The first piece goes alone, because it begins the attempt on the target.
    pub(super) fn new(max_pieces: usize) -> Window {
        Window { pieces: 1, base_latency: Duration::ZERO, max_pieces }
    }

    /// A piece that was sent behind `ahead` unconfirmed ones was confirmed after `latency`.
    pub(super) fn confirm(&mut self, ahead: usize, latency: Duration) {
        if ahead == 0 || latency < self.base_latency {
            self.base_latency = latency;
        }
        if latency > 2 * self.base_latency {
            self.pieces = (self.pieces - 1).max(1);
        } else if 2 * (ahead + 1) >= self.pieces {
            self.pieces = (self.pieces + 1).min(self.max_pieces);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after many pieces on a link with this round trip and this transfer time for each piece.
    fn settled(round_trip_ms: u64, piece_ms: u64) -> usize {
        let mut window = Window::new(MAX_PIECES);
        for _ in 0..200 {
            let latency_ms = (round_trip_ms + piece_ms).max(window.pieces as u64 * piece_ms);
            window.confirm(window.pieces - 1, Duration::from_millis(latency_ms));
        }
        window.pieces
    }

    #[test]
    fn only_a_long_and_fast_link_gets_a_large_window() {
        assert_eq!(settled(60, 1), MAX_PIECES);
        assert!(settled(0, 2) <= 3);
        assert!(settled(60, 130) <= 3);
    }

    #[test]
    fn an_unused_window_does_not_grow() {
        let mut window = Window::new(MAX_PIECES);
        for _ in 0..100 {
            window.confirm(0, Duration::from_millis(60));
        }
        assert_eq!(window.pieces, 3);
    }
}
