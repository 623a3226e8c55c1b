//! Messages from a router to a leader.

use super::fields::{Decoder, Encoder};
use super::{Frame, FrameWriter, LinkError, Tag};
use crate::batch::{BatchOptions, MAX_BATCH_COMMANDS, PartOptions, Scope};
use crate::pacing::MAX_PREPARE_TIMEOUT;
use bytes::Bytes;
use kvorum_cluster::{PartName, SESSION_LANES, SessionKey, ShardId};
use kvorum_keyspace::{SLOTS, Slot};
use kvorum_resp::Protocol;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

const BATCH: u8 = 1;
const OPEN: u8 = 2;
const FORGET: u8 = 3;
const CANCEL: u8 = 4;
const ABANDON: u8 = 5;
const PING: u8 = 6;
const SUBSCRIBE: u8 = 7;
const SHARD_BATCH: u8 = 8;
const CLUSTER_BATCH: u8 = 9;
const STANDALONE_BATCH: u8 = 10;
const HEARTBEAT: u8 = 11;
/// The following ones are from level 5.
const ORDERED_BATCH: u8 = 12;
const DECIDE: u8 = 13;
const DISCARD: u8 = 14;
const QUALIFIED_BATCH: u8 = 15;
const ASK_VOTE: u8 = 16;
const BARRIER: u8 = 17;
const BATCHES: [u8; 6] =
    [BATCH, SHARD_BATCH, CLUSTER_BATCH, STANDALONE_BATCH, ORDERED_BATCH, QUALIFIED_BATCH];

/// The scopes of an `ORDERED_BATCH`, by their numbers.
const ORDERED_SCOPES: [Scope; 3] = [Scope::Slot, Scope::Shard { reports_quiet: false }, Scope::Declared];

/// The maximum length of a client's address and name. Longer ones are cut.
const LABEL_BYTES: usize = 256;

/// A message from a router.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request<'a> {
    /// Runs commands. It gets one reply.
    Batch(BatchRequest<'a>),
    /// Closes a session and opens the next. Only one may be outstanding.
    Open {
        /// The session to close.
        previous: Option<SessionKey>,
        /// Its writes without a known outcome, in ascending order of lanes. Each gets a reply.
        unanswered: Vec<Tag>,
    },
    /// The router will never ask about this session again.
    Forget(SessionKey),
    /// Ends the wait of a blocked command, and stops long reads.
    Cancel(Tag),
    /// The client has left: like `Cancel`, and a paused batch does not run.
    Abandon(Tag),
    /// Gives prepared parts their place in the order. It gets one reply, which is `NotRun` if that will never happen.
    Decide(Tag, Vec<PartName>),
    /// This part will never be decided, so its leader may drop it.
    Discard(Tag),
    /// Asks for a sign of life.
    Ping,
    /// A sign of life that the router repeats every second. Leaders below level 5 cannot decode it.
    Heartbeat,
    /// Replaces or ends the link's subscription to pushes. The acknowledgement repeats the number.
    Subscribe(u64, Option<&'a [u8]>),
    /// Asks any replica whom it follows. The answer repeats the number.
    AskVote(u64),
    /// Asks for the pushes of all writes that are acknowledged by now. The answer follows them, and repeats the number.
    Barrier(u64),
}

/// A batch as it travels. See [`BatchOptions`] and [`Caller`](crate::Caller).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BatchRequest<'a> {
    /// The lane and the number.
    pub tag: Tag,
    /// The ID of the session.
    pub session: u64,
    /// The slots that one command may use. It decides the kind of the message.
    pub scope: Scope,
    /// With [`Scope::Slot`]: it runs only in standalone mode.
    pub is_standalone: bool,
    /// Set if it is prepared, and runs only when it is decided.
    pub part: Option<PartOptions>,
    /// The replies need the last change of the keys.
    pub reports_last_change: bool,
    /// It runs only if this batch of the same session has run with all its commands.
    pub follows: Option<Tag>,
    /// The router asks the followers who leads, so the leader may read without asking them.
    pub is_witnessed: bool,
    /// The replies need the lifetimes of their keys.
    pub reports_lifetimes: bool,
    /// The batch is one server command.
    pub is_call: bool,
    /// The encoding of the replies.
    pub protocol: Protocol,
    /// CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// CLIENT TRACKING.
    pub tracking: bool,
    /// Run nothing if a script is missing.
    pub checks_scripts: bool,
    /// The client is local to its server.
    pub is_local: bool,
    /// The maximum size of the replies.
    pub reply_limit: Option<usize>,
    /// The client's ID.
    pub client: u64,
    /// The client's user.
    pub user: &'a [u8],
    /// The client's address.
    pub address: &'a [u8],
    /// The client's name.
    pub name: &'a [u8],
    /// The database of each command.
    pub databases: SmallVec<u16, 16>,
    /// The packed commands.
    pub packed: Bytes,
}

