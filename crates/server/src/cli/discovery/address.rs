//! The syntax of `--server`: a comma-separated list of `[SCHEME://[USER:PASSWORD@]]HOST[:PORT][/PATH]`.

use kvorum_cluster::{Address, is_host};
use percent_encoding::percent_decode_str;

use super::probe::Protocol;

const MAX_ADDRESSES: usize = 1024;

/// An address of any port of a server. It is not `Debug`, because it may contain a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ServerAddress {
    pub(crate) address: Address,
    /// Known from the scheme of a URL.
    pub(super) protocol: Option<Protocol>,
    pub(super) has_tls: bool,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

/// Why the value of `--server` is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error(
        "--server: invalid address {0:?}: expected HOST, HOST:PORT, or a redis://, rediss://, http:// or https:// URL"
    )]
    Invalid(String),
    #[error(
        "--server: invalid address with credentials: expected SCHEME://USER:PASSWORD@HOST:PORT; write a comma in \
         the password as %2C, or use --pass"
    )]
    InvalidWithCredentials,
    #[error("--server: more than {MAX_ADDRESSES} addresses")]
    TooMany,
}

impl ServerAddress {
    /// Parses a list, which is never empty. A bare host gets the port from `default_port`.
    pub(crate) fn parse_list(
        list: &str,
        default_port: fn() -> u16,
    ) -> Result<Vec<ServerAddress>, AddressError> {
        if list.split(',').count() > MAX_ADDRESSES {
            return Err(AddressError::TooMany);
        }
        let parse = |text: &str| match ServerAddress::parse(text.trim(), default_port) {
            Some(address) => Ok(address),
            None if list.contains(['@', '=']) => Err(AddressError::InvalidWithCredentials),
            None => Err(AddressError::Invalid(text.to_owned())),
        };
        list.split(',').map(parse).collect()
    }

    /// The credentials of a URL.
    pub(crate) fn login(&self) -> Option<kvorum_node::Login> {
        let user = self.user.clone().map(String::into_bytes);
        Some(kvorum_node::Login { user, password: self.password.clone()?.into_bytes() })
    }

    fn parse(text: &str, default_port: fn() -> u16) -> Option<ServerAddress> {
        let Some((scheme, rest)) = text.split_once("://") else {
            return host_and_port(text, default_port).map(ServerAddress::from);
        };
        let (protocol, has_tls, port) = match scheme.to_ascii_lowercase().as_str() {
            "redis" => (Protocol::Resp, false, 6379),
            "rediss" => (Protocol::Resp, true, 6379),
            "http" => (Protocol::Http, false, 80),
            "https" => (Protocol::Http, true, 443),
            _ => return None,
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // As in redis-cli, a single word is the password.
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let decoded = |part| percent_decode_str(part).decode_utf8().ok().map(String::from);
        Some(ServerAddress {
            address: host_and_port(rest.split(['/', '?', '#']).next()?, || port)?,
            protocol: Some(protocol),
            has_tls,
            user: Some(decoded(user)?).filter(|user| !user.is_empty()),
            password: (!login.is_empty()).then_some(decoded(password)?),
        })
    }
}

impl From<Address> for ServerAddress {
    fn from(address: Address) -> ServerAddress {
        ServerAddress { address, protocol: None, has_tls: false, user: None, password: None }
    }
}

fn host_and_port(text: &str, default_port: impl Fn() -> u16) -> Option<Address> {
    let host = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    // The resolver would take a port without a host for an IPv4 address.
    let is_number = host.chars().all(|c| c.is_ascii_digit());
    text.parse().ok().or_else(|| (is_host(host) && !is_number).then(|| Address::new(host, default_port())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Result<Vec<ServerAddress>, String> {
        ServerAddress::parse_list(list, || 7198).map_err(|error| error.to_string())
    }

    #[test]
    fn hosts_and_urls_get_their_default_ports() {
        let parsed = parse("a, b:1,::1,[::2],::1:7,redis://c/0,HTTPS://d/#keys,http://[::3]:9?x").unwrap();
        let addresses: Vec<String> = parsed.iter().map(|server| server.address.to_string()).collect();
        assert_eq!(addresses.join(" "), "a:7198 b:1 [::1]:7198 [::2]:7198 [::1]:7 c:6379 d:443 [::3]:9");
    }

    #[test]
    fn a_url_carries_credentials() {
        for (url, user, password) in [
            ("redis://a", None, None),
            ("redis://pw@a", None, Some("pw")),
            ("rediss://:p%2C@/:w@a/0", None, Some("p,@/:w")),
            ("https://ops:@a", Some("ops"), Some("")),
        ] {
            let server = parse(url).unwrap().remove(0);
            assert_eq!((server.user.as_deref(), server.password.as_deref()), (user, password), "{url}");
        }
    }

    #[test]
    fn errors_name_the_address_but_no_password() {
        for text in ["", "7198", "a:0", "a:70000", "ftp://a", "redis://"] {
            assert!(parse(text).err().unwrap().contains(&format!("invalid address {text:?}")));
        }
        for text in ["redis://:sesame,x@a", "me:sesame@a", "a:1,password=sesame"] {
            assert!(!parse(text).err().unwrap().contains("sesame"));
        }
        assert!(parse(&["a"; MAX_ADDRESSES + 1].join(",")).err().unwrap().contains("more than"));
    }
}
