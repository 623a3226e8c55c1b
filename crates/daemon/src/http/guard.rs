//! Decides whether a browser may have an answer.
//!
//! The port has no session: who reaches it may read it. But a browser reaches it, too, on behalf of any page that its user visits. Two attacks
//! use this, and both end here:
//!
//! - A foreign page sends a request. Browsers say so in `Sec-Fetch-Site` or `Origin`.
//! - A foreign page moves its own host name to the address of this server (DNS rebinding), so the browser takes both for the same site. Then
//!   `Host` has the foreign name. Only addresses are accepted, names that no foreign name server can answer for, and names of this cluster.

use hyper::HeaderMap;
use hyper::header::{HOST, HeaderName, ORIGIN};
use std::net::IpAddr;

/// Top-level domains that exist in no public name server.
const PRIVATE_DOMAINS: [&str; 5] = ["localhost", "local", "internal", "test", "home.arpa"];

/// Why a browser gets no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The request is for a host name that may be foreign.
    Name,
    /// The request comes from another site.
    Site,
}

impl Refusal {
    /// The body of the answer.
    pub fn text(self) -> &'static str {
        match self {
            Refusal::Name => {
                "Host name not allowed. Use the server's IP address, or add the name to http-hosts.\n"
            }
            Refusal::Site => "Cross-site requests are not allowed.\n",
        }
    }
}

/// The host in `host:port`, `host` or `[address]:port`.
pub fn without_port(authority: &str) -> &str {
    if let Some(rest) = authority.strip_prefix('[') {
        return rest.split_once(']').map_or("", |(address, _)| address);
    }
    authority.split_once(':').map_or(authority, |(host, _)| host)
}

/// Whether no foreign name server can have given this name to the browser.
fn is_own(host: &str, is_known: impl Fn(&str) -> bool) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let in_domain = |domain: &&str| {
        let begin = host.len().checked_sub(domain.len());
        begin.and_then(|begin| host.get(begin..)).is_some_and(|end| end.eq_ignore_ascii_case(domain))
            && begin.is_none_or(|begin| begin == 0 || host.as_bytes()[begin - 1] == b'.')
    };
    host.parse::<IpAddr>().is_ok()
        || !host.is_empty() && !host.contains('.')
        || PRIVATE_DOMAINS.iter().any(in_domain)
        || is_known(host)
}

/// Checks a request. `is_page` is set for the page itself, to which other sites may have links. `is_known` accepts further host names.
pub fn check(headers: &HeaderMap, is_page: bool, is_known: impl Fn(&str) -> bool) -> Result<(), Refusal> {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    // Every browser sends `Host`.
    let host = text(HOST);
    if host.is_some_and(|host| !is_own(without_port(host), &is_known)) {
        return Err(Refusal::Name);
    }
    if let Some(origin) = text(ORIGIN)
        && origin.split_once("://").map(|(_, origin)| origin) != host
    {
        return Err(Refusal::Site);
    }
    let site = text(HeaderName::from_static("sec-fetch-site"));
    let is_link = is_page && text(HeaderName::from_static("sec-fetch-mode")) == Some("navigate");
    if !is_link && site.is_some_and(|site| !["none", "same-origin"].contains(&site)) {
        return Err(Refusal::Site);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    fn checked(headers: &[(&'static str, &'static str)], is_page: bool) -> Result<(), Refusal> {
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        check(&headers.collect(), is_page, |host| host == "db1.example.com")
    }

    #[test]
    fn only_names_that_cannot_be_foreign_are_answered() {
        for host in [
            "127.0.0.1:7199",
            "[::1]:7199",
            "localhost:7199",
            "kvorum-1:7199",
            "db1.example.com:7199",
            "kvorum-0.kvorum.default.svc.cluster.local",
            "db.corp.Internal.",
        ] {
            assert_eq!(checked(&[("host", host)], false), Ok(()), "{host}");
        }
        for host in [
            "evil.example:7199",
            "127.0.0.1.evil.example",
            "xlocal.example",
            "notlocalhost.example",
            "evillocal.com",
            "",
            "[::1",
        ] {
            assert_eq!(checked(&[("host", host)], false), Err(Refusal::Name), "{host}");
            assert_eq!(checked(&[("host", host)], true), Err(Refusal::Name), "{host}");
        }
        assert_eq!(checked(&[], false), Ok(()), "no browser");
    }

    #[test]
    fn other_sites_may_link_to_the_page_and_nothing_else() {
        let host = ("host", "127.0.0.1:7199");
        for site in ["cross-site", "same-site", "?"] {
            assert_eq!(checked(&[host, ("sec-fetch-site", site)], false), Err(Refusal::Site));
            let link = [host, ("sec-fetch-site", site), ("sec-fetch-mode", "navigate")];
            assert_eq!((checked(&link, true), checked(&link, false)), (Ok(()), Err(Refusal::Site)));
        }
        assert_eq!(
            checked(&[host, ("sec-fetch-site", "same-origin"), ("origin", "http://127.0.0.1:7199")], false),
            Ok(())
        );
        for origin in ["http://127.0.0.1:8000", "null", "https://evil.example"] {
            assert_eq!(checked(&[host, ("origin", origin)], false), Err(Refusal::Site), "{origin}");
        }
    }
}
