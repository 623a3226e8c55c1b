//! Scripts beside other entries in flight.

use super::*;
use kvorum_raft::NetworkFaults;

const ONE_WAY: Duration = Duration::from_millis(10);
const INCREMENT: &str = "EVAL return(redis.call('INCR','n')) 0";

#[tokio::test(start_paused = true)]
async fn a_script_waits_for_no_earlier_write_or_script() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.network.set_faults(NetworkFaults { shortest: ONE_WAY, longest: ONE_WAY, ..Default::default() }, 1);
    sleep(Duration::from_secs(2)).await;
    let leader = town.shard(town.leader(&[1, 2, 3]).await).unwrap();
    let lines = ["INCR n", INCREMENT, INCREMENT];
    let calls = (0..).zip(lines).map(async |(turn, line)| {
        sleep(ONE_WAY / 2 * turn).await;
        let sent = Instant::now();
        assert!(leader.submit(batch(line), Box::new(Text::default())).await.is_ok());
        sent.elapsed()
    });
    let times = futures::future::join_all(calls).await;
    assert!(times.iter().all(|time| *time < times[0] + ONE_WAY / 2), "{times:?}");
    let mut value = Text::default();
    leader.read(&batch("GET n"), &mut value).await.unwrap();
    assert_eq!(value.0, "3");
}
