//! A port whose protocol is known, and the requests that reveal its server's other ports.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::header::WWW_AUTHENTICATE;
use hyper::{Response, StatusCode};
use kvorum_cluster::Address;
use kvorum_monitoring::Overview;
use kvorum_resp::client::{Client, ClientError, ClientLimits, ErrorCode};

use super::probe::{Protocol, probe};
use super::{ServerAddress, in_time};
use crate::cli::access::{ClientAccess, is_loopback};
use crate::cli::http;
use crate::cli::terminal::sanitized;

const PASSWORD_HINT: &str = "specify the credentials with --pass and --user";

/// A port, with the credentials for it.
pub(crate) struct ServerPort {
    pub(crate) address: Address,
    pub(crate) access: ClientAccess,
    pub(super) protocol: Protocol,
}

impl ServerPort {
    /// Probes the port unless a URL names its protocol. The credentials in a URL override `access`.
    pub(super) async fn identify(server: &ServerAddress, access: &ClientAccess) -> Result<ServerPort> {
        let (protocol, requires_tls) = match server.protocol {
            Some(protocol) => (protocol, server.has_tls),
            None => probe(&server.address, access).await?,
        };
        let mut access = access.clone();
        access.user = server.user.clone().or(access.user);
        access.password = server.password.clone().or(access.password);
        access.requires_tls |= requires_tls;
        Ok(ServerPort { address: server.address.clone(), access, protocol })
    }

    /// Another port on the same host.
    pub(super) fn sibling(&self, port: u16) -> Address {
        Address::new(self.address.host(), port)
    }

    /// The fields of `INFO server` on a RESP port.
    pub(super) async fn info(&self) -> Result<BTreeMap<String, String>> {
        let text = in_time(self.read_info()).await?;
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        let fields = BTreeMap::from_iter(fields.map(|(name, value)| (name.to_owned(), value.to_owned())));
        ensure!(fields.contains_key("kvorum_version"), "it is not a Kvorum server");
        Ok(fields)
    }

    async fn read_info(&self) -> Result<String> {
        let address = self.address.to_string();
        let mut client = Client::connect(self.access.dial(&address), None, ClientLimits::default()).await?;
        // The environment may have a password that this port does not need.
        let login = client.authenticate(self.access.user.as_deref(), self.access.password.as_deref()).await;
        match client.call(&["INFO", "server"]).await {
            Ok(reply) => Ok(reply.text()),
            Err(ClientError::Rejected(reply))
                if matches!(reply.code(), ErrorCode::NoAuth | ErrorCode::NoPerm) =>
            {
                let reason = login.err().map_or_else(|| reply.to_string(), |error| error.to_string());
                bail!("{}; {PASSWORD_HINT}", sanitized(reason.trim_end_matches('.')))
            }
            Err(error) => Err(login.err().unwrap_or(error).into()),
        }
    }

    /// The response to `/console/overview` on an HTTP port. Credentials are sent only if Kvorum asks for them.
    pub(crate) async fn overview(&self) -> Result<Overview> {
        let mut response = in_time(self.read_overview(None)).await?;
        if self.access.password.is_some() && asks_for_login(&response) {
            response = in_time(self.read_overview(self.access.password.as_deref())).await?;
        }
        let status = response.status();
        if !status.is_success() {
            let reason =
                format!("HTTP {status}: {}", sanitized(response.body().lines().next().unwrap_or_default()));
            ensure!(status != StatusCode::UNAUTHORIZED, "{reason}; {PASSWORD_HINT}");
            bail!(reason);
        }
        serde_json::from_str(response.body()).context("the response is not a Kvorum cluster overview")
    }

    async fn read_overview(&self, password: Option<&str>) -> Result<Response<String>> {
        let stream = self.access.dial(&self.address.to_string()).await.context("cannot connect")?;
        let login = password.map(|password| {
            let pair = format!("{}:{password}", self.access.user.as_deref().unwrap_or_default());
            format!("Basic {}", BASE64_STANDARD.encode(pair))
        });
        http::get(stream, "/console/overview", login).await
    }

    /// How this machine reaches an address that the server announces: its loopback is not ours.
    pub(crate) fn reachable(&self, announced: Address) -> Address {
        if is_loopback(announced.host()) && !is_loopback(self.address.host()) {
            self.sibling(announced.port())
        } else {
            announced
        }
    }

    /// The addresses to try for an announced port of the server. The host that is known to work comes first.
    pub(super) fn routes_to(&self, announced: &str) -> Result<Vec<Address>> {
        let announced: Address = announced.parse()?;
        let mut routes = vec![self.sibling(announced.port()), self.reachable(announced)];
        routes.dedup();
        Ok(routes)
    }
}

/// The address of the `peer` or `http` port in the fields of INFO.
pub(super) fn address_in(info: &BTreeMap<String, String>, kind: &str) -> Option<Address> {
    let field = |name| info.get(&format!("kvorum_{kind}_{name}"));
    Some(Address::new(field("host")?, field("port")?.parse().ok()?))
}

/// Whether this is Kvorum's response to an anonymous request that needs credentials.
fn asks_for_login(response: &Response<String>) -> bool {
    let challenge = response.headers().get(WWW_AUTHENTICATE);
    match response.status() {
        // The default user needs no password, but may not run INFO.
        StatusCode::FORBIDDEN => response.body() == "permission denied: requires +info\n",
        StatusCode::UNAUTHORIZED => {
            challenge.is_some_and(|it| it.as_bytes().starts_with(b"Basic realm=\"Kvorum\""))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn only_kvorum_receives_the_password() {
        for (response, expected) in [
            ("200 OK\r\n\r\n", vec![false]),
            ("401 Unauthorized\r\nwww-authenticate: Basic realm=\"Other\"\r\n\r\n", vec![false]),
            ("401 Unauthorized\r\nwww-authenticate: Basic realm=\"Kvorum\"\r\n\r\n", vec![false, true]),
            ("403 Forbidden\r\n\r\n", vec![false]),
            ("403 Forbidden\r\n\r\npermission denied: requires +info\n", vec![false, true]),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = Address::new("127.0.0.1", listener.local_addr().unwrap().port());
            let mut port = ServerPort { address, access: ClientAccess::default(), protocol: Protocol::Http };
            port.access.password = Some("sesame".to_owned());
            let (sender, logins) = std::sync::mpsc::channel();
            let server = tokio::spawn(async move {
                while let Ok((mut stream, _)) = listener.accept().await {
                    let mut request = String::new();
                    while !request.ends_with("\r\n\r\n") {
                        request.push(char::from(stream.read_u8().await.unwrap()));
                    }
                    sender.send(request.contains("authorization")).unwrap();
                    let reply = format!("HTTP/1.1 {response}");
                    stream.write_all(reply.as_bytes()).await.unwrap();
                }
            });
            assert!(port.overview().await.is_err());
            server.abort();
            assert_eq!(logins.try_iter().collect::<Vec<bool>>(), expected, "{response}");
        }
    }
}
