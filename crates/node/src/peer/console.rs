//! Carries the questions and answers of the web console between servers, over the peer port. It does not read them.

use crate::control::{ControlError, Unavailable};
use crate::local::LocalServer;
use crate::peer::liveness::Peers;
use futures::future::BoxFuture;
use kvorum_cluster::ServerId;
use kvorum_proto::admin as rpc;
use kvorum_replica::ClientUse;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// What a console finds wrong with its cluster.
pub struct Diagnosis {
    /// The problems, as the console shows them.
    pub problems: Vec<serde_json::Value>,
    /// The size, the limits and the use of each database, as the console shows them.
    pub database_sizes: Vec<serde_json::Value>,
    /// The servers that these problems treat as down. The topology learns of a failure later.
    pub down_servers: Vec<u64>,
}

/// Answers the console's questions of other servers.
pub trait AnswersConsole: Send + Sync {
    /// Answers a question.
    fn answer(&self, question: &str) -> String;

    /// The present problems of the cluster; `None` when they are not known.
    fn problems(&self) -> BoxFuture<'_, Option<Diagnosis>>;

    /// The clients whose SELECT was rejected, by the reports that [`problems`](Self::problems) has collected.
    fn rejected_selects(&self) -> Vec<String>;

    /// The clients of this server that a conversion to cluster mode would affect.
    fn client_uses(&self) -> Vec<ClientUse>;
}

/// Asks the consoles of the other servers, and answers them.
pub(crate) struct Console {
    local: Arc<LocalServer>,
    peers: Arc<Peers>,
    handler: OnceLock<Arc<dyn AnswersConsole>>,
}

impl Console {
    pub(crate) fn new(local: Arc<LocalServer>, peers: Arc<Peers>) -> Console {
        Console { local, peers, handler: OnceLock::default() }
    }

    /// Sets what answers the console's questions of other servers. Only the first call has an effect.
    pub(crate) fn answer_console(&self, host: Arc<dyn AnswersConsole>) {
        let _ = self.handler.set(host);
    }

    /// The problems that this server's console names.
    pub(crate) async fn problems(&self) -> Option<Diagnosis> {
        self.handler.get()?.problems().await
    }

    /// See [`AnswersConsole::rejected_selects`].
    pub(crate) fn rejected_selects(&self) -> Vec<String> {
        self.handler.get().map(|handler| handler.rejected_selects()).unwrap_or_default()
    }

    /// See [`AnswersConsole::client_uses`]; `None` while the server is starting.
    pub(crate) fn client_uses(&self) -> Option<Vec<ClientUse>> {
        self.handler.get().map(|handler| handler.client_uses())
    }

    /// Asks the console of another server.
    pub(crate) async fn ask_console(
        &self,
        server: ServerId,
        question: String,
        timeout: Duration,
    ) -> Result<String, ControlError> {
        let request = |cluster_id| rpc::ConsoleRequest { cluster_id, question };
        Ok(self.peers.call_member(server, request, timeout).await?.answer)
    }

    pub(crate) fn answer_console_request(
        &self,
        request: &rpc::ConsoleRequest,
    ) -> Result<rpc::ConsoleReply, ControlError> {
        self.local.check_cluster(&request.cluster_id)?;
        let host = self.handler.get().ok_or(Unavailable::NoConsole)?;
        Ok(rpc::ConsoleReply { answer: host.answer(&request.question) })
    }
}
