//! Commands about the client's own connection.

use crate::acl::DEFAULT;
use crate::command::endpoint::topology;
use crate::command::session::Session;
use crate::command::{Answer, Call, DONE, Next, ProxyStep, at_once, check_name, in_order, integer, serve};
use crate::port::{Port, REDIS_VERSION};
use kvorum_cluster::Mode;
use kvorum_keyspace::{Args, Command, DatabaseUse, Error, Outcome, Sink};
use kvorum_resp::{Protocol, RespSink};

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("ping", -1, &at_once(ping).in_proxy(ProxyStep::Ping))
        .flags("fast for_subscribers")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .usage("[message]")
        .about("connection", "1.0.0", "Replies with PONG or the given message"),
    serve("echo", 2, &at_once(echo)).flags("loading stale fast").usage("message").about(
        "connection",
        "1.0.0",
        "Replies with the given message",
    ),
    serve("hello", -1, &in_order(hello).stateful().in_proxy(ProxyStep::Hello))
        .secret(crate::command::secrets::of_hello)
        .flags("noscript loading stale fast no_auth allow_busy")
        .usage("[protover [AUTH username password] [SETNAME clientname]]")
        .about("connection", "6.0.0", "Selects the protocol version, and can authenticate"),
    serve("auth", -2, &in_order(auth).stateful().in_proxy(ProxyStep::Auth))
        .secret(|_, n| n > 0)
        .flags("noscript loading stale fast no_auth allow_busy")
        .usage("[username] password")
        .about("connection", "1.0.0", "Authenticates with a password"),
    serve("select", 2, &at_once(select).stateful_if(selects_other_database).selecting_database())
        .flags("loading stale fast")
        .database_arguments(|_| 1..2)
        .usage("index")
        .about("connection", "1.0.0", "Selects the database of the connection"),
    serve("quit", -1, &at_once(quit))
        .flags("noscript loading stale fast no_auth allow_busy runs_in_multi for_subscribers")
        .deprecated("7.2.0", "closing the connection")
        .about("connection", "1.0.0", "Disconnects the client"),
    serve("reset", 1, &in_order(reset).in_proxy(ProxyStep::Reset))
        .flags("noscript loading stale fast no_auth allow_busy runs_in_multi for_subscribers")
        .about("connection", "6.2.0", "Resets the state of the connection"),
    serve("monitor", 1, &at_once(monitor).stateful().in_proxy(ProxyStep::Monitor).on_server())
        .using_databases(DatabaseUse::All)
        .flags("admin noscript loading stale")
        .about("server", "1.0.0", "Shows all commands as they arrive"),
    serve("readonly", 1, &at_once(readonly).stateful().in_cluster().as_one_node(topology::accept))
        .flags("loading stale fast")
        .categories("connection")
        .about("cluster", "3.0.0", "Lets this connection read from a replica"),
    serve("readwrite", 1, &at_once(readwrite).stateful().in_cluster().as_one_node(topology::accept))
        .flags("loading stale fast")
        .categories("connection")
        .about("cluster", "3.0.0", "Turns replica reads off for this connection"),
    serve("asking", 1, &at_once(asking).in_cluster().as_one_node(topology::accept))
        .flags("fast")
        .categories("connection")
        .about("cluster", "3.0.0", "Has no effect: slots migrate atomically"),
];

const HELLO_NO_AUTH: Error = Error::new(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
     <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
);

fn ping(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    // As in Redis, this is how a client finds out that a script has to be killed.
    if let Some(busy) = context
        .replica
        .and_then(|replica| replica.busy(session.client.id, context.port.settings.busy_after()))
    {
        return Err(Error::new(busy));
    }
    match args {
        [_, text @ ..]
            if text.len() < 2
                && session.client.is_subscriber()
                && session.client.protocol() == Protocol::Resp2 =>
        {
            out.array(2);
            out.bulk(b"pong");
            out.bulk(text.first().copied().unwrap_or_default());
        }
        [_] => out.simple("PONG"),
        [_, text] => out.bulk(text),
        _ => return Err(Error::wrong_arity("ping")),
    }
    DONE
}

fn echo(Call { args, out, .. }: Call<'_>) -> Answer {
    out.bulk(args[1]);
    DONE
}

fn quit(Call { out, .. }: Call<'_>) -> Answer {
    out.ok();
    Ok(Next::Close)
}

fn select(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let db = session.database(args[1], context).inspect_err(|_| session.reject_select(args, context.port))?;
    session.client.select(db);
    session.has_rejected_select = false;
    out.ok();
    DONE
}

/// Some libraries select the current database again in transactions, which must not stall their pipeline.
fn selects_other_database(session: &Session, args: &[Vec<u8>]) -> bool {
    session.has_rejected_select || integer(&args[1]).ok() != Some(i64::from(session.client.db()))
}

fn hello(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let mode = match session.reach.hello_mode(context) {
        Mode::Cluster => "cluster",
        Mode::Standalone => "standalone",
    };
    let role = if context.is_master() && !context.port.shows_replacement() { "master" } else { "replica" };
    session.greet(args, context.port, (mode, Some(role)), out)?;
    DONE
}

