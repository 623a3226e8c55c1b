//! Each duty of the executor, through each way in which a batch reaches a leader.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_frontend::Entrance;
use kvorum_testkit::client::connection::{encode, words};
use kvorum_testkit::cluster::proxy::Proxy;
use kvorum_testkit::{Cluster, Connection, Shape, wait};

use crate::support::{prepare, sharded, standalone, start};

/// Makes a test of each way. The match does not compile if the table lacks an entrance.
macro_rules! entrances {
    ($($entrance:ident => [$($name:ident: $way:expr),*]),+ $(,)?) => {
        const _: fn(Entrance) = |entrance| match entrance {
            $(Entrance::$entrance)|+ => {}
        };
        $($(
            #[tokio::test]
            async fn $name() -> Result<()> {
                check_duties($way).await
            }
        )*)+
    };
}

entrances! {
    DataPort => [data_port: Way::Leader],
    ServerLink => [remote_endpoint: Way::FollowerEndpoint, former_leader: Way::FormerLeader],
    ProxyLink => [proxy: Way::Proxy],
    LocalRead => [local_endpoint: Way::LeaderEndpoint],
    // It carries only the two commands of the next tests.
    Forward => [],
}

#[tokio::test]
async fn a_script_load_of_a_follower_is_paused_and_counted_by_the_leader() -> Result<()> {
    let cluster = start(standalone()).await?;
    let mut admin = Client::open(&cluster.leader(0).await?).await?;
    let mut client = Client::open(&cluster.addr(cluster.follower_of(0).await?, 0)).await?;
    let began = Instant::now();
    // As in Redis, a pause of writes lets it pass.
    admin.expect("CLIENT PAUSE 500 ALL", "OK").await?;
    let digest = client.call("SCRIPT LOAD return(1)").await?;
    ensure!(began.elapsed() >= Duration::from_millis(500), "it was not held");
    admin.expect(&format!("EVALSHA {} 0", digest.trim_matches('"')), "(integer) 1").await?;
    ensure!(admin.call("INFO commandstats").await?.contains("script|load:calls=1,"));
    Ok(())
}

#[tokio::test]
async fn a_label_query_is_paused_and_recorded_only_where_it_arrives() -> Result<()> {
    let cluster = start(Shape { servers: 1, ..sharded() }).await?;
    let mut client = Client::open(&cluster.addr(1, 0)).await?;
    let mut other = Client::open(&cluster.addr(1, 1)).await?;
    other.expect("CONFIG SET slowlog-log-slower-than 0", "OK").await?;
    client.expect("TS.QUERYINDEX room=hall", "[]").await?;
    let slow = client.call("SLOWLOG GET -1").await? + &other.call("SLOWLOG GET -1").await?;
    ensure!(slow.matches("room=hall").count() == 1, "{slow}");
    other.expect("CLIENT PAUSE 600000 ALL", "OK").await?;
    client.expect("TS.QUERYINDEX room=hall", "[]").await
}

#[tokio::test]
async fn a_later_login_in_a_transaction_does_not_take_the_blame() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none")).await?;
    let mut client = Client::open(&cluster.addr(1, 0)).await?;
    for line in ["ACL SETUSER bob on >secret ~* +@all", "MULTI", "FLUSHALL", "AUTH bob secret"] {
        client.call(line).await?;
    }
    client.expect("EXEC", "[OK, OK]").await?;
    let log = cluster.log(1);
    let records: Vec<_> = log.lines().filter(|line| line.contains("FLUSHALL")).collect();
    ensure!(matches!(records[..], [only] if only.contains("user=default")), "{records:?}");
    Ok(())
}

/// Where the client connects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Leader,
    FormerLeader,
    LeaderEndpoint,
    FollowerEndpoint,
    Proxy,
}

struct Scene {
    cluster: Cluster,
    client: Client,
    /// On the leader's data port.
    admin: Client,
}

async fn check_duties(way: Way) -> Result<()> {
    let mut cluster = prepare(standalone().with_leader_endpoints())?;
    cluster.bring_up().await?;
    let first_leader = cluster.leader(0).await?;
    let [leader_endpoint, follower_endpoint, _] = cluster.leader_endpoints().await?;
    let mut proxy = None;
    let mut client = Connection::open(&match way {
        Way::Leader | Way::FormerLeader => first_leader.clone(),
        Way::LeaderEndpoint => leader_endpoint,
        Way::FollowerEndpoint => follower_endpoint,
        Way::Proxy => proxy.insert(Proxy::start(&cluster, &[]).await?).addr(),
    })
    .await?;
    client.hello3().await?;
    let mut client = Client::over(client).await?;
    client.expect("SET n 0", "OK").await?;
    if way == Way::FormerLeader {
        cluster.handover(0)?;
        cluster.ready().await?;
        ensure!(cluster.leader(0).await? != first_leader);
        client.expect("SET n 0", "OK").await?;
    }
    let admin = Client::open(&cluster.leader(0).await?).await?;
    let mut scene = Scene { cluster, client, admin };
    // First, because a former leader that applies a flush late would send another invalidation.
    scene.tracking().await.context("tracking")?;
    scene.submission_and_accounting().await.context("submission and accounting")?;
    scene.pause().await.context("pause")?;
    scene.audit().await.context("audit")?;
    scene.monitor().await.context("MONITOR")?;
    scene.revocation().await.context("a revocation during a pause")
}

