//! The console's key browser and connection strings. This file tests who may see what.

mod growth;
mod pages;
mod views;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http;
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Connection, Network, Shape, wait};
use serde_json::{Value as Json, json};

/// A client of one server's key browser.
pub(crate) struct Api {
    addr: String,
    headers: String,
}

impl Api {
    pub(crate) fn new(cluster: &Cluster, server: u16) -> Api {
        Api { addr: cluster.http_addr(server), headers: "Host: localhost".to_owned() }
    }

    fn with_headers(&self, headers: &str) -> Api {
        Api { addr: self.addr.clone(), headers: headers.to_owned() }
    }

    fn user(&self, name: &str) -> Api {
        self.with_headers(&format!("{}\r\nX-Kvorum-User: {name}\r\nX-Kvorum-Password: pw", self.headers))
    }

    async fn expect(&self, path: &str, status: u16, text: &str) -> Result<String> {
        let request = format!("GET /console/{path} HTTP/1.1\r\n{}\r\n\r\n", self.headers);
        let response = http::send(&self.addr, request.as_bytes()).await?;
        ensure!(
            response.status == status && response.body.contains(text),
            "{request}{} {}",
            response.status,
            response.body
        );
        Ok(response.body)
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Json> {
        Ok(serde_json::from_str(&self.expect(path, 200, "").await?)?)
    }

    /// Follows `next` to the last page.
    pub(crate) async fn pages(&self, path: &str) -> Result<Vec<Json>> {
        let mut pages = vec![self.get(path).await?];
        while let Some(cursor) = pages.last().and_then(|page| page["next"].as_str()) {
            ensure!(pages.len() < 1000, "{path} has no last page");
            let page = self.get(&format!("{path}&cursor={cursor}")).await?;
            pages.push(page);
        }
        Ok(pages)
    }
}

/// The elements of an array that each page has.
fn items<'a>(pages: &'a [Json], field: &'a str) -> impl Iterator<Item = &'a Json> {
    pages.iter().filter_map(move |page| page[field].as_array()).flatten()
}

/// The sorted names of the listed keys, with any duplicates.
pub(crate) fn names(pages: &[Json]) -> Vec<&str> {
    let mut names: Vec<_> = items(pages, "keys").filter_map(|key| key["key"].as_str()).collect();
    names.sort_unstable();
    names
}

pub(crate) fn encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

async fn run(client: &mut Connection, lines: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
    let commands: Vec<_> = lines.into_iter().map(|line| words(line.as_ref())).collect();
    for batch in commands.chunks(1000) {
        for reply in client.pipeline(batch).await? {
            ensure!(reply.error().is_none(), "{reply}");
        }
    }
    Ok(())
}

async fn standalone() -> Result<(Cluster, Connection, Api)> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let admin = cluster.connect(1, 0).await?;
    let api = Api::new(&cluster, 1);
    Ok((cluster, admin, api))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_sees_only_what_its_acl_permits() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    run(
        &mut admin,
        [
            "MSET app:1 visible inbox:1 secret other secret",
            "HSET app:hash field secret",
            "ACL SETUSER app on >pw %R~app:* %W~inbox:* +@read -hscan -memory",
            "ACL SETUSER selective on >pw ~* +type (~app:* +getrange)",
        ],
    )
    .await?;
    let app = api.user("app");
    let pages = app.pages("keys?").await?;
    assert_eq!(names(&pages), ["app:1", "app:hash"]);
    assert!(items(&pages, "keys").all(|key| key["bytes"].is_null() && key["ttl_ms"] == -1));
    app.expect("value?key=app:1", 200, "visible").await?;
    assert_eq!(admin.call(&["ACL", "LOG"]).await?.items(), Some(&[][..]));
    for path in
        ["value?key=other", "value?key=missing", "value?key=inbox:1", "value?key=app:hash", "keys?db=1"]
    {
        app.expect(path, 403, "NOPERM").await?;
    }
    assert!(admin.call(&["ACL", "LOG"]).await?.to_string().contains("hscan"));

    let selective = api.user("selective");
    selective.expect("keys", 403, "scan").await?;
    selective.expect("value?key=app:1", 200, "visible").await?;
    selective.expect("value?key=other", 403, "NOPERM").await?;