fn auth(Call { session, command, args, context, out }: Call<'_>) -> Answer {
    session.client.record_command(command.name);
    let port = context.port;
    match args {
        [_, password]
            if port.server.users.are_unknown()
                || port.server.users.get(DEFAULT).is_some_and(|user| !user.takes_any_password()) =>
        {
            session.log_in(args[0], DEFAULT, password, port)?
        }
        [_, _] => {
            return Err(Error::new(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }
        [_, user, password] => session.log_in(args[0], user, password, port)?,
        _ => return Err(Error::SYNTAX),
    }
    out.ok();
    DONE
}

fn reset(Call { session, context, out, .. }: Call<'_>) -> Answer {
    session.reset(context.port);
    out.set_protocol(session.client.protocol());
    out.simple("RESET");
    DONE
}

/// MONITOR. As in Redis, the second one on a connection gets no reply.
fn monitor(Call { session, context, out, .. }: Call<'_>) -> Answer {
    if !session.client.monitors.is_on() {
        session.client.monitors.set(true);
        context.port.add_monitor(&session.client);
        out.ok();
    }
    DONE
}

fn readonly(call: Call<'_>) -> Answer {
    set_readonly(call, true)
}

fn readwrite(call: Call<'_>) -> Answer {
    set_readonly(call, false)
}

fn set_readonly(Call { session, out, .. }: Call<'_>, readonly: bool) -> Answer {
    session.client.readonly.set(readonly);
    out.ok();
    DONE
}

/// ASKING. Slots do not move between nodes yet, so it changes nothing.
fn asking(Call { out, .. }: Call<'_>) -> Answer {
    out.ok();
    DONE
}

/// The options of HELLO. The last one of each kind counts.
#[derive(Default)]
pub struct HelloOptions<'a> {
    /// The user and the password.
    pub login: Option<(&'a [u8], &'a [u8])>,
    name: Option<&'a [u8]>,
}

impl<'a> HelloOptions<'a> {
    pub fn parse(args: Args<'a>) -> Result<HelloOptions<'a>, Error> {
        let mut options = HelloOptions::default();
        let mut words = args.get(2..).unwrap_or_default();
        loop {
            words = match words {
                [] => return Ok(options),
                [option, user, password, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                    options.login = Some((user, password));
                    rest
                }
                [option, name, rest @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                    check_name(name, "Client names")?;
                    options.name = Some(name);
                    rest
                }
                [option, ..] => {
                    return Err(Error::quoting("ERR Syntax error in HELLO option '", option, "'"));
                }
            };
        }
    }
}

impl Session {
    /// HELLO on a port with this mode and, if it has one, this role.
    pub(crate) fn greet(
        &mut self,
        args: Args<'_>,
        port: &Port,
        (mode, role): (&str, Option<&str>),
        out: &mut RespSink,
    ) -> Outcome {
        let protocol = match args.get(1) {
            None => self.client.protocol(),
            Some(version) => match integer(version) {
                Ok(2) => Protocol::Resp2,
                Ok(3) => Protocol::Resp3,
                Ok(_) => return Err(Error::new("NOPROTO unsupported protocol version")),
                Err(_) => {
                    return Err(Error::new("ERR Protocol version is not an integer or out of range"));
                }
            },
        };
        let options = HelloOptions::parse(args)?;
        if let Some((user, password)) = options.login {
            self.client.record_command("hello");
            self.log_in(args[0], user, password, port)?;
        }
        // As in Redis, this is so even if the password has been removed since.
        if !self.authenticated {
            return Err(HELLO_NO_AUTH);
        }
        if let Some(name) = options.name {
            self.set_name(name, port)?;
        }
        // Messages that wait have the form of the old protocol.
        if !self.is_in_exec() {
            out.append_raw(&self.client.outbox.take());
        }
        if protocol != self.client.protocol() {
            self.interrupt_tracking();
        }
        self.client.set_protocol(protocol);
        out.set_protocol(protocol);
        let zone = &port.settings.start.zone;
        out.map(6 + usize::from(role.is_some()) + usize::from(!zone.is_empty()));
        out.bulk(b"server");
        out.bulk(b"redis");
        out.bulk(b"version");
        out.bulk(REDIS_VERSION.as_bytes());
        out.bulk(b"proto");
        out.int(protocol.number());
        out.bulk(b"id");
        out.int(i64::try_from(self.client.id).unwrap_or(i64::MAX));
        out.bulk(b"mode");
        out.bulk(mode.as_bytes());
        if let Some(role) = role {
            out.bulk(b"role");
            out.bulk(role.as_bytes());
        }
        out.bulk(b"modules");
        // A Sentinel has no role, and no data.
        if role.is_some() {
            crate::command::admin::modules::write_list(out)
        } else {
            out.array(0)
        }
        if !zone.is_empty() {
            out.bulk(b"availability_zone");
            out.bulk(zone.as_bytes());
        }
        Ok(())
    }
}
