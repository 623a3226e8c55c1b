//! A page of one value, as rows of text.

use super::error::BrowseError;
use super::json::format_page;
use super::query::{BrowseQuery, QueryError};
use super::session::{MAX_REPLY_BYTES, UserSession};
use super::summary::{KeySummary, summarize};
use super::text::{Cell, escape, prefix};
use bytes::Bytes;
use kvorum_resp::client::Reply;
use serde::Serialize;

const STRING_PAGE_BYTES: u64 = 16 << 10;
const PAGE_ELEMENTS: u64 = 100;
const PAGE_SAMPLES: u64 = 1000;
/// Pages of large elements are shortened to about this size.
const TARGET_PAGE_BYTES: u64 = 256 << 10;
/// Above this size, the elements of a page are truncated.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// The rows of a t-digest.
const QUANTILES: &str = "0 0.01 0.05 0.25 0.5 0.75 0.9 0.95 0.99 0.999 1";

/// The response of `/console/value`.
#[derive(Serialize)]
pub(crate) struct ValuePage {
    #[serde(flatten)]
    summary: KeySummary,
    /// The number of bytes, elements or samples; `None` without permission.
    length: Option<u64>,
    /// The labels of a series, or the parameters of a Top-K or t-digest.
    labels: Vec<[String; 2]>,
    rows: Vec<Vec<Cell>>,
    /// The cursor of the next page.
    next: Option<String>,
}

pub(crate) async fn read_value(
    session: &mut UserSession<'_>,
    query: &BrowseQuery,
) -> Result<ValuePage, BrowseError> {
    let key = query.key.as_deref().ok_or(QueryError::MissingKey)?;
    let kind = session.call(&[b"TYPE", key]).await?.text();
    let view = View::of(&kind)?;
    let mut summary = summarize(session, &[key]).await?.pop().ok_or(BrowseError::NoSuchKey)?;
    // The key may be replaced meanwhile, and the type must describe the rows.
    summary.kind = Some(kind);
    let Content { length, labels, page } = match view {
        View::Paged(length_command, paging) => {
            read_elements(session, key, query, length_command, paging, summary.bytes).await?
        }
        // This spares the leader a reply that would be discarded.
        View::Document if summary.bytes > Some(MAX_REPLY_BYTES as u64) => {
            return Err(BrowseError::TooLarge(MAX_REPLY_BYTES));
        }
        View::Document => read_document(session, key, query.offset()?).await?,
        View::Parameters { command, length_field } => {
            let info = call(session, command, key, "").await?;
            Content {
                length: field(&info, length_field).and_then(Reply::integer),
                labels: Vec::new(),
                page: RawPage { rows: info.elements().chunks(2).map(flatten).collect(), next: None },
            }
        }
        View::Ranking => read_ranking(session, key, query.offset()?).await?,
        View::Quantiles => read_quantiles(session, key).await?,
    };
    Ok(ValuePage {
        summary,
        length,
        labels: labels.as_chunks().0.iter().map(|[name, value]| [escape(name), escape(value)]).collect(),
        rows: cells(&page.rows),
        next: page.next,
    })
}