impl Scene {
    async fn submission_and_accounting(&mut self) -> Result<()> {
        self.admin.expect("CONFIG SET slowlog-log-slower-than 0", "OK").await?;
        self.client.expect("INCRBY n 7", "(integer) 7").await?;
        self.client.expect("GETRANGE n 0 -1", "\"7\"").await?;
        ensure!(self.client.call("LLEN n").await?.starts_with("(error) WRONGTYPE"));
        let slow = self.admin.call("SLOWLOG GET -1").await?;
        ensure!(["INCRBY", "GETRANGE"].map(|name| slow.matches(name).count()) == [1, 1], "{slow}");
        let leader = self.cluster.leader(0).await?;
        for address in self.cluster.addrs() {
            let info = Client::open(&address).await?.call("INFO commandstats errorstats").await?;
            for field in ["incrby:calls=1,", "getrange:calls=1,", "failed_calls=1\\r", "WRONGTYPE:count=1\\r"]
            {
                ensure!(info.contains(field) == (address == leader), "{field} on {address}: {info}");
            }
        }
        Ok(())
    }

    async fn pause(&mut self) -> Result<()> {
        let pause = Duration::from_millis(400);
        self.admin.expect("CLIENT PAUSE 600000 WRITE", "OK").await?;
        self.client.expect("GET n", "\"7\"").await?;
        // An audited write, so that `audit` finds it if it is logged at each attempt.
        self.client.send("FLUSHDB").await?;
        ensure!(self.client.0.receive_within(pause).await?.is_none(), "the write was not held");
        self.admin.expect("GET n", "\"7\"").await?;
        self.admin.expect("CLIENT UNPAUSE", "OK").await?;
        ensure!(self.client.receive().await? == "OK");

        let before = Instant::now();
        self.admin.expect(&format!("CLIENT PAUSE {} ALL", pause.as_millis()), "OK").await?;
        self.client.expect("GET n", "(nil)").await?;
        ensure!(before.elapsed() >= pause, "the read was not held");
        Ok(())
    }

    async fn revocation(&mut self) -> Result<()> {
        self.admin.expect("CLIENT PAUSE 600000 WRITE", "OK").await?;
        self.client.send("INCR n").await?;
        ensure!(self.client.0.receive_within(Duration::from_millis(100)).await?.is_none());
        self.admin.expect("ACL SETUSER default -incr", "OK").await?;
        self.admin.expect("CLIENT UNPAUSE", "OK").await?;
        let reply = self.client.receive().await?;
        ensure!(reply.starts_with("(error) NOPERM"), "{reply}");
        Ok(())
    }

    async fn audit(&mut self) -> Result<()> {
        for (line, reply) in [("MULTI", "OK"), ("FLUSHALL", "QUEUED"), ("EXEC", "[OK]")] {
            self.client.expect(line, reply).await?;
        }
        wait::until("each act has one record, with the address of its client", async || {
            let logs: String = self.cluster.numbers().map(|number| self.cluster.log(number)).collect();
            for act in ["FLUSHDB", "FLUSHALL"] {
                let records: Vec<_> = logs.lines().filter(|line| line.contains(act)).collect();
                ensure!(matches!(records[..], [only] if only.contains("127.0.0.1:")), "{act}: {records:?}");
            }
            Ok(())
        })
        .await
    }

    async fn monitor(&mut self) -> Result<()> {
        let leader = self.cluster.leader(0).await?;
        for address in [leader, self.cluster.leader_port(1)] {
            let mut monitor = Client::open(&address).await?;
            monitor.expect("MONITOR", "OK").await?;
            self.client.expect("SET written 1", "OK").await?;
            self.client.expect("GET read", "(nil)").await?;
            self.client.expect("GET last", "(nil)").await?;
            let mut lines = String::new();
            while !lines.contains("\"last\"") {
                lines += &monitor.receive().await?;
            }
            let seen = ["\"written\"", "\"read\""].map(|key| lines.matches(key).count());
            ensure!(seen == [1; 2], "{address}: {lines}");
        }
        Ok(())
    }

    async fn tracking(&mut self) -> Result<()> {
        self.client.expect("CLIENT TRACKING ON", "OK").await?;
        self.client.expect("GET cached", "(nil)").await?;
        self.admin.expect("SET cached 1", "OK").await?;
        let message = self.client.receive().await?;
        ensure!(message == r#"["invalidate", ["cached"]]"#, "{message}");
        self.client.expect("CLIENT TRACKING OFF", "OK").await
    }
}

/// It has always sent the first byte of its next request, because a former leader disconnects idle clients.
struct Client(Connection);

impl Client {
    async fn open(address: &str) -> Result<Client> {
        Client::over(Connection::open(address).await?).await
    }

    async fn over(mut connection: Connection) -> Result<Client> {
        connection.send_raw(b"*").await?;
        Ok(Client(connection))
    }

    async fn send(&mut self, line: &str) -> Result<()> {
        let mut request = encode(&words(line));
        request.rotate_left(1);
        Ok(self.0.send_raw(&request).await?)
    }

    async fn receive(&mut self) -> Result<String> {
        Ok(self.0.receive_within(wait::TIMEOUT).await?.context("no reply")?.to_string())
    }

    async fn call(&mut self, line: &str) -> Result<String> {
        self.send(line).await?;
        self.receive().await
    }

    async fn expect(&mut self, line: &str, expected: &str) -> Result<()> {
        let reply = self.call(line).await?;
        ensure!(reply == expected, "{line}: expected {expected}, got {reply}");
        Ok(())
    }
}
