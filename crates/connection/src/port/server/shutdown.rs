//! SHUTDOWN: lets clients stop the process.

use std::sync::Arc;
use tokio::sync::watch;

/// Tells the process that a client wants to stop it. Clones share their state.
#[derive(Clone, Debug)]
pub struct Control(Arc<watch::Sender<State>>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Serving,
    /// A client asked for a shutdown and can still cancel it.
    Asked,
    /// The same with NOW, which skips the drain period.
    AskedNow,
    /// The shutdown cannot be cancelled any more.
    Stopping,
}

impl State {
    fn is_asked(self) -> bool {
        matches!(self, State::Asked | State::AskedNow)
    }
}

impl Default for Control {
    fn default() -> Control {
        Control(Arc::new(watch::Sender::new(State::Serving)))
    }
}

impl Control {
    /// A client asks for a shutdown.
    pub fn ask(&self, is_urgent: bool) {
        self.0.send_if_modified(|state| {
            let news = *state == State::Serving || is_urgent && *state == State::Asked;
            if news {
                *state = if is_urgent { State::AskedNow } else { State::Asked };
            }
            news
        });
    }

    /// A client cancels the shutdown; `false` when there is none, or when it is too late.
    pub fn withdraw(&self) -> bool {
        self.0.send_if_modified(|state| {
            let asked = state.is_asked();
            if asked {
                *state = State::Serving;
            }
            asked
        })
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn is_asked(&self) -> bool {
        self.0.borrow().is_asked()
    }

    /// Whether a shutdown should wait for these open connections. The one that sent SHUTDOWN does not count.
    pub fn waits_for(&self, connections: u64) -> bool {
        let state = *self.0.borrow();
        match state {
            State::Serving => connections > 0,
            State::Asked => connections > 1,
            State::AskedNow | State::Stopping => false,
        }
    }

    /// From now on the shutdown cannot be cancelled. Returns `false` if a client had `asked` for it and has cancelled it.
    pub fn commit(&self, asked: bool) -> bool {
        self.0.send_if_modified(|state| {
            let stops = !asked || *state != State::Serving;
            if stops {
                *state = State::Stopping;
            }
            stops
        })
    }

    /// Resolves when a client asks for a shutdown.
    pub async fn asked(&self) {
        self.wait_for(State::is_asked).await;
    }

    /// Resolves when no shutdown is requested any more.
    pub async fn withdrawn(&self) {
        self.wait_for(|state| state == State::Serving).await;
    }

    async fn wait_for(&self, is_wanted: fn(State) -> bool) {
        // `self` keeps the sender alive, so this cannot fail.
        let _ = self.0.subscribe().wait_for(|state| is_wanted(*state)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shutdown_waits_only_for_other_clients_and_not_with_now() {
        let control = Control::default();
        assert!(control.waits_for(1) && !control.waits_for(0));
        control.ask(false);
        assert!(control.waits_for(2) && !control.waits_for(1));
        control.ask(true);
        assert!(!control.waits_for(2));
    }

    #[test]
    fn a_cancelled_shutdown_does_not_happen() {
        let control = Control::default();
        control.ask(false);
        assert!(control.withdraw());
        assert!(!control.commit(true), "the client was told that the server continues");
        control.ask(true);
        assert!(control.commit(true));
        assert!(!control.withdraw(), "too late");
        assert!(Control::default().commit(false), "a signal cannot be cancelled");
    }
}
