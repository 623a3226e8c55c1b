//! The client for Azure Blob Storage.

mod account;

use super::bucket::Client;
use super::retry::{Attempts, RetryPolicy};
use super::variables::Variables;
use account::StorageAccount;
use anyhow::Result;
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider, MicrosoftAzureBuilder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, ReqwestConnector,
};
use object_store::path::Path;
use reqwest::{Method, StatusCode, Url};
use std::sync::Arc;

pub(super) fn client(container: &str, variables: &Variables, attempts: Attempts) -> Result<Client> {
    let account = StorageAccount::read(variables)?;
    let retry = RetryPolicy::read(variables, "AZURE_TIMEOUT", attempts)?;
    let options = variables.client_options("AZURE_", Some(&account.endpoint)).with_timeout(retry.timeout);
    let mut builder = MicrosoftAzureBuilder::new()
        .with_account(&account.name)
        .with_endpoint(account.endpoint.to_string())
        .with_container_name(container)
        .with_credential_type(account.credential.kind)
        .with_retry(retry.config())
        .with_client_options(options.clone());
    for (key, value) in account.credential.settings {
        builder = builder.with_config(key, value);
    }
    let objects = builder.build()?;
    let deletion = BlobDeletion {
        http: ReqwestConnector::default().connect(&options)?,
        credentials: Arc::clone(objects.credentials()),
        account: account.name,
        endpoint: account.endpoint,
        container: container.to_owned(),
    };
    Ok(Client { objects: Box::new(objects), blob_deletion: Some(deletion), checksums: None, retry })
}

/// Sends Delete Blob. `object_store` deletes only through Blob Batch, and does not retry its failed subrequests.
pub(super) struct BlobDeletion {
    http: HttpClient,
    credentials: AzureCredentialProvider,
    account: String,
    endpoint: Url,
    container: String,
}

impl BlobDeletion {
    /// One attempt. A failure that is worth retrying has an [`HttpError`] as its source.
    pub(super) async fn delete(&self, path: &Path) -> object_store::Result<()> {
        let mut url = self.endpoint.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").push(&self.container).extend(path.parts());
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = Method::DELETE;
        *request.uri_mut() = url.as_str().parse().map_err(failure)?;
        let credential = self.credentials.get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;

        let response = self.http.execute(request).await.map_err(failure)?;
        let status = response.status();
        let code = response.headers().get("x-ms-error-code").and_then(|code| code.to_str().ok());
        // A directory that has just received a file is left for the next retention.
        if status.is_success() || status == StatusCode::NOT_FOUND || code == Some("DirectoryIsNotEmpty") {
            return Ok(());
        }
        let message = format!("DELETE returned {status} {}", code.unwrap_or_default());
        if status.is_server_error()
            || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
        {
            return Err(failure(HttpError::new_boxed(HttpErrorKind::Request, message.into())));
        }
        Err(failure(message))
    }
}

fn failure(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic { store: "MicrosoftAzure", source: source.into() }
}
