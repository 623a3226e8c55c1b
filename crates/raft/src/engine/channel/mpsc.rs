//! A bounded queue with several senders and one receiver. Senders that wait for room get it in any order.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use openraft_rt::mpsc::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::coop::cooperative;

/// An empty queue keeps the memory for this many messages.
const KEPT_MESSAGES: usize = 32;

/// Makes these channels for openraft.
pub(crate) struct Queues;

pub(crate) struct Sender<T>(Arc<Mutex<State<T>>>);

/// Does not keep the queue open.
pub(crate) struct WeakSender<T>(Arc<Mutex<State<T>>>);

pub(crate) struct Receiver<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    messages: VecDeque<T>,
    limit: usize,
    senders: usize,
    has_receiver: bool,
    receiving: Option<Waker>,
    sending: Vec<Waker>,
}

impl Mpsc for Queues {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(limit: usize) -> (Sender<T>, Receiver<T>) {
        let (messages, receiving, sending) = Default::default();
        let state = Arc::new(Mutex::new(State {
            messages,
            limit,
            senders: 1,
            has_receiver: true,
            receiving,
            sending,
        }));
        (Sender(Arc::clone(&state)), Receiver(state))
    }
}

fn take<T>(mut state: MutexGuard<'_, State<T>>) -> Result<T, TryRecvError> {
    let Some(message) = state.messages.pop_front() else {
        return Err(if state.senders == 0 { TryRecvError::Disconnected } else { TryRecvError::Empty });
    };
    if state.messages.is_empty() {
        // The next message gets the first place again.
        state.messages.clear();
        state.messages.shrink_to(KEPT_MESSAGES);
    }
    if !state.sending.is_empty() {
        wake_senders(state);
    }
    Ok(message)
}

fn wake_senders<T>(mut state: MutexGuard<'_, State<T>>) {
    let sending = std::mem::take(&mut state.sending);
    drop(state);
    sending.into_iter().for_each(Waker::wake);
}

fn wake_receiver<T>(mut state: MutexGuard<'_, State<T>>) {
    if let Some(receiving) = state.receiving.take() {
        drop(state);
        receiving.wake();
    }
}

impl<T: Send> MpscSender<Queues, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let mut message = Some(message);
        cooperative(poll_fn(move |cx| {
            let mut state = self.0.lock();
            if state.messages.len() >= state.limit {
                if !state.sending.iter().any(|other| other.will_wake(cx.waker())) {
                    state.sending.push(cx.waker().clone());
                }
                return Poll::Pending;
            }
            let message = message.take().expect("a finished future is not polled");
            if !state.has_receiver {
                return Poll::Ready(Err(SendError(message)));
            }
            state.messages.push_back(message);
            wake_receiver(state);
            Poll::Ready(Ok(()))
        }))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T: Send> MpscWeakSender<Queues, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(Arc::clone(&self.0))
        })
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        cooperative(Receiving { state: &self.0, is_waiting: false })
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        take(self.0.lock())
    }
}

/// Removes its waker when it is cancelled. Otherwise a task that sends to its own queue would wake itself.
struct Receiving<'a, T> {
    state: &'a Mutex<State<T>>,
    is_waiting: bool,
}

impl<T> Future for Receiving<'_, T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = self.state.lock();
        self.is_waiting = state.messages.is_empty() && state.senders > 0;
        if self.is_waiting {
            state.receiving.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
            return Poll::Pending;
        }
        Poll::Ready(take(state).ok())
    }
}

impl<T> Drop for Receiving<'_, T> {
    fn drop(&mut self) {
        if self.is_waiting {
            self.state.lock().receiving = None;
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        self.0.lock().senders += 1;
        Sender(Arc::clone(&self.0))
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 {
            wake_receiver(state);
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.has_receiver = false;
        // Dropped outside of the lock, because a message may hold a sender.
        let messages = std::mem::take(&mut state.messages);
        wake_senders(state);
        drop(messages);
    }
}