/// How a type is shown.
enum View {
    /// Its bytes or elements, with the command that reports their number.
    Paged(&'static str, Paging),
    /// Formatted JSON.
    Document,
    /// The reply to an INFO command, for a type that cannot list its items.
    Parameters { command: &'static str, length_field: &'static str },
    /// The items of a Top-K, with their counts.
    Ranking,
    /// The estimates of a t-digest.
    Quantiles,
}

impl View {
    fn of(kind: &str) -> Result<View, BrowseError> {
        Ok(match kind {
            "string" => View::Paged("STRLEN", Paging::Bytes),
            "hash" => View::Paged("HLEN", Paging::Scan { command: "HSCAN", columns: 2 }),
            "set" => View::Paged("SCARD", Paging::Scan { command: "SSCAN", columns: 1 }),
            "list" => View::Paged("LLEN", Paging::Index { command: "LRANGE", with_scores: false }),
            "zset" => View::Paged("ZCARD", Paging::Index { command: "ZRANGE", with_scores: true }),
            "stream" => View::Paged("XLEN", Paging::Time { command: "XREVRANGE", is_series: false }),
            "TSDB-TYPE" => View::Paged("TS.INFO", Paging::Time { command: "TS.REVRANGE", is_series: true }),
            "ReJSON-RL" => View::Document,
            "MBbloom--" => View::Parameters { command: "BF.INFO", length_field: "Number of items inserted" },
            "MBbloomCF" => View::Parameters { command: "CF.INFO", length_field: "Number of items inserted" },
            "CMSk-TYPE" => View::Parameters { command: "CMS.INFO", length_field: "count" },
            "TopK-TYPE" => View::Ranking,
            "TDIS-TYPE" => View::Quantiles,
            "none" => return Err(BrowseError::NoSuchKey),
            _ => return Err(BrowseError::UnknownType(kind.to_owned())),
        })
    }
}

/// The part of a [`ValuePage`] that depends on the type.
struct Content {
    length: Option<u64>,
    /// Alternating names and values.
    labels: Vec<Bytes>,
    page: RawPage,
}

async fn read_elements(
    session: &mut UserSession<'_>,
    key: &[u8],
    query: &BrowseQuery,
    length_command: &str,
    paging: Paging,
    value_bytes: Option<u64>,
) -> Result<Content, BrowseError> {
    let info = call_if_permitted(session, length_command, key).await?;
    let length: Option<u64> = field(&info, "totalSamples").unwrap_or(&info).integer();
    let element_bytes = value_bytes.zip(length).and_then(|(bytes, length)| bytes.checked_div(length));

    let count = paging.count(element_bytes.unwrap_or(0));
    let page = match paging.read(session, key, query, count).await {
        // Some elements are far larger than the average.
        Err(BrowseError::TooLarge(_)) if count > 1 => {
            session.reconnect().await?;
            paging.read(session, key, query, 1).await?
        }
        page => page?,
    };
    let labels = field(&info, "labels").map(Reply::elements).unwrap_or_default();
    Ok(Content { length, labels: flatten(labels), page })
}

/// The length and the offset count bytes of the compact text.
async fn read_document(
    session: &mut UserSession<'_>,
    key: &[u8],
    offset: u64,
) -> Result<Content, BrowseError> {
    let Reply::String(compact) = call(session, "JSON.GET", key, "").await? else {
        return Err(BrowseError::NoSuchKey);
    };
    let (text, next) = format_page(&String::from_utf8_lossy(&compact), offset, STRING_PAGE_BYTES as usize);
    Ok(Content {
        length: Some(compact.len() as u64),
        labels: Vec::new(),
        page: RawPage { rows: vec![vec![text.into()]], next: next.map(|offset| offset.to_string()) },
    })
}

async fn read_ranking(
    session: &mut UserSession<'_>,
    key: &[u8],
    offset: u64,
) -> Result<Content, BrowseError> {
    let list = call(session, "TOPK.LIST", key, "WITHCOUNT").await?;
    let info = call_if_permitted(session, "TOPK.INFO", key).await?;
    let rows = list.elements().chunks(2).zip(0..).skip_while(|(_, rank)| *rank < offset);
    Ok(Content {
        length: Some(list.elements().len() as u64 / 2),
        labels: flatten(info.elements()),
        page: RawPage::of_range(rows.map(indexed_row), PAGE_ELEMENTS),
    })
}

async fn read_quantiles(session: &mut UserSession<'_>, key: &[u8]) -> Result<Content, BrowseError> {
    let values = call(session, "TDIGEST.QUANTILE", key, QUANTILES).await?;
    let info = call_if_permitted(session, "TDIGEST.INFO", key).await?;
    let rows = QUANTILES.split(' ').zip(flatten(values.elements()));
    Ok(Content {
        length: field(&info, "Observations").and_then(Reply::integer),
        labels: flatten(info.elements()),
        page: RawPage {
            rows: rows.map(|(quantile, value)| vec![quantile.into(), value]).collect(),
            next: None,
        },
    })
}

/// How a type is read in pages.
#[derive(Clone, Copy)]
enum Paging {
    /// The cursor is a byte offset.
    Bytes,
    /// The cursor is the command's own.
    Scan { command: &'static str, columns: usize },
    /// The cursor is an index, with which each row starts.
    Index { command: &'static str, with_scores: bool },
    /// Newest first. The cursor is an entry ID or a timestamp, with which each row starts.
    Time { command: &'static str, is_series: bool },
}

struct RawPage {
    rows: Vec<Vec<Bytes>>,
    next: Option<String>,
}

impl Paging {
    /// The page size for elements of this average size.
    fn count(self, element_bytes: u64) -> u64 {
        match self {
            Paging::Bytes => STRING_PAGE_BYTES,
            Paging::Time { is_series: true, .. } => PAGE_SAMPLES,
            _ => (TARGET_PAGE_BYTES / element_bytes.max(1)).clamp(1, PAGE_ELEMENTS),
        }
    }

    /// Ranges include one more element than `count`, which shows whether a next page exists.
    async fn read(
        self,
        session: &mut UserSession<'_>,
        key: &[u8],
        query: &BrowseQuery,
        count: u64,
    ) -> Result<RawPage, BrowseError> {
        match self {
            Paging::Bytes => {
                let offset = query.offset()?;
                let reply = call(session, "GETRANGE", key, &format!("{offset} {}", offset + count)).await?;
                let shown = prefix(reply.bytes(), count as usize);
                let next =
                    (shown.len() < reply.bytes().len()).then(|| (offset + shown.len() as u64).to_string());
                Ok(RawPage { rows: vec![vec![Bytes::copy_from_slice(shown)]], next })
            }
            Paging::Scan { command, columns } => {
                let reply =
                    call(session, command, key, &format!("{} COUNT {count}", query.offset()?)).await?;
                let rows = reply.element(1).elements().chunks(columns).map(flatten).collect();
                Ok(RawPage { rows, next: Some(reply.element(0).text()).filter(|cursor| cursor != "0") })
            }
            Paging::Index { command, with_scores } => {
                let offset = query.offset()?;
                let (option, columns) = if with_scores { ("WITHSCORES", 2) } else { ("", 1) };
                let reply =
                    call(session, command, key, &format!("{offset} {} {option}", offset + count)).await?;
                let rows = reply.elements().chunks(columns).zip(offset..);
                Ok(RawPage::of_range(rows.map(indexed_row), count))
            }
            Paging::Time { command, is_series } => {
                let newest = query.cursor.as_deref().unwrap_or("+");
                let range = if is_series { format!("- {newest}") } else { format!("{newest} -") };
                let reply = call(session, command, key, &format!("{range} COUNT {}", count + 1)).await?;
                Ok(RawPage::of_range(reply.elements().iter().map(|entry| flatten(entry.elements())), count))
            }
        }
    }
}

impl RawPage {
    /// Takes `count` rows. The first cell of the following row is the next cursor.
    fn of_range(mut range: impl Iterator<Item = Vec<Bytes>>, count: u64) -> RawPage {
        let rows = range.by_ref().take(count as usize).collect();
        let next = range.flatten().next().map(|cursor| String::from_utf8_lossy(&cursor).into_owned());
        RawPage { rows, next }
    }
}

/// `options` are separated by spaces, which a validated cursor never contains.
pub(super) async fn call(
    session: &mut UserSession<'_>,
    command: &str,
    key: &[u8],
    options: &str,
) -> Result<Reply, BrowseError> {
    let mut args = vec![command.as_bytes(), key];
    args.extend(options.split_whitespace().map(str::as_bytes));
    session.call(&args).await
}

/// Yields null if the user may not run the command.
async fn call_if_permitted(
    session: &mut UserSession<'_>,
    command: &str,
    key: &[u8],
) -> Result<Reply, BrowseError> {
    Ok(session.call_permitted(&[vec![command.as_bytes(), key]]).await?.remove(0))
}

fn indexed_row((row, index): (&[Reply], u64)) -> Vec<Bytes> {
    [vec![Bytes::from(index.to_string())], flatten(row)].concat()
}

/// A field of a map, which RESP2 sends as a flat array.
fn field<'a>(map: &'a Reply, name: &str) -> Option<&'a Reply> {
    map.elements()
        .as_chunks()
        .0
        .iter()
        .find(|[field, _]| field.bytes() == name.as_bytes())
        .map(|[_, value]| value)
}

fn flatten(replies: &[Reply]) -> Vec<Bytes> {
    let mut parts = Vec::new();
    for reply in replies {
        match reply {
            Reply::String(bytes) => parts.push(bytes.clone()),
            Reply::Integer(number) => parts.push(number.to_string().into()),
            nested => parts.extend(flatten(nested.elements())),
        }
    }
    parts
}

fn cells(rows: &[Vec<Bytes>]) -> Vec<Vec<Cell>> {
    let limit = cell_limit(rows.iter().flatten().map(Bytes::len).collect());
    rows.iter().map(|row| row.iter().map(|bytes| Cell::new(bytes, limit)).collect()).collect()
}

/// The highest limit per cell with which cells of these sizes fit in a page.
fn cell_limit(mut sizes: Vec<usize>) -> usize {
    sizes.sort_unstable();
    let mut remaining = MAX_PAGE_BYTES;
    for (index, size) in sizes.iter().enumerate() {
        let share = remaining / (sizes.len() - index);
        if *size > share {
            return share;
        }
        remaining -= size;
    }
    MAX_PAGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_has_a_view() {
        let script = include_str!("../../assets/views/keys/parts.js").replace('"', "");
        for kind in kvorum_keyspace::value::TYPE_NAMES {
            assert!(View::of(kind).is_ok() && script.contains(&format!(" {kind}: {{ name:")), "{kind}");
        }
    }
}
