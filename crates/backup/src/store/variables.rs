//! The environment variables that configure an object store.

use super::error::StoreError;
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Url;
use std::collections::BTreeMap;

/// A copy of the environment. An empty variable counts as unset.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn of_process() -> Variables {
        std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The variables with this prefix, with their names in lower case, as `object_store` parses them.
    pub(super) fn with_prefix(&self, prefix: &str) -> Vec<(String, &str)> {
        let matching = self.0.iter().filter(|(name, _)| name.starts_with(prefix));
        matching.map(|(name, value)| (name.to_ascii_lowercase(), value.as_str())).collect()
    }

    /// The HTTP options among the variables with this prefix, such as `AWS_PROXY_URL`.
    pub(super) fn client_options(&self, prefix: &str, endpoint: Option<&Url>) -> ClientOptions {
        let mut options = ClientOptions::new();
        if endpoint.is_some_and(|endpoint| endpoint.scheme() == "http") {
            // Such an endpoint must also work on a machine without a CA bundle.
            options =
                options.with_allow_http(true).with_config(ClientConfigKey::NoSystemCertificates, "true");
        }
        for (name, value) in self.with_prefix(prefix) {
            if let Ok(key) = name[prefix.len()..].parse() {
                options = options.with_config(key, value);
            }
        }
        options
    }
}

impl<T: AsRef<str>> FromIterator<(T, T)> for Variables {
    fn from_iter<I: IntoIterator<Item = (T, T)>>(pairs: I) -> Variables {
        // A secret from a file often ends with a newline, which `object_store` cannot put into a header.
        let trimmed = |(name, value): (T, T)| (name.as_ref().to_owned(), value.as_ref().trim().to_owned());
        Variables(pairs.into_iter().map(trimmed).filter(|(_, value)| !value.is_empty()).collect())
    }
}

/// Validates the URL of a service. `object_store` accepts a malformed one, and panics at the first request.
pub(super) fn parse_endpoint(name: &'static str, text: &str) -> Result<Url, StoreError> {
    let is_plain = |url: &Url| {
        matches!(url.scheme(), "http" | "https") && url.query().is_none() && url.password().is_none()
    };
    let url = Url::parse(text.trim_end_matches('/')).ok().filter(is_plain);
    url.ok_or(StoreError::Invalid { name, expected: "an http:// or https:// URL without credentials" })
}