impl<'a> Request<'a> {
    /// Queues the message.
    pub fn encode(&self, out: &mut FrameWriter) {
        let body = if let Request::Batch(batch) = self { Some((batch.tag, &batch.packed)) } else { None };
        out.push(body, |out| {
            match self {
                Request::Batch(batch) => batch.encode(out),
                Request::Open { previous, unanswered } => out
                    .number(OPEN)
                    .list(previous.iter().copied(), Encoder::key)
                    .list(unanswered.iter().copied(), Encoder::tag),
                Request::Forget(key) => out.number(FORGET).key(*key),
                Request::Cancel(tag) => out.number(CANCEL).tag(*tag),
                Request::Abandon(tag) => out.number(ABANDON).tag(*tag),
                Request::Decide(tag, parts) => {
                    out.number(DECIDE).tag(*tag).list(parts.iter(), |out, name| {
                        name.put(out.0);
                        out
                    })
                }
                Request::Discard(tag) => out.number(DISCARD).tag(*tag),
                Request::AskVote(number) => out.number(ASK_VOTE).number(*number),
                Request::Barrier(number) => out.number(BARRIER).number(*number),
                Request::Ping => out.number(PING),
                Request::Heartbeat => out.number(HEARTBEAT),
                Request::Subscribe(number, request) => {
                    out.number(SUBSCRIBE).number(*number).list(request.iter(), Encoder::bytes)
                }
            };
        });
    }

    /// Decodes a message. A truncated batch keeps only its tag.
    pub fn decode(frame: &'a Frame) -> Result<Request<'a>, LinkError> {
        if frame.is_truncated {
            return Ok(Request::Batch(BatchRequest {
                tag: frame.truncated_tag(&BATCHES)?,
                ..Default::default()
            }));
        }
        let mut fields = Decoder(&frame.bytes);
        let request = match fields.number()? {
            kind @ (BATCH | SHARD_BATCH | CLUSTER_BATCH | STANDALONE_BATCH | ORDERED_BATCH) => {
                Request::Batch(BatchRequest::decode(kind, &mut fields, &frame.bytes)?)
            }
            QUALIFIED_BATCH => Request::Batch(BatchRequest::decode_qualified(&mut fields, &frame.bytes)?),
            OPEN => {
                let previous = fields.optional(Decoder::key)?;
                let unanswered: Vec<Tag> = fields.list(SESSION_LANES as usize, Decoder::tag)?;
                // A repeated lane would multiply its cached reply.
                if !unanswered.is_sorted_by(|a, b| a.lane < b.lane) {
                    return Err(LinkError::Invalid("lane order"));
                }
                Request::Open { previous, unanswered }
            }
            FORGET => Request::Forget(fields.key()?),
            CANCEL => Request::Cancel(fields.tag()?),
            ABANDON => Request::Abandon(fields.tag()?),
            DECIDE => {
                let part = |fields: &mut Decoder<'_>| {
                    PartName::take(&mut fields.0).ok_or(LinkError::Invalid("part"))
                };
                Request::Decide(fields.tag()?, fields.list(SLOTS.into(), part)?)
            }
            DISCARD => Request::Discard(fields.tag()?),
            ASK_VOTE => Request::AskVote(fields.number()?),
            BARRIER => Request::Barrier(fields.number()?),
            PING => Request::Ping,
            HEARTBEAT => Request::Heartbeat,
            SUBSCRIBE => Request::Subscribe(fields.number()?, fields.optional(Decoder::bytes)?),
            _ => return Err(LinkError::Invalid("message kind")),
        };
        fields.finish(request)
    }
}

