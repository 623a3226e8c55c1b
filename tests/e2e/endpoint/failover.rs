//! Exactly-once execution through failovers and slot migrations.

use anyhow::Result;
use kvorum_testkit::{Fault, Nemesis, Value};

use super::{call, sharded, standalone};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_connection_outlives_each_kind_of_failover() -> Result<()> {
    for is_sharded in [false, true] {
        let mut cluster = if is_sharded { sharded(&[]).await? } else { standalone(&[]).await? };
        let increment = format!("INCR {}", cluster.key_on(0, "counter").await?);
        let mut client = cluster.connect_endpoint(1).await?;
        let faults = [Fault::split(cluster.map(), &[2]), Fault::Freeze(2), Fault::Kill(2)];
        for (round, fault) in (1..).zip(faults) {
            cluster.heal()?;
            cluster.transfer(0, 2).await?;
            assert_eq!(call(&mut client, &increment).await?, Value::Integer(2 * round - 1));
            cluster.inflict(&fault)?;
            assert_eq!(call(&mut client, &increment).await?, Value::Integer(2 * round), "{fault:?}");
        }
    }
    Ok(())
}
