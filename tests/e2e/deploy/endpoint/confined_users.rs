//! Users that are confined to databases, on every way in.

use anyhow::{Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape};

use super::start;

const DENIED: &str = "NOPERM No permissions to access database";

async fn log_in(addr: &str) -> Result<Connection> {
    let mut connection = Connection::open(addr).await?;
    connection.expect("AUTH web pw => OK").await?;
    Ok(connection)
}

/// A connection of `default`, after it has created the user and a key in database 0.
async fn administrator(cluster: &Cluster) -> Result<Connection> {
    let mut admin = cluster.connect_endpoint(1).await?;
    admin
        .expect(
            "ACL SETUSER web on >pw ~* &* +@all db=1 => OK
             ACL GETUSER web => db=1
             CONFIG SET notify-keyspace-events KEA => OK
             SET secret 1 => OK",
        )
        .await?;
    Ok(admin)
}

async fn commands_stay_in_the_database(addr: &str) -> Result<()> {
    let script = format!(
        "GET secret => {DENIED}
         EVAL `return redis.call('GET', 'secret')` 0 => {DENIED}
         SELECT 1; SET own 1; INCR own => 2
         MULTI; INCR own; EXEC => 3
         EVAL `return redis.call('INCR', 'own')` 0 => 4
         EVAL `return redis.call('SELECT', 0)` 0 => No permissions to access database
         EVAL `return tostring(redis.acl_check_cmd('SELECT', '0'))` 0 => false
         FLUSHALL => {DENIED}
         COPY own secret DB 0 REPLACE => {DENIED}
         MONITOR => {DENIED}
         SELECT 0 => {DENIED}
         SELECT 1; INFO keyspace => db1:"
    );
    let mut web = log_in(addr).await?;
    web.expect(&script).await?;
    let info = web.reply_to("INFO everything").await?;
    // A random id may contain "db0" too.
    ensure!(!info.contains("db0:") && !info.contains("db0_"), "{info}");
    let in_script =
        web.reply_to("EVAL return{redis.call('INFO','keyspace'),redis.call('MEMORY','STATS')} 0").await?;
    ensure!(
        in_script.contains("db1:") && !in_script.contains("db0") && !in_script.contains("db.0"),
        "{in_script}"
    );
    let script = format!(
        "FLUSHDB => OK
         CLIENT SETINFO LIB-NAME SE.Redis; SELECT 0; GET __Booksleeve_TieBreak; SCRIPT EXISTS none => 0
         GET secret => {DENIED}
         SELECT 2 => {DENIED}"
    );
    web.expect(&script).await
}

/// The changes of database 0 come first, so a message about them would precede the expected one.
async fn changes_elsewhere_stay_unknown(addr: &str, admin: &mut Connection) -> Result<()> {
    let mut subscriber = log_in(addr).await?;
    subscriber.expect("PSUBSCRIBE __key* => psubscribe").await?;
    let mut trackers = Vec::new();
    for options in ["ON BCAST", "ON"] {
        let mut tracker = log_in(addr).await?;
        tracker.hello3().await?;
        tracker.expect(&format!("SELECT 1; CLIENT TRACKING {options}; EXISTS secret own => 0")).await?;
        trackers.push(tracker);
    }
    admin.expect("SELECT 0; SET secret 2; FLUSHDB; SET secret 3; SELECT 1; SET own 1 => OK").await?;
    let notification = subscriber.next_reply().await?;
    ensure!(notification.contains("__keyspace@1__:own"), "{notification}");
    for tracker in &mut trackers {
        let invalidation = tracker.next_reply().await?;
        ensure!(invalidation.contains("own") && !invalidation.contains("secret"), "{invalidation}");
    }
    admin.expect("SET secret 1; DEL secret own => 2").await?;
    let invalidation = trackers[1].next_reply().await?;
    ensure!(
        invalidation.contains("secret"),
        "the key of that name in database 1 is still tracked: {invalidation}"
    );
    Ok(())
}

async fn key_browser(cluster: &Cluster, db: u16) -> Result<u16> {
    // The credentials are web:pw.
    let request = format!(
        "GET /console/keys?db={db} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic d2ViOnB3\r\n\r\n"
    );
    Ok(http::send(&cluster.http_addr(1), request.as_bytes()).await?.status)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_of_a_pinned_database_learns_nothing_of_the_others() -> Result<()> {
    let cluster = start(Shape { servers: 1, durability: "none", ..Shape::default() }, &[]).await?;
    let mut admin = administrator(&cluster).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    for addr in [cluster.leader_port(1), proxy.addr()] {
        commands_stay_in_the_database(&addr).await?;
        changes_elsewhere_stay_unknown(&addr, &mut admin).await?;
    }
    assert_eq!([key_browser(&cluster, 0).await?, key_browser(&cluster, 1).await?], [403, 200]);
    admin.expect("ACL LOG 1 => database").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_or_a_blocked_command_keeps_to_the_databases_of_its_user() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &[]).await?;
    let mut admin = administrator(&cluster).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    commands_stay_in_the_database(&cluster.addr(1, 0)).await?;
    changes_elsewhere_stay_unknown(&cluster.addr(1, 0), &mut admin).await?;
    for addr in [cluster.addr(1, 0), cluster.leader_port(1), proxy.addr()] {
        admin.expect("ACL SETUSER web db=1,2 => OK").await?;
        let mut web = log_in(&addr).await?;
        let script = format!(
            "MULTI; SELECT 1; SET own 1; SELECT 2; INCRBY other 0; EXEC => 0
             MULTI; SELECT 0 => {DENIED}
             EXEC => EXECABORT
             SELECT 2; EVAL `redis.call('SELECT', 1) return redis.call('INCR', 'own')` 0 => 2"
        );
        web.expect(&script).await?;
        web.send(&["BLPOP", "queue", "0"]).await?;
        let is_blocked = async || admin.expect("INFO clients => blocked_clients:1").await;
        kvorum_testkit::wait::until("the client is blocked", is_blocked).await?;
        admin.expect("ACL SETUSER web db=1 => OK").await?;
        let reply = web.next_reply().await?;
        ensure!(reply.contains(DENIED), "{addr}: {reply}");
    }
    Ok(())
}
