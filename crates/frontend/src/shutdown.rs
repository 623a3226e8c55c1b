//! SHUTDOWN: lets clients stop the process.

use std::sync::Arc;
use tokio::sync::watch;

/// Tells the process that a client wants to stop it. Clones share their state.
#[derive(Clone, Debug)]
pub struct Control(Arc<watch::Sender<State>>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Serving,
    /// A client asked for a shutdown and can still cancel it.
    Asked,
    /// The shutdown cannot be cancelled any more.
    Stopping,
}

impl Default for Control {
    fn default() -> Control {
        Control(Arc::new(watch::Sender::new(State::Serving)))
    }
}

impl Control {
    /// A client asks for a shutdown.
    pub(crate) fn ask(&self) {
        self.0.send_if_modified(|state| {
            let news = *state == State::Serving;
            if news {
                *state = State::Asked;
            }
            news
        });
    }

    /// A client cancels the shutdown; `false` when there is none, or when it is too late.
    pub(crate) fn withdraw(&self) -> bool {
        self.0.send_if_modified(|state| {
            let asked = *state == State::Asked;
            if asked {
                *state = State::Serving;
            }
            asked
        })
    }

    #[cfg(test)]
    pub(crate) fn is_asked(&self) -> bool {
        *self.0.borrow() == State::Asked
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
        self.wait_for(State::Asked).await;
    }

    /// Resolves when no shutdown is requested any more.
    pub async fn withdrawn(&self) {
        self.wait_for(State::Serving).await;
    }

    async fn wait_for(&self, wanted: State) {
        // `self` keeps the sender alive, so this cannot fail.
        let _ = self.0.subscribe().wait_for(|state| *state == wanted).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_shutdown_does_not_happen() {
        let control = Control::default();
        control.ask();
        assert!(control.withdraw());
        assert!(!control.commit(true), "the client was told that the server continues");
        control.ask();
        assert!(control.commit(true));
        assert!(!control.withdraw(), "too late");
        assert!(Control::default().commit(false), "a signal cannot be cancelled");
    }
}
