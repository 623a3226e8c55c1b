//! A value whose receivers learn that it has changed.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};

use openraft_rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use smallvec::SmallVec;
use tokio::task::coop::cooperative;

/// Makes these channels for openraft.
pub(crate) struct Watches;

pub(crate) struct Sender<T>(Arc<Channel<T>>);

pub(crate) struct Receiver<T> {
    channel: Arc<Channel<T>>,
    id: u64,
    seen: u64,
}

struct Channel<T> {
    /// Locked before `state`.
    value: RwLock<T>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    version: u64,
    senders: usize,
    receivers: usize,
    last_id: u64,
    /// At most one task for each receiver, with the receiver's id.
    waiting: SmallVec<(u64, Waker), 2>,
}

impl Watch for Watches {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let state = Mutex::new(State { senders: 1, ..State::default() });
        let channel = Arc::new(Channel { value: RwLock::new(value), state });
        let receiver = channel.subscribe();
        (Sender(channel), receiver)
    }
}

impl<T> Channel<T> {
    fn subscribe(self: &Arc<Self>) -> Receiver<T> {
        let mut state = self.state.lock();
        state.receivers += 1;
        state.last_id += 1;
        Receiver { channel: Arc::clone(self), id: state.last_id, seen: state.version }
    }
}

impl<T: Send + Sync> WatchSender<Watches, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.state.lock().receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        let mut state = self.0.state.lock();
        state.version += 1;
        if !state.waiting.is_empty() {
            let waiting = std::mem::take(&mut state.waiting);
            drop((state, value));
            waiting.into_iter().for_each(|(_, waker)| waker.wake());
        }
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.subscribe()
    }
}

impl<T: Send + Sync> WatchReceiver<Watches, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        cooperative(poll_fn(|cx| {
            let mut state = self.channel.state.lock();
            if std::mem::replace(&mut self.seen, state.version) != state.version {
                return Poll::Ready(Ok(()));
            }
            if state.senders == 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            match state.waiting.iter_mut().find(|(id, _)| *id == self.id) {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => state.waiting.push((self.id, cx.waker().clone())),
            }
            Poll::Pending
        }))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value.read();
        self.seen = self.channel.state.lock().version;
        value
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        self.0.state.lock().senders += 1;
        Sender(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        if state.senders == 0 {
            let waiting = std::mem::take(&mut state.waiting);
            drop(state);
            waiting.into_iter().for_each(|(_, waker)| waker.wake());
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        let mut clone = self.channel.subscribe();
        clone.seen = self.seen;
        clone
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.channel.state.lock();
        state.receivers -= 1;
        state.waiting.retain(|(id, _)| *id != self.id);
    }
}
