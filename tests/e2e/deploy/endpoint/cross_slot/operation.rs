//! What operators see of cross-slot requests.

use anyhow::{Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::wait;

use super::{enabled, switch};

/// The probe of `adaptations::CLUSTER_PROBE`, by its SHA-1, and the same script with other keys.
const PROBE: &str = "
    EVALSHA f61feadfc2dcdc2819e91c91a45e26ddaec7a6a1 2 test1 test2 => CROSSSLOT
    EVALSHA f61feadfc2dcdc2819e91c91a45e26ddaec7a6a1 2 a c => NOSCRIPT
    EVAL return(1) 2 test1 test2 => (integer) 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_counted_and_the_probe_is_not() -> Result<()> {
    let (cluster, proxy) = enabled(3).await?;
    let admin = &mut cluster.connect_endpoint(1).await?;
    admin.expect(PROBE).await?;
    proxy.connect().await?.expect(PROBE).await?;
    admin.expect("MSETNX a 1 c 1; INFO stats => cross_slot_cmdstat_msetnx:requests=1,").await?;
    let page = cluster.http_addr(cluster.leader_of(0).await?);
    let metrics = http::get(&page, "/metrics").await?.body;
    ensure!(
        metrics.contains(r#"kvorum_cross_slot_requests_total{shard="0",command="msetnx"} 1"#),
        "{metrics}"
    );
    let console = http::get(&cluster.http_addr(1), "/console/commands").await?.body;
    let console: serde_json::Value = serde_json::from_str(&console)?;
    ensure!(console["cross_slot"]["commands"]["MSETNX"]["requests"] == 1, "{console}");
    ensure!(console["errors"]["CROSSSLOT"].is_null(), "{console}");
    ensure!(![proxy.log(), cluster.log(1)].concat().contains("CROSSSLOT"));

    let refused = "CLIENT SETNAME charts; TS.CREATERULE a b AGGREGATION sum 1 => not supported across slots";
    proxy.connect().await?.expect(refused).await?;
    ensure!(proxy.log().contains("name=charts") && proxy.log().contains("ts.createrule"), "{}", proxy.log());
    let names = |status: serde_json::Value| status["problems"].to_string().contains("refused-across-slots");
    wait::until("the status names the refusal", async || cluster.status().is_ok_and(names)).await?;

    switch(&cluster, &proxy, "no", "CROSSSLOT").await?;
    ensure!(cluster.numbers().any(|number| cluster.log(number).contains("restart the clients")));
    ensure!(proxy.log().contains("cross-slot yes"));
    let advises = |status: serde_json::Value| status["problems"].to_string().contains("cross-slot yes");
    wait::until("the status names the setting", async || cluster.status().is_ok_and(advises)).await
}
