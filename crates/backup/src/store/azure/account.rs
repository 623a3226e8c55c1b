//! The storage account and credential that the environment names.
//!
//! The result always has an explicit credential type. Left to itself, `object_store` falls back to the metadata
//! service, and it does not read connection strings.

use crate::store::error::StoreError;
use crate::store::variables::{Variables, parse_endpoint};
use object_store::azure::AzureConfigKey as Key;
use reqwest::Url;

const CONNECTION_STRING: &str = "AZURE_STORAGE_CONNECTION_STRING";
const ACCOUNT_NAME: &str = "AZURE_STORAGE_ACCOUNT_NAME";
const ENDPOINT: &str = "AZURE_STORAGE_ENDPOINT";
const CREDENTIAL_TYPE: &str = "AZURE_CREDENTIAL_TYPE";
const CLIENT_ID: (&str, Key) = ("AZURE_CLIENT_ID", Key::ClientId);
const TENANT_ID: (&str, Key) = ("AZURE_TENANT_ID", Key::AuthorityId);
const PUBLIC_CLOUD: &str = "core.windows.net";

/// Credential types in order of precedence, with the variables that they need. The first variable selects the type.
const CREDENTIALS: [(&str, &[(&str, Key)]); 5] = [
    ("access_key", &[("AZURE_STORAGE_ACCOUNT_KEY", Key::AccessKey)]),
    ("sas_token", &[("AZURE_STORAGE_SAS_TOKEN", Key::SasKey)]),
    ("workload_identity", &[("AZURE_FEDERATED_TOKEN_FILE", Key::FederatedTokenFile), CLIENT_ID, TENANT_ID]),
    ("client_secret", &[("AZURE_CLIENT_SECRET", Key::ClientSecret), CLIENT_ID, TENANT_ID]),
    ("managed_identity", &[]),
];

/// Optional variables that say where an identity gets its tokens.
const TOKEN_ENDPOINTS: [(&str, Key); 2] =
    [("AZURE_AUTHORITY_HOST", Key::AuthorityHost), ("IDENTITY_ENDPOINT", Key::MsiEndpoint)];

pub(super) struct StorageAccount {
    /// Empty if a connection string has only an endpoint and a SAS token.
    pub(super) name: String,
    pub(super) endpoint: Url,
    pub(super) credential: Credential,
}

pub(super) struct Credential {
    /// The name of the type in `object_store`.
    pub(super) kind: &'static str,
    pub(super) settings: Vec<(Key, String)>,
}

impl StorageAccount {
    pub(super) fn read(variables: &Variables) -> Result<StorageAccount, StoreError> {
        if let Some(text) = variables.get(CONNECTION_STRING) {
            return StorageAccount::from_connection_string(text);
        }
        let credential = Credential::read(variables)?;
        let name = variables.get(ACCOUNT_NAME);
        let name = name.ok_or(StoreError::Incomplete { given: "az://", missing: ACCOUNT_NAME })?;
        check_name(ACCOUNT_NAME, name)?;
        let public = format!("https://{name}.blob.{PUBLIC_CLOUD}");
        let endpoint = parse_endpoint(ENDPOINT, variables.get(ENDPOINT).unwrap_or(&public))?;
        Ok(StorageAccount { name: name.to_owned(), endpoint, credential })
    }

    fn from_connection_string(text: &str) -> Result<StorageAccount, StoreError> {
        let field = |wanted: &str| {
            let mut fields =
                text.trim_matches(['"', '\'']).split(';').filter_map(|field| field.split_once('='));
            let (_, value) = fields.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))?;
            Some(value.trim()).filter(|value| !value.is_empty())
        };
        let lacks = |missing| StoreError::Incomplete { given: CONNECTION_STRING, missing };
        let name = field("AccountName");
        check_name("AccountName", name.unwrap_or_default())?;
        let (kind, key, secret) = match (field("AccountKey"), field("SharedAccessSignature")) {
            (Some(_), _) if name.is_none() => return Err(lacks("AccountName")),
            (Some(secret), _) => ("access_key", Key::AccessKey, secret),
            (None, Some(secret)) => ("sas_token", Key::SasKey, secret),
            (None, None) => return Err(lacks("AccountKey or SharedAccessSignature")),
        };
        let endpoint = match (field("BlobEndpoint"), name) {
            (Some(endpoint), _) => endpoint.to_owned(),
            (None, Some(name)) => {
                let protocol = field("DefaultEndpointsProtocol").unwrap_or("https");
                format!("{protocol}://{name}.blob.{}", field("EndpointSuffix").unwrap_or(PUBLIC_CLOUD))
            }
            (None, None) => return Err(lacks("AccountName or BlobEndpoint")),
        };
        Ok(StorageAccount {
            name: name.unwrap_or_default().to_owned(),
            endpoint: parse_endpoint("BlobEndpoint", &endpoint)?,
            credential: Credential { kind, settings: vec![(key, secret.to_owned())] },
        })
    }
}

