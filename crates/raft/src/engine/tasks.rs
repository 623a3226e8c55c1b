//! Special scheduling for two of openraft's tasks, which would otherwise be woken for every entry.
//!
//! openraft gives its tasks no names, so they are recognized by their types. An unrecognized task is scheduled normally,
//! which is slower but correct.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;

tokio::task_local! {
    static SUBSTITUTE: Cell<Option<BoxFuture<'static, ()>>>;
    /// How many tasks [`schedule`] has recognized while openraft starts.
    static RECOGNIZED: Cell<u32>;
}

/// Runs openraft's startup, and asserts in test builds that [`schedule`] recognizes both tasks. Otherwise a new
/// compiler or openraft version could change their type names, and silently slow down every write.
pub(super) async fn assert_recognized<T, E>(startup: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let checked = async {
        let started = startup.await;
        if started.is_ok() {
            debug_assert_eq!(RECOGNIZED.with(Cell::get), 2, "openraft's tasks have new type names");
        }
        started
    };
    RECOGNIZED.scope(Cell::new(0), checked).await
}

fn count_recognized() {
    let _ = RECOGNIZED.try_with(|count| count.set(count.get() + 1));
}

/// Prepares one of openraft's tasks for spawning. `name` is the type name of its future.
pub(super) fn schedule<T: Send + 'static>(name: &str, task: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    if name.contains("::io_completion_forwarder") {
        count_recognized();
        let (task, output) = task.remote_handle();
        run_inline(task.boxed());
        output.boxed()
    } else if name.contains("::Worker<") && name.contains("::do_spawn") {
        count_recognized();
        SUBSTITUTE.scope(Cell::new(None), suspendable(task)).boxed()
    } else {
        task
    }
}

/// Suspends the state machine's worker when it next waits, and runs `substitute` to completion in its place.
pub(super) fn suspend_worker(substitute: BoxFuture<'static, ()>) {
    let _ = SUBSTITUTE.try_with(|slot| slot.set(Some(substitute)));
}

/// Cancels [`suspend_worker`]. The worker must call this before it takes a lock that the substitute needs.
pub(super) fn keep_worker_running() {
    let _ = SUBSTITUTE.try_with(Cell::take);
}

async fn suspendable<T>(task: impl Future<Output = T>) -> T {
    let mut task = pin!(task);
    loop {
        let polled = poll_fn(|cx| match task.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => {
                SUBSTITUTE.with(Cell::take).map_or(Poll::Pending, |other| Poll::Ready(Err(other)))
            }
        });
        match polled.await {
            Ok(output) => return output,
            Err(substitute) => substitute.await,
        }
    }
}

/// Polls a short task on whichever thread wakes it. It must need no runtime, and be woken outside of its locks.
fn run_inline(task: BoxFuture<'static, ()>) {
    let task = Mutex::new(Some(tokio::task::unconstrained(task).boxed()));
    Arc::new(InlineTask { task, wakeups: AtomicUsize::new(0) }).wake();
}

struct InlineTask {
    task: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Wake-ups that no poll has followed yet. The thread that raises it from zero polls until it is zero again.
    wakeups: AtomicUsize,
}

impl Wake for InlineTask {
    fn wake(self: Arc<Self>) {
        if self.wakeups.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }
        let waker = Waker::from(Arc::clone(&self));
        let mut wakeups = 1;
        while wakeups > 0 {
            self.task.lock().take_if(|task| task.poll_unpin(&mut Context::from_waker(&waker)).is_ready());
            wakeups = self.wakeups.fetch_sub(wakeups, Ordering::AcqRel) - wakeups;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, channel::mpsc};

    use super::*;

    #[test]
    fn an_inline_task_misses_no_wakeup_from_any_thread() {
        let (sender, receiver) = mpsc::unbounded();
        let (task, count) = receiver.count().remote_handle();
        run_inline(task.boxed());
        std::thread::scope(|scope| {
            for sender in [sender.clone(), sender.clone(), sender] {
                scope.spawn(move || (0..5000).for_each(|_| sender.unbounded_send(()).unwrap()));
            }
        });
        assert_eq!(count.now_or_never(), Some(15_000));
    }

    #[tokio::test]
    async fn a_substitute_runs_before_the_worker_continues_unless_it_is_cancelled() {
        let (steps, order) = mpsc::unbounded();
        let step = move |name| {
            let steps = steps.clone();
            tokio::task::yield_now().map(move |()| steps.unbounded_send(name).unwrap()).boxed()
        };
        let worker = async move {
            suspend_worker(step("substitute"));
            step("worker").await;
            suspend_worker(step("cancelled"));
            keep_worker_running();
            step("end").await;
        };
        SUBSTITUTE.scope(Cell::new(None), suspendable(worker)).await;
        assert_eq!(order.collect::<Vec<_>>().await, ["substitute", "worker", "end"]);
    }
}