impl<'a> BatchRequest<'a> {
    /// A request with these options, and without a tag, a session or commands.
    pub fn new(options: &'a BatchOptions) -> BatchRequest<'a> {
        BatchRequest {
            scope: options.scope.clone(),
            is_standalone: options.is_standalone,
            reports_last_change: options.reports_last_change,
            protocol: options.protocol,
            no_touch: options.no_touch,
            tracking: options.tracking,
            checks_scripts: options.checks_scripts,
            is_local: options.caller.is_local,
            reply_limit: options.reply_limit,
            client: options.caller.id,
            user: &options.caller.user,
            address: label(options.caller.address.as_bytes()),
            name: label(&options.caller.name),
            ..BatchRequest::default()
        }
    }

    fn encode<'b, 'c>(&self, out: &'b mut Encoder<'c>) -> &'b mut Encoder<'c> {
        if self.follows.is_some() || self.is_witnessed || self.reports_lifetimes {
            out.number(QUALIFIED_BATCH).tag(self.tag).list(self.follows.into_iter(), Encoder::tag);
            out.number(self.is_witnessed).number(self.reports_lifetimes);
        }
        let is_ordered = self.part.is_some() || self.reports_last_change;
        match &self.scope {
            Scope::Declared => self.encode_ordered(out),
            _ if is_ordered => self.encode_ordered(out),
            Scope::Slot => {
                out.number(if self.is_standalone { STANDALONE_BATCH } else { BATCH }).tag(self.tag)
            }
            Scope::Shard { reports_quiet } => out.number(SHARD_BATCH).tag(self.tag).number(*reports_quiet),
            Scope::Cluster { watched_on } => out
                .number(CLUSTER_BATCH)
                .tag(self.tag)
                .list(watched_on.iter(), |out, (slot, shard)| out.size(slot.index()).number(shard.0)),
        };
        out.number(self.session);
        let is_resp3 = self.protocol == Protocol::Resp3;
        for flag in [self.is_call, is_resp3, self.no_touch, self.tracking, self.checks_scripts, self.is_local]
        {
            out.number(flag);
        }
        out.list(self.reply_limit.into_iter(), Encoder::size);
        out.number(self.client).bytes(self.user).bytes(self.address).bytes(self.name);
        out.list(self.databases.iter().copied(), Encoder::number)
    }

    fn encode_ordered<'b, 'c>(&self, out: &'b mut Encoder<'c>) -> &'b mut Encoder<'c> {
        let scope = ORDERED_SCOPES.iter().position(|scope| *scope == self.scope);
        out.number(ORDERED_BATCH).tag(self.tag).size(scope.expect("such a batch is for one shard"));
        out.number(self.reports_last_change).list(self.part.into_iter(), |out, part| {
            out.number(part.coordinator.0).number(part.prepare_timeout.as_millis() as u64)
        })
    }

    /// The qualifications precede a whole message of another kind.
    fn decode_qualified(fields: &mut Decoder<'a>, message: &Bytes) -> Result<BatchRequest<'a>, LinkError> {
        let tag = fields.tag()?;
        let follows = fields.optional(Decoder::tag)?;
        let is_witnessed = fields.flag()?;
        let reports_lifetimes = fields.flag()?;
        let kind = fields.number()?;
        if kind == QUALIFIED_BATCH || !BATCHES.contains(&kind) {
            return Err(LinkError::Invalid("message kind"));
        }
        Ok(BatchRequest {
            tag,
            follows,
            is_witnessed,
            reports_lifetimes,
            ..BatchRequest::decode(kind, fields, message)?
        })
    }

    fn decode(kind: u8, fields: &mut Decoder<'a>, message: &Bytes) -> Result<BatchRequest<'a>, LinkError> {
        Ok(BatchRequest {
            tag: fields.tag()?,
            scope: match kind {
                SHARD_BATCH => Scope::Shard { reports_quiet: fields.flag()? },
                CLUSTER_BATCH => {
                    Scope::Cluster { watched_on: Arc::new(fields.list(SLOTS.into(), decode_owner)?) }
                }
                ORDERED_BATCH => ORDERED_SCOPES
                    .get(fields.number::<usize>()?)
                    .cloned()
                    .ok_or(LinkError::Invalid("scope"))?,
                _ => Scope::Slot,
            },
            reports_last_change: kind == ORDERED_BATCH && fields.flag()?,
            part: if kind == ORDERED_BATCH { fields.optional(decode_part)? } else { None },
            is_standalone: kind == STANDALONE_BATCH,
            follows: None,
            is_witnessed: false,
            reports_lifetimes: false,
            session: fields.number()?,
            is_call: fields.flag()?,
            protocol: if fields.flag()? { Protocol::Resp3 } else { Protocol::Resp2 },
            no_touch: fields.flag()?,
            tracking: fields.flag()?,
            checks_scripts: fields.flag()?,
            is_local: fields.flag()?,
            reply_limit: fields.optional(Decoder::number)?,
            client: fields.number()?,
            user: fields.bytes()?,
            address: label(fields.bytes()?),
            name: label(fields.bytes()?),
            databases: fields.list(MAX_BATCH_COMMANDS, Decoder::number::<u16>)?,
            packed: message.slice_ref(fields.rest()),
        })
    }
}

fn decode_part(fields: &mut Decoder<'_>) -> Result<PartOptions, LinkError> {
    let coordinator = ShardId(fields.number()?);
    Ok(PartOptions {
        coordinator,
        prepare_timeout: Duration::from_millis(fields.number()?).min(MAX_PREPARE_TIMEOUT),
    })
}

fn decode_owner(fields: &mut Decoder<'_>) -> Result<(Slot, ShardId), LinkError> {
    let slot = Slot::new(fields.number()?).ok_or(LinkError::Invalid("slot"))?;
    Ok((slot, ShardId(fields.number()?)))
}

fn label(text: &[u8]) -> &[u8] {
    text.get(..LABEL_BYTES).unwrap_or(text)
}
