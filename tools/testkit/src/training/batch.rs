//! Requests with their expected replies.

use anyhow::{Result, ensure};
use bytes::Bytes;

use crate::client::Request;
use crate::wait::TIMEOUT;
use crate::{Connection, Value};

/// What a reply must be, in RESP2 and RESP3. None accepts an error, even inside an array.
#[derive(Debug)]
pub(super) enum Expected {
    Text(String),
    /// A cache hit with this value, or a miss.
    TextOrNull(String),
    Null,
    Integer(i64),
    /// Any number or boolean, for results that depend on earlier batches.
    Number,
    /// Any string, such as a generated ID.
    AnyText,
    /// An array of this length, or a map with as many keys and values.
    Items(usize),
    /// An array or a map that is not empty.
    SomeItems,
}

impl Expected {
    pub(super) fn text(text: &str) -> Expected {
        Expected::Text(text.to_owned())
    }

    pub(super) fn accepts(&self, reply: &Value) -> bool {
        let matches = match (self, reply) {
            (Expected::Null | Expected::TextOrNull(_), Value::Null) => true,
            (Expected::Text(text) | Expected::TextOrNull(text), _) => reply.text().as_ref() == Some(text),
            (Expected::Integer(expected), Value::Integer(number)) => expected == number,
            (Expected::Number, Value::Integer(_) | Value::Double(_) | Value::Boolean(_)) => true,
            (Expected::Number, _) => reply.text().is_some_and(|text| text.parse::<f64>().is_ok()),
            (Expected::AnyText, Value::Bulk(_)) => true,
            (Expected::Items(length), _) => elements(reply).len() == *length,
            (Expected::SomeItems, _) => !elements(reply).is_empty(),
            _ => false,
        };
        matches && !has_error(reply)
    }
}

fn elements(reply: &Value) -> Vec<&Value> {
    match reply {
        Value::Array(items) => items.iter().collect(),
        Value::Map(pairs) => pairs.iter().flat_map(|(key, value)| [key, value]).collect(),
        _ => Vec::new(),
    }
}

fn has_error(reply: &Value) -> bool {
    reply.error().is_some() || elements(reply).into_iter().any(has_error)
}

/// Requests for one connection.
#[derive(Default)]
pub(super) struct Batch {
    requests: Vec<Request>,
    expected: Vec<Expected>,
}

impl Batch {
    /// Adds a command whose arguments are separated by spaces.
    pub(super) fn add(&mut self, line: impl AsRef<str>, expected: Expected) {
        let words = line.as_ref().split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes()));
        self.add_request(words.collect(), expected);
    }

    pub(super) fn add_request(&mut self, request: Request, expected: Expected) {
        self.requests.push(request);
        self.expected.push(expected);
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Sends the requests in pipelines of at most `depth`, and checks every reply.
    pub(super) async fn run(&self, connection: &mut Connection, depth: usize) -> Result<()> {
        for (requests, expected) in self.requests.chunks(depth).zip(self.expected.chunks(depth)) {
            let replies = connection.pipeline_within(TIMEOUT, requests).await?;
            ensure!(replies.len() == requests.len(), "more replies than requests");
            for ((request, expected), reply) in requests.iter().zip(expected).zip(replies) {
                ensure!(
                    expected.accepts(&reply),
                    "{:.200} returned {:.200}, expected {:.200}",
                    format!("{request:?}"),
                    reply.to_string(),
                    format!("{expected:?}")
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_wrong_reply_fails_the_batch() {
        for (expected, reply) in [
            (Expected::text("a"), "+b\r\n"),
            (Expected::text("a"), "$-1\r\n"),
            (Expected::Integer(1), ":0\r\n"),
            (Expected::Number, "+OK\r\n"),
            (Expected::AnyText, "-CLUSTERDOWN\r\n"),
            (Expected::Items(2), "*2\r\n:1\r\n-ERR\r\n"),
            (Expected::SomeItems, "*0\r\n"),
        ] {
            let (client, mut server) = tokio::io::duplex(1024);
            server.write_all(format!("+PONG\r\n{reply}").as_bytes()).await.unwrap();
            let mut batch = Batch::default();
            batch.add("PING", Expected::text("PONG"));
            batch.add("GET key", expected);
            let error = batch.run(&mut Connection::over(client), 2).await.unwrap_err();
            assert!(error.to_string().starts_with(r#"[b"GET", b"key"] returned"#), "{error}");
        }
    }
}
