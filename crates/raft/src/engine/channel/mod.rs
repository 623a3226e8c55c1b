//! The channels between openraft's tasks.
//!
//! An entry passes dozens of them, nearly always within one thread. tokio's channels are built for contention: a change of a watched value
//! takes nine locks, and messages move through blocks of memory that have left the processor's cache. These take fewer locks, and reuse their memory.
//!
//! Tasks are woken outside of the locks, because a woken thread may take the processor from the one that holds the lock.

mod mpsc;
mod watch;

pub(crate) use mpsc::Queues;
pub(crate) use watch::Watches;

#[cfg(test)]
mod tests {
    use openraft_rt::{Mpsc, MpscReceiver, MpscSender, Watch, WatchReceiver, WatchSender};

    use super::*;

    type Suite = openraft_rt::testing::Suite<crate::engine::runtime::Runtime>;

    /// Runs a test that expects a wait of 40 ms on openraft's clock, which otherwise stands still.
    async fn timed(test: impl Future<Output = ()>) {
        let scope = crate::engine::Scope::new(crate::Environment::real());
        tokio::join!(scope.run(test), async {
            tokio::time::sleep(std::time::Duration::from_millis(40)).await;
            scope.end_leases();
        });
    }

    #[tokio::test(start_paused = true)]
    async fn channels_keep_the_contract_of_openraft() {
        Suite::test_mpsc_recv_empty().await;
        Suite::test_mpsc_recv_channel_closed().await;
        Suite::test_mpsc_weak_sender_wont_prevent_channel_close().await;
        Suite::test_mpsc_weak_sender_upgrade().await;
        Suite::test_mpsc_send().await;
        Suite::test_mpsc_send_to_closed_channel().await;
        Suite::test_mpsc_backpressure().await;
        Suite::test_watch_changed_reports_final_value_before_close().await;
        Suite::test_watch_init_value().await;
        Suite::test_watch_overwrite_init_value().await;
        Suite::test_watch_send_error_no_receiver().await;
        Suite::test_watch_send_if_modified().await;
        Suite::test_watch_wait_until_ge().await;
        Suite::test_watch_wait_until().await;
        timed(Suite::test_watch_changed_marks_as_seen()).await;
        Suite::test_watch_borrow_and_update_marks_seen().await;
        Suite::test_watch_changed_returns_immediately_when_unseen().await;
        timed(Suite::test_watch_multiple_borrow_then_changed()).await;
        Suite::test_watch_wait_loop_pattern().await;
        Suite::test_watch_multiple_receivers().await;
        Suite::test_watch_subscribe().await;
        Suite::test_watch_send_if_different().await;
        Suite::test_watch_send_if_greater().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn no_message_or_wake_up_is_lost_between_threads() {
        let ((sender, mut receiver), (count, counted)) = (Queues::channel(1), Watches::channel(0));
        for from in 0..3 {
            let (sender, mut counted) = (sender.clone(), counted.clone());
            tokio::spawn(async move {
                for round in 0..2000 {
                    counted.wait_until_ge(&(3 * round)).await.unwrap();
                    sender.send((from, round)).await.unwrap();
                }
            });
        }
        drop(sender);
        let mut next = [0; 3];
        while let Some((from, round)) = receiver.recv().await {
            assert_eq!(std::mem::replace(&mut next[from], round + 1), round);
            count.send(next.iter().sum()).unwrap();
        }
        assert_eq!(next, [2000; 3]);
    }

    #[tokio::test]
    async fn a_closed_queue_drops_its_messages_and_fails_waiting_senders() {
        let ((sender, receiver), message) = (Queues::channel(1), std::sync::Arc::new(()));
        sender.send(message.clone()).await.unwrap();
        let waiting = tokio::spawn(async move { sender.send(().into()).await.is_err() });
        tokio::task::yield_now().await;
        drop(receiver);
        assert_eq!(std::sync::Arc::strong_count(&message), 1);
        assert!(waiting.await.unwrap());
    }
}
