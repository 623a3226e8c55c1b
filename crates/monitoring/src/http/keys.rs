//! The routes of the key browser: access checks, limits, and the status of each error.

use super::exposure::Exposure;
use super::{JSON, PLAIN, login, text};
use crate::console::Console;
use crate::key_browser::{self, BrowseError, BrowseQuery, Login, QueryError, UserSession};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, StatusCode};
use kvorum_resp::client::ErrorCode;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Shorter than the timeout of the page, so that the user learns the cause.
const TIMEOUT: Duration = Duration::from_secs(9);

/// Bounds the client connections and the memory of the key browser. Further requests wait.
static SESSIONS: Semaphore = Semaphore::const_new(4);

#[derive(Clone, Copy)]
pub(super) enum Route {
    Keys,
    Value,
    Series,
    Prefixes,
}

impl Route {
    pub(super) fn of(path: &str) -> Option<Route> {
        match path {
            "/console/keys" => Some(Route::Keys),
            "/console/value" => Some(Route::Value),
            "/console/series" => Some(Route::Series),
            "/console/prefixes" => Some(Route::Prefixes),
            _ => None,
        }
    }
}

pub(super) async fn respond(
    route: Route,
    request: &Request<Incoming>,
    from: SocketAddr,
    console: &Console,
) -> Response<Full<Bytes>> {
    let Some(login) = login::authenticate(&console.status, request.headers(), from).await else {
        return text(StatusCode::UNAUTHORIZED, PLAIN, "missing or invalid user name or password\n");
    };
    if let Err(denial) = Exposure::of(&console.status, &login, request.headers()).check_browser() {
        return text(StatusCode::FORBIDDEN, PLAIN, format!("{denial}\n"));
    }
    let browsing = browse(route, request.uri().query().unwrap_or_default(), &login, console);
    match tokio::time::timeout(TIMEOUT, browsing).await.unwrap_or(Err(BrowseError::Timeout(TIMEOUT))) {
        Ok(json) => text(StatusCode::OK, JSON, json + "\n"),
        Err(error) => text(status_of(&error), PLAIN, format!("{error}\n")),
    }
}

async fn browse(route: Route, query: &str, login: &Login, console: &Console) -> Result<String, BrowseError> {
    let query = BrowseQuery::parse(query)?;
    let _permit = SESSIONS.acquire().await;
    let view = console.node.view().filter(|_| !console.node.is_removed()).ok_or(BrowseError::NoCluster)?;
    // A rejected SELECT would be reported as a problem of the cluster.
    if query.db >= view.topology.databases {
        return Err(QueryError::NoSuchDatabase.into());
    }
    if !login.permissions.has_database(query.db) {
        return Err(BrowseError::OtherDatabase(query.db));
    }
    let mut session = UserSession::open(&console.status, login, query.db).await?;
    let json = match route {
        Route::Keys => serde_json::to_string(&key_browser::list_keys(&mut session, &view, &query).await?),
        Route::Value => serde_json::to_string(&key_browser::read_value(&mut session, &query).await?),
        Route::Series => serde_json::to_string(&key_browser::aggregate_series(&mut session, &query).await?),
        Route::Prefixes => serde_json::to_string(&key_browser::sample_prefixes(&mut session).await?),
    };
    Ok(json.expect("numbers and texts have a JSON form"))
}

fn status_of(error: &BrowseError) -> StatusCode {
    match error {
        BrowseError::Query(_) => StatusCode::BAD_REQUEST,
        BrowseError::OtherDatabase(_) => StatusCode::FORBIDDEN,
        BrowseError::NoSuchKey => StatusCode::NOT_FOUND,
        BrowseError::UnknownType(_) | BrowseError::TooLarge(_) => StatusCode::UNPROCESSABLE_ENTITY,
        _ => match error.code() {
            Some(ErrorCode::NoAuth | ErrorCode::Other(b"WRONGPASS")) => StatusCode::UNAUTHORIZED,
            Some(ErrorCode::NoPerm) => StatusCode::FORBIDDEN,
            Some(ErrorCode::WrongType) => StatusCode::CONFLICT,
            Some(ErrorCode::Other(b"ERR")) => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        },
    }
}
