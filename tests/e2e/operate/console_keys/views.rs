//! Both views in a real browser, and the connection snippets with real clients.

use std::process::Command;

use kvorum_testkit::client::browser::Page;
use kvorum_testkit::cluster::{succeed, tls};

use super::*;
use crate::suite::operate::console_browser::views::{VISIBLE, check_rendering, click, enter, log_in, shows};

pub(super) const MARKUP: &str = r#""'><img/src=x>"#;
pub(super) const LISTED: &str =
    "[...document.querySelectorAll('#key-list td a')].map(link => link.innerText)";
pub(super) const VALUE: &str = "document.getElementById('key-value').innerText";

pub(super) fn open(cluster: &Cluster, view: &str) -> Result<Page> {
    Page::open(&format!("http://{}/#{view}", cluster.http_addr(1)), &cluster.dir().join("browser"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_values_are_shown_as_text_to_a_restricted_user() -> Result<()> {
    let (cluster, mut admin, _) = standalone().await?;
    let types = [
        ("string", "SET KEY #", 2),
        ("hash", "HSET KEY # #", 3),
        ("set", "SADD KEY #", 2),
        ("zset", "ZADD KEY 1 #", 2),
        ("list", "RPUSH KEY #", 2),
        ("stream", "XADD KEY * # #", 3),
        ("json", r#"JSON.SET KEY $ ["\#"]"#, 2),
        ("top-k", "TOPK.ADD KEY #", 2),
        ("series", "TS.ADD KEY 1000 -2 LABELS # #", 3),
    ];
    let long_markup = MARKUP.to_owned() + &"w".repeat(200);
    let key = |kind| format!("app:{kind}{long_markup}");
    run(&mut admin, [format!("TOPK.RESERVE {} 1", key("top-k"))]).await?;
    run(
        &mut admin,
        types.map(|(kind, write, _)| write.replace('#', &long_markup).replace("KEY", &key(kind))),
    )
    .await?;
    run(&mut admin, (1..150).map(|n| format!("RPUSH {} item{n}", key("list")))).await?;
    run(
        &mut admin,
        [&format!("TS.MADD {0} 2000 6 {0} 5000 2", key("series")), "SET private hidden", "SELECT 1"],
    )
    .await?;
    run(&mut admin, (0..130).map(|n| format!("SET app:{n} v EX 9000"))).await?;
    run(&mut admin, ["ACL SETUSER app on >secret %R~app:* +@read +select", "CONFIG SET requirepass other"])
        .await?;

    let page = &mut open(&cluster, "keys")?;
    shows(page, VISIBLE, "Log in with a database user to browse").await?;
    log_in(page, "app").await?;
    shows(page, LISTED, "^(app:[^,]*<img.src=x>w+,?){9}$").await?;
    ensure!(check_rendering(page)?.contains("app:hash"));
    for (kind, _, markups) in types {
        click(page, &format!("a[data-key^='app:{kind}']"))?;
        shows(page, VALUE, &format!(r"Type\s+{kind}\s+TTL\s+none\s+Size\s+\d")).await?;
        let phone = check_rendering(page)?;
        ensure!(phone.contains("← Keys") && phone.matches(MARKUP).count() == markups, "{phone}");
    }
    shows(page, "document.querySelector('#key-value .line').getAttribute('d')", "^M0 1000h0L250 0L1000 500$")
        .await?;

    click(page, "a[data-key^='app:list']")?;
    shows(page, VALUE, r"99\titem99\s+Previous").await?;
    click(page, "#key-value .controls > :nth-child(2)")?;
    shows(page, VALUE, r"Element\s+100\titem100").await?;
    enter(page, "#key-value input", "140")?;
    click(page, "#key-value form button")?;
    shows(page, VALUE, r"Element\s+140\titem140").await?;
    click(page, "#key-value .controls > :first-child")?;
    shows(page, VALUE, r"Element\s+100\titem100").await?;

    enter(page, "[name=match]", "private")?;
    click(page, "#key-list > form [type=button]")?;
    shows(page, VALUE, r"^private\s+NOPERM").await?;
    enter(page, "[name=match]", "*:z*")?;
    click(page, "#key-list > form button")?;
    shows(page, LISTED, "^app:zset[^,]*$").await?;
    enter(page, "[name=match]", "")?;
    enter(page, "[name=db]", "1")?;
    shows(page, VISIBLE, r"10\d keys[^]*string\s+2 h").await?;
    click(page, "#key-list .controls > :nth-child(2)")?;
    shows(page, VISIBLE, r"\b(30|2\d) keys · 100.%").await?;
    click(page, "#logout")?;
    shows(page, VISIBLE, "^(?![^]*app:)[^]*Log in with").await
}

fn snippet(client: &str) -> String {
    format!("document.querySelector('[data-client={client:?}]').innerText")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snippets_connect_with_tls_and_contain_no_password() -> Result<()> {
    for (mode, shards, routes) in
        [("cluster", 3, ["endpoint", "cluster"]), ("standalone", 1, ["endpoint", "sentinel"])]
    {
        let settings = tls::SETTINGS.into_iter().chain([r#"tls = "optional""#]).map(str::to_owned).collect();
        let shape = Shape {
            durability: "quorum-memory",
            mode,
            shards,
            settings,
            leader_ports: true,
            ..Shape::default()
        };
        let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
        cluster.make_tls_files()?;
        cluster.bring_up().await?;
        let mut admin = cluster.connect_endpoint(1).await?;
        let user = format!("ACL SETUSER {MARKUP} on >secret ~app:* +@all -@write");
        let setup = ["SET app:1 found", &user, "CONFIG SET requirepass top-secret"];
        wait::until("all servers have the users", async || run(&mut admin, setup).await).await?;
        let page = &mut open(&cluster, "keys")?;
        log_in(page, MARKUP).await?;
        click(page, "a[href='#connect']")?;
        shows(page, VISIBLE, "REDIS_PASSWORD").await?;
        ensure!(!Api::new(&cluster, 1).expect("connect", 200, "").await?.contains("secret"));

        let finds_value = async |program: &std::path::Path, script: String| {
            let mut command = Command::new(program);
            command
                .args(["-c", &script])
                .env("REDIS_PASSWORD", "secret")
                .env("SSL_CERT_FILE", cluster.tls_file("ca.crt"));
            wait::until(&script, async || {
                let output = succeed(&mut command)?;
                ensure!(output.contains("found"), "{output}");
                Ok(())
            })
            .await
        };
        for route in routes {
            enter(page, "[name=route]", route)?;
            ensure!(!check_rendering(page)?.contains("secret"));
            let addresses = match route {
                "endpoint" => cluster.leader_port(1),
                "cluster" => [1, 2, 3].map(|number| cluster.addr(number, 0)).join(","),
                _ => {
                    [1, 2, 3].map(|number| cluster.sentinel_addr(number)).join(",") + ",serviceName=mymaster"
                }
            };
            let dotnet = page.text(&snippet("StackExchange.Redis"))?;
            ensure!(
                dotnet.starts_with(&format!("{addresses},user={MARKUP},ssl=true,abortConnect=false,")),
                "{dotnet}"
            );
            let python = page.text(&snippet("redis-py"))? + "\nprint(client.get('app:1'))";
            ensure!(python.contains("ssl=True"));
            finds_value(&binary::python()?, python).await?;
            if route != "sentinel" {
                let shell = page.text(&snippet("redis-cli"))? + " GET app:1";
                ensure!(shell.contains("--tls"));
                finds_value("sh".as_ref(), shell).await?;
            }
        }

        wait::until("TLS is required", async || run(&mut admin, ["CONFIG SET tls required"]).await).await?;
        let https = format!(
            "import http.client; c = http.client.HTTPSConnection('{}'); \
             c.request('GET', '/console/value?key=app:1', headers={{'X-Kvorum-Password': 'top-secret'}}); \
             print(c.getresponse().read())",
            cluster.http_addr(1)
        );
        finds_value(&binary::python()?, https).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_clients_get_snippets_with_the_peer_host() -> Result<()> {
    let settings = [r#"internal-clients = "192.0.2.0/24""#, r#"peer-host = "localhost""#].map(str::to_owned);
    let shape = Shape { settings: settings.into(), leader_ports: true, ..Shape::standalone(1, "none") };
    let cluster = Cluster::start(shape).await?;
    let page = &mut open(&cluster, "connect")?;
    shows(page, VISIBLE, "StackExchange.Redis").await?;
    for (route, host) in [("endpoint", "127.0.0.1"), ("internal-endpoint", "localhost")] {
        enter(page, "[name=route]", route)?;
        let dotnet = page.text(&snippet("StackExchange.Redis"))?;
        ensure!(dotnet.starts_with(&cluster.leader_port(1).replace("127.0.0.1", host)), "{dotnet}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snippets_have_the_settings_that_only_a_client_can_make() -> Result<()> {
    let cluster = Cluster::start(Shape { leader_ports: true, ..Shape::standalone(1, "none") }).await?;
    let page = &mut open(&cluster, "connect")?;
    for (client, setting) in [
        ("go-redis", r"ReadTimeout: 10000 [^]*MaxRetries: -1"),
        ("ioredis", "autoResendUnfulfilledCommands: false"),
        ("Jedis", r"socketTimeoutMillis\(10000\)"),
        ("Lettuce", r"ofMillis\(10000\)[^]*replayFilter"),
        ("Redisson", r"setLockWatchdogBatchSize\(1\)[^]*setTimeout\(10000\)"),
        ("rueidis", "ForceSingleClient: true"),
    ] {
        shows(page, VISIBLE, client).await?;
        shows(page, &snippet(client), setting).await?;
    }
    shows(page, VISIBLE, "TryNextAfter").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pinned_database_is_shown_with_its_shard_and_leads_to_its_keys() -> Result<()> {
    let cluster =
        Cluster::start(Shape { servers: 1, durability: "none", ..Shape::default() }.with_leader_endpoints())
            .await?;
    run(&mut cluster.connect_endpoint(1).await?, ["SET sharded v", "SELECT 2", "MSET a 1 b pinned"]).await?;
    let page = &mut open(&cluster, "overview")?;
    shows(page, "document.getElementById('databases').innerText", r"Data\s+2\s+2\s+2\s+\d").await?;
    check_rendering(page)?;
    click(page, "#databases td a")?;
    shows(page, LISTED, "^a,b$").await?;
    click(page, "a[data-key='b']")?;
    shows(page, VALUE, "pinned").await?;
    enter(page, "#key-list [name=db]", "0")?;
    shows(page, LISTED, "^sharded$").await
}
