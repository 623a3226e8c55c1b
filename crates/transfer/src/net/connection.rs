//! A blocking connection to Redis or Kvorum, with the credentials, limits and timeouts of a transfer.

use std::sync::Arc;
use std::time::Duration;

use kvorum_resp::client::{BlockingClient, Client, ClientError, ClientLimits, ErrorReply, Reply};
use kvorum_tls::Stream;
use tokio::net::TcpStream;

use super::access::{Access, Address, Secret};
use super::info::Info;
use super::runtime;
use crate::error::{Context, Result, ServerError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read or write may stall. Equal to Redis's default `repl-timeout`.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Applies to buffered replies only. Values are streamed.
const MAX_REPLY_BYTES: usize = 16 << 20;

pub(crate) struct Connection {
    pub(crate) address: Address,
    pub(crate) client: BlockingClient,
    db: u32,
    /// The cached result of [`Connection::pins_databases`].
    pins_databases: Option<bool>,
    access: Access,
    /// The password with which it has last authenticated.
    password: Option<Secret>,
    /// Keeps it in [`Access::sockets`].
    _socket: Option<Arc<std::net::TcpStream>>,
}

impl Connection {
    /// Connects and authenticates.
    pub(crate) fn open(address: &Address, access: &Access) -> Result<Connection> {
        Connection::open_within(address, access, TIMEOUT)
    }

    /// The same with a shorter time for connecting, and for each reply.
    pub(crate) fn open_within(address: &Address, access: &Access, timeout: Duration) -> Result<Connection> {
        let mut socket = None;
        let dial = async {
            let tcp = TcpStream::connect((address.host.as_str(), address.port)).await?;
            tcp.set_nodelay(true)?;
            socket = access.sockets.as_ref().map(|sockets| sockets.add(address, &tcp)).transpose()?;
            match &access.tls {
                Some(tls) => tls.connect(tcp, access.name_of(address)).await,
                None => Ok(Stream::plain(tcp)),
            }
        };
        let runtime = runtime()?;
        let limits = ClientLimits {
            reply_bytes: MAX_REPLY_BYTES,
            io_timeout: Some(timeout),
            ..ClientLimits::default()
        };
        let connect = Client::connect(dial, Some(CONNECT_TIMEOUT.min(timeout)), limits);
        let mut client = runtime.block_on(connect).on_server("request", address)?;
        let password = access.current_password();
        let text = password.as_ref().map(|password| password.0.as_str());
        let login = runtime.block_on(client.authenticate(access.user.as_deref(), text));
        login.map_err(without_arguments).on_server("AUTH", address)?;
        Ok(Connection {
            address: address.clone(),
            client: BlockingClient::new(client, runtime),
            db: 0,
            pins_databases: None,
            access: access.clone(),
            password,
            _socket: socket,
        })
    }

    pub(crate) fn has_outdated_login(&self) -> bool {
        self.password != self.access.current_password()
    }

    /// Authenticates with a changed password, because the server closes the connection when a token expires.
    /// No reply may be outstanding.
    pub(crate) fn renew_login(&mut self) -> Result<()> {
        if self.has_outdated_login() {
            self.password = self.access.current_password();
            let password = self.password.as_ref().map(|password| password.0.as_str());
            let words = [Some("AUTH"), self.access.user.as_deref(), password];
            self.client.queue(&Vec::from_iter(words.into_iter().flatten()));
            self.client.read_reply().map_err(without_arguments).on_server("AUTH", &self.address)?;
        }
        Ok(())
    }

    /// Sends a command and returns its reply. Errors name the command and the server.
    pub(crate) fn call(&mut self, command: &[impl AsRef<[u8]>]) -> Result<Reply> {
        self.renew_login()?;
        self.client.queue(command);
        self.client.read_reply().on_server(&String::from_utf8_lossy(command[0].as_ref()), &self.address)
    }

    /// Like [`call`](Self::call), but returns `None` if the server lacks or forbids the command.
    pub(crate) fn call_if_allowed(&mut self, command: &[impl AsRef<[u8]>]) -> Result<Option<Reply>> {
        match self.call(command) {
            Err(error) if error.is_permanent_rejection() && !error.rejects_connection() => Ok(None),
            reply => reply.map(Some),
        }
    }

    pub(crate) fn select(&mut self, db: u32) -> Result<()> {
        self.renew_login()?;
        if db != self.db {
            self.pins_databases()?;
            if let Err(error) = self.call(&["SELECT", &db.to_string()]) {
                // Kvorum rejects data commands until the client shows that it has noticed this.
                if error.reply().is_some() {
                    _ = self.call(&["SELECT", &self.db.to_string()]);
                }
                return Err(error);
            }
            self.db = db;
        }
        Ok(())
    }

    /// Whether this is a data port of Kvorum in cluster mode, whose databases above 0 live whole on one shard. Such a
    /// port hides them from SELECT and INFO until this has been asked.
    pub(crate) fn pins_databases(&mut self) -> Result<bool> {
        if let Some(known) = self.pins_databases {
            return Ok(known);
        }
        let info = Info::read(self, &["server"])?;
        let is_hidden = info.text("redis_version").is_none();
        let may_pin =
            is_hidden || info.text("kvorum_version").is_some() && info.text("redis_mode") == Some("cluster");
        let pins = may_pin && self.call_if_allowed(&["KVORUM", "DATABASES"])?.is_some();
        Ok(*self.pins_databases.insert(pins))
    }

    /// The value of an INFO field, unless the server hides it.
    pub(crate) fn info(&mut self, section: &str, field: &str) -> Result<Option<String>> {
        Ok(Info::read(self, &[section])?.text(field).map(str::to_owned))
    }
}

/// A server on which AUTH is renamed quotes the password in its error.
fn without_arguments(error: ClientError) -> ClientError {
    const UNKNOWN: &[u8] = b"ERR unknown command";
    match error.reply() {
        Some(reply) if reply.as_bytes().starts_with(UNKNOWN) => ErrorReply::new(UNKNOWN).into(),
        _ => error,
    }
}

/// The value of a reply that must be an integer or a decimal string.
pub(crate) fn integer<T: TryFrom<i64>>(reply: &Reply) -> Result<T> {
    Ok(reply.integer().ok_or(ServerError::ExpectedInteger)?)
}