impl Credential {
    fn read(variables: &Variables) -> Result<Credential, StoreError> {
        let (given, (kind, required)) = if let Some(chosen) = variables.get(CREDENTIAL_TYPE) {
            let expected = "access_key, sas_token, workload_identity, client_secret or managed_identity";
            let found = CREDENTIALS.into_iter().find(|(kind, _)| *kind == chosen);
            (CREDENTIAL_TYPE, found.ok_or(StoreError::Invalid { name: CREDENTIAL_TYPE, expected })?)
        } else {
            let implied = CREDENTIALS.into_iter().find_map(|(kind, required)| {
                let &(selector, _) = required.first()?;
                variables.get(selector).map(|_| (selector, (kind, required)))
            });
            implied.ok_or(StoreError::NoCredentials(CONNECTION_STRING))?
        };
        if let Some(&(missing, _)) = required.iter().find(|(name, _)| variables.get(name).is_none()) {
            return Err(StoreError::Incomplete { given, missing });
        }
        let mut settings = Vec::new();
        // The client ID also selects a user-assigned managed identity.
        for &(name, key) in required.iter().chain(&[CLIENT_ID]) {
            settings.extend(variables.get(name).map(|value| (key, value.to_owned())));
        }
        for (name, key) in TOKEN_ENDPOINTS {
            if let Some(text) = variables.get(name) {
                settings.push((key, parse_endpoint(name, text)?.as_str().trim_end_matches('/').to_owned()));
            }
        }
        Ok(Credential { kind, settings })
    }
}

/// An account name becomes part of a host name and of a header.
fn check_name(name: &'static str, value: &str) -> Result<(), StoreError> {
    if value.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Ok(());
    }
    Err(StoreError::Invalid { name, expected: "letters and digits" })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The credential type and the endpoint, or the error. No client is built.
    fn read(pairs: &[(&str, &str)]) -> String {
        match StorageAccount::read(&pairs.iter().copied().collect()) {
            Ok(account) => format!("{} {}", account.credential.kind, account.endpoint),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn connection_strings_are_parsed_and_never_printed() {
        for (text, expected) in [
            ("AccountName=a;AccountKey=SECRET==", "access_key https://a.blob.core.windows.net/"),
            (
                "\"accountname=a; accountkey=SECRET;EndpointSuffix=example;\"\n",
                "access_key https://a.blob.example/",
            ),
            (
                "BlobEndpoint=http://127.0.0.1/a/;SharedAccessSignature=sv=1&sig=SECRET",
                "sas_token http://127.0.0.1/a",
            ),
            ("AccountName=a;AccountKey=", "requires AccountKey or SharedAccessSignature"),
            ("AccountKey=SECRET", "requires AccountName"),
            ("AccountName=a,AccountKey=SECRET", "expected letters and digits"),
            (
                "BlobEndpoint=http://127.0.0.1?sig=SECRET;SharedAccessSignature=sig=SECRET",
                "without credentials",
            ),
        ] {
            let outcome = read(&[(CONNECTION_STRING, text)]);
            assert!(outcome.ends_with(expected) && !outcome.contains("SECRET"), "{text}: {outcome}");
        }
    }

    #[test]
    fn only_an_explicit_choice_selects_the_metadata_service() {
        let required = CREDENTIALS.iter().flat_map(|(_, required)| required.iter());
        let names: Vec<_> = required.chain(&TOKEN_ENDPOINTS).map(|(name, _)| *name).collect();
        for subset in 0..1 << names.len() {
            let mut pairs = vec![(ACCOUNT_NAME, "a")];
            for (bit, name) in names.iter().enumerate() {
                pairs.extend((subset >> bit & 1 == 1).then_some((*name, "http://127.0.0.1")));
            }
            assert!(!read(&pairs).starts_with("managed_identity"), "{pairs:?}");
            pairs.push((CREDENTIAL_TYPE, "managed_identity"));
            assert!(read(&pairs).starts_with("managed_identity"), "{pairs:?}");
        }
        assert!(read(&[(ACCOUNT_NAME, "a")]).starts_with("no credentials"));
        assert!(read(&[(ACCOUNT_NAME, "a"), (CREDENTIAL_TYPE, "auto")]).starts_with("invalid"));
        assert_eq!(read(&[("AZURE_CLIENT_SECRET", "x")]), "AZURE_CLIENT_SECRET requires AZURE_CLIENT_ID");
    }
}