    // A failed login does not fall back to `default`, which needs no password yet.
    run(&mut admin, ["ACL SETUSER app off"]).await?;
    app.expect("value?key=app:1", 401, "password").await?;
    run(&mut admin, ["CONFIG SET requirepass pw"]).await?;
    api.expect("keys", 401, "password").await?;
    api.expect("value?key=other", 401, "password").await?;
    api.user("default").expect("value?key=other", 200, "secret").await?;
    api.expect("connect", 200, "seeds").await?;
    run(&mut admin, ["CONFIG SET http-auth yes"]).await?;
    api.expect("connect", 401, "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn big_and_hot_keys_need_the_permission_to_list_keys() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    run(&mut admin, ["SETRANGE big 100000 x", "ACL SETUSER ops on >pw %R~* +client|list +slowlog|get"])
        .await?;
    wait::until("the key is big and hot", async || {
        run(&mut admin, ["STRLEN big"; 2000]).await?;
        let keys = api.get("details").await?["keys"].take();
        ensure!(keys["big"][0]["key"] == "big" && keys["hot"][0]["key"] == "big", "{keys}");
        Ok(())
    })
    .await?;
    assert_eq!(api.user("ops").get("details").await?["keys"], json!({ "big": [], "hot": [] }));
    run(&mut admin, ["ACL SETUSER ops +scan +memory|usage"]).await?;
    assert_eq!(api.user("ops").get("details").await?["keys"]["big"][0]["key"], "big");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_password_the_host_must_be_loopback() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    run(&mut admin, ["SET k v", "ACL SETUSER app on >pw ~* +@read", "ACL SETUSER guest on nopass ~* +@read"])
        .await?;
    for path in ["keys", "value?key=k"] {
        run(&mut admin, ["CONFIG SET http-key-browser protected"]).await?;
        for headers in ["Host: 127.0.0.1:1", "Host: [::1]:1", "Host: LOCALHOST"] {
            api.with_headers(headers).get(path).await?;
        }
        for headers in [
            "Host: db.local",
            "Host: db",
            "Host: 192.0.2.1",
            "Accept: */*",
            "Host: localhost\r\nX-Forwarded-For: 192.0.2.1",
        ] {
            let client = api.with_headers(headers);
            client.expect(path, 403, "http-key-browser").await?;
            client.user("guest").expect(path, 403, "http-key-browser").await?;
            client.user("app").get(path).await?;
        }
        run(&mut admin, ["CONFIG SET http-key-browser open"]).await?;
        api.with_headers("Host: db.local").get(path).await?;
        api.with_headers("Host: other.example").expect(path, 403, "http-hosts").await?;
        api.with_headers("Host: localhost\r\nSec-Fetch-Site: cross-site")
            .expect(path, 403, "Cross-site")
            .await?;
        run(&mut admin, ["CONFIG SET http-key-browser off"]).await?;
        api.user("app").expect(path, 403, "disabled").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_client_needs_a_password_or_the_setting() -> Result<()> {
    let cluster =
        Cluster::start(Shape { network: Network::Namespaces, ..Shape::standalone(1, "none") }).await?;
    let mut admin = cluster.connect(1, 0).await?;
    let api = Api::new(&cluster, 1);
    run(&mut admin, ["ACL SETUSER app on >pw ~* +@read"]).await?;
    api.expect("keys", 403, "only on loopback").await?;
    api.user("app").get("keys").await?;
    api.get("details").await?;
    run(&mut admin, ["CONFIG SET http-key-browser open"]).await?;
    api.get("keys").await?;
    run(&mut admin, ["CONFIG SET protected-mode yes"]).await?;
    api.expect("keys", 403, "Protected mode").await?;
    api.expect("details", 403, "Protected mode").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_name_the_cause() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    run(&mut admin, ["RPUSH list a"]).await?;
    for (path, cause) in [
        ("keys?db=x", "`db`"),
        ("keys?db=16", "`db`: the number is out of range"),
        ("keys?cursor=-1", "`cursor`"),
        ("keys?cursor=0+COUNT+1000000", "`cursor`"),
        ("keys?type=tree", "`type`"),
        ("keys?count=1000000", "unknown parameter"),
        ("value", "missing parameter"),
        ("series?key=list&span=-1", "`span`"),
        ("series?key=list&aggregation=avg+1+FILTER", "`aggregation`"),
        ("value?key=list&cursor=18446744073709551615", "`cursor`"),
        (&format!("keys?match={}", "*".repeat(2049)), "2048 bytes"),
    ] {
        api.expect(path, 400, cause).await?;
    }
    api.expect("value?key=missing", 404, "does not exist").await.map(drop)
}
