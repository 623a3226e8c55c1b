//! Sends one request to the HTTP port of a server or proxy.

use anyhow::{Context, Result, anyhow};
use http_body_util::{BodyExt, Limited};
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use kvorum_tls::Stream;

const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) async fn get(
    stream: Stream,
    path: &str,
    authorization: Option<String>,
) -> Result<Response<String>> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut request = Request::get(path).header(HOST, "localhost");
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    let response = sender.send_request(request.body(String::new())?).await.context("no HTTP response")?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| anyhow!(error))?;
    let text = String::from_utf8(body.to_bytes().into()).context("the response is not valid UTF-8")?;
    Ok(Response::from_parts(head, text))
}
