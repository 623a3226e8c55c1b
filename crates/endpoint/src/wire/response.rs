//! Messages from a leader to a router.

use super::fields::{Decoder, Encoder};
use super::{Frame, FrameWriter, LinkError, Tag};
use crate::batch::MAX_BATCH_COMMANDS;
use crate::replies::{Message, Outcome, Provisos, Replies};
use bytes::Bytes;
use kvorum_cluster::{Ballot, Mandate, PartId, ReplicaId, SessionKey, ShardPosition, SlotSet};
use kvorum_keyspace::{ChangePoint, Watched};

const REPLY: u8 = 1;
const OPENED: u8 = 2;
const NOT_OPENED: u8 = 3;
const CLOSED: u8 = 4;
const BUSY: u8 = 5;
const PONG: u8 = 6;
const SUBSCRIBED: u8 = 7;
const PUSH: u8 = 8;
const ALIVE: u8 = 9;
const OPENED_AT: u8 = 10;
const PREPARED: u8 = 11;
const POSITION: u8 = 12;
const VOTE: u8 = 13;
const MANDATE: u8 = 14;
const SETTLED: u8 = 15;

const REPLIES: u8 = 0;
const NOT_RUN: u8 = 1;
const IN_DOUBT: u8 = 2;
const UNKNOWN: u8 = 3;
const CANCELLED: u8 = 4;
const MISSING_SCRIPT: u8 = 5;
const REFUSED: u8 = 6;
const TOO_LARGE: u8 = 7;
const NEEDS_COORDINATOR: u8 = 8;
const QUIET_REPLIES: u8 = 9;
const CHECKED_REPLIES: u8 = 10;
const REPLIES_WITH_OFFSETS: u8 = 11;
/// Precedes one of the other statuses with replies.
const PROVISOS: u8 = 12;

/// A message from a leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// The answer to a batch, or the verdict on one that `Open` asked about.
    Reply(Tag, Status),
    /// The new session and its slots. Large verdicts may still follow.
    Opened(SessionKey, SlotSet),
    /// `Open` failed, with an error for the waiting clients unless they should wait for a leader.
    NotOpened(Option<String>),
    /// The session with this ID must no longer be used.
    Closed(u64),
    /// `Open` waits behind a long script. Has the error for the waiting clients once they should get BUSY.
    Busy(Option<String>),
    /// A sign of life.
    Pong,
    /// The subscription with this number is in effect.
    Subscribed(u64),
    /// Data for the subscriber.
    Push(Bytes),
    /// The answer to a heartbeat, with the shard's clock if this replica leads.
    Alive(Option<ShardClock>),
    /// The shard's clock. It precedes each `Opened` on a link with heartbeats.
    OpenedAt(ShardClock),
    /// The batch is prepared under this ID. Its reply follows when it has run or was dropped.
    Prepared(Tag, PartId),
    /// How far the replica has come. Sent before replies, once the link has asked for a last change.
    Position(ShardPosition),
    /// The answer to the `AskVote` with this number: the replica, and the ballot of its leader if it has one.
    Vote(u64, Option<(ReplicaId, Ballot)>),
    /// The leader accepts witnessed reads. It follows `Opened` and `Alive` on a link with heartbeats.
    Mandate(Mandate),
    /// The answer to the `Barrier` with this number, and whether all pushes have preceded it.
    Settled(u64, bool),
}

/// A leader's reading of its shard's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardClock {
    /// The leader's Raft term.
    pub term: u64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// What a leader knows about a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Status {
    /// The final outcome.
    Done(Outcome),
    /// The batch did not run and never will, so it may be resent.
    NotRun,
    /// The batch may have run or may still run. Only closing its session decides that.
    InDoubt,
}

impl Response {
    /// Queues the message.
    pub fn encode(&self, out: &mut FrameWriter) {
        let body = match self {
            Response::Reply(tag, Status::Done(Outcome::Replies(replies))) => Some((*tag, &replies.encoded)),
            _ => None,
        };
        out.push(body, |out| {
            match self {
                Response::Reply(tag, status) => status.encode(out.number(REPLY).tag(*tag)),
                Response::Opened(key, slots) => out.number(OPENED).key(*key).bytes(slots.to_string()),
                Response::NotOpened(error) => out.number(NOT_OPENED).list(error.iter(), Encoder::bytes),
                Response::Closed(session) => out.number(CLOSED).number(*session),
                Response::Busy(error) => out.number(BUSY).list(error.iter(), Encoder::bytes),
                Response::Pong => out.number(PONG),
                Response::Subscribed(number) => out.number(SUBSCRIBED).number(*number),
                Response::Push(payload) => out.number(PUSH).bytes(payload),
                Response::Alive(clock) => {
                    out.number(ALIVE).list(clock.iter(), |out, clock| clock.encode(out))
                }
                Response::OpenedAt(clock) => clock.encode(out.number(OPENED_AT)),
                Response::Prepared(tag, id) => {
                    id.put(out.number(PREPARED).tag(*tag).0);
                    out
                }
                Response::Vote(number, vote) => out
                    .number(VOTE)
                    .number(*number)
                    .list(vote.iter(), |out, (replica, ballot)| out.number(replica.0).ballot(*ballot)),
                Response::Mandate(mandate) => out.number(MANDATE).mandate(mandate),
                Response::Settled(number, has_all) => out.number(SETTLED).number(*number).number(*has_all),
                Response::Position(position) => encode_position(out.number(POSITION), position),
            };
        });
    }

    /// Decodes a message. A truncated reply becomes [`Outcome::TooLarge`].
    pub fn decode(frame: &Frame) -> Result<Response, LinkError> {
        if frame.is_truncated {
            return Ok(Response::Reply(frame.truncated_tag(&[REPLY])?, Status::Done(Outcome::TooLarge)));
        }
        let mut fields = Decoder(&frame.bytes);
        let response = match fields.number()? {
            REPLY => Response::Reply(fields.tag()?, Status::decode(&mut fields, &frame.bytes)?),
            OPENED => {
                let key = fields.key()?;
                Response::Opened(key, fields.text()?.parse().map_err(|_| LinkError::Invalid("slot set"))?)
            }
            NOT_OPENED => Response::NotOpened(fields.optional(Decoder::text)?),
            CLOSED => Response::Closed(fields.number()?),
            BUSY => Response::Busy(fields.optional(Decoder::text)?),
            PONG => Response::Pong,
            SUBSCRIBED => Response::Subscribed(fields.number()?),
            PUSH => Response::Push(frame.bytes.slice_ref(fields.bytes()?)),
            ALIVE => Response::Alive(fields.optional(ShardClock::decode)?),
            OPENED_AT => Response::OpenedAt(ShardClock::decode(&mut fields)?),
            PREPARED => Response::Prepared(
                fields.tag()?,
                PartId::take(&mut fields.0).ok_or(LinkError::Invalid("part"))?,
            ),
            VOTE => {
                Response::Vote(fields.number()?, fields.optional(|it| Ok((it.replica()?, it.ballot()?)))?)
            }
            MANDATE => Response::Mandate(fields.mandate()?),
            SETTLED => Response::Settled(fields.number()?, fields.flag()?),
            POSITION => Response::Position(decode_position(&mut fields)?),
            _ => return Err(LinkError::Invalid("message kind")),
        };
        fields.finish(response)
    }
}

impl ShardClock {
    fn encode<'a, 'b>(self, out: &'a mut Encoder<'b>) -> &'a mut Encoder<'b> {
        out.number(self.term).number(self.time_ms)
    }

    fn decode(fields: &mut Decoder<'_>) -> Result<ShardClock, LinkError> {
        Ok(ShardClock { term: fields.number()?, time_ms: fields.number()? })
    }
}

impl Status {
    fn encode<'a, 'b>(&self, out: &'a mut Encoder<'b>) -> &'a mut Encoder<'b> {
        match self {
            Status::Done(Outcome::Replies(replies)) => {
                if let Some(provisos) = &replies.provisos {
                    out.number(PROVISOS)
                        .number(provisos.is_unlogged)
                        .list(provisos.mandate.iter(), Encoder::mandate);
                    out.list(provisos.lifetimes_ms.iter(), |out, ms| {
                        out.list(ms.iter().copied(), Encoder::number)
                    });
                }
                let offsets = replies.messages.iter().map(|message| message.reply_offset);
                match (&replies.last_change, replies.quiet_us) {
                    (Some(position), _) => encode_position(out.number(CHECKED_REPLIES), position),
                    (None, 0) if offsets.clone().all(|offset| offset == 0) => out.number(REPLIES),
                    (None, 0) => out.number(REPLIES_WITH_OFFSETS).list(offsets, Encoder::size),
                    (None, quiet_us) => out.number(QUIET_REPLIES).number(quiet_us),
                };
                out.size(replies.count);
                out.list(replies.errors.iter(), |out, &(index, offset)| out.size(index).size(offset));
                out.size(replies.watched.len());
                for watched in &replies.watched {
                    watched.pack(out.0);
                }
                out.list(replies.messages.iter(), |out, Message { channel, message, sharded, .. }| {
                    out.bytes(channel).bytes(message).number(*sharded)
                })
            }
            // Only a router decides where and whether a batch is sent again.
            Status::NotRun | Status::Done(Outcome::Reroute | Outcome::Unavailable) => out.number(NOT_RUN),
            Status::InDoubt => out.number(IN_DOUBT),
            Status::Done(Outcome::Unknown) => out.number(UNKNOWN),
            Status::Done(Outcome::Cancelled) => out.number(CANCELLED),
            Status::Done(Outcome::MissingScript) => out.number(MISSING_SCRIPT),
            Status::Done(Outcome::Refused(error)) => out.number(REFUSED).bytes(error),
            Status::Done(Outcome::TooLarge) => out.number(TOO_LARGE),
            Status::Done(Outcome::NeedsCoordinator(index)) => out.number(NEEDS_COORDINATOR).size(*index),
        }
    }

    fn decode(fields: &mut Decoder<'_>, message: &Bytes) -> Result<Status, LinkError> {
        let kind = fields.number()?;
        if kind != PROVISOS {
            return Status::decode_kind(kind, fields, message);
        }
        let provisos = Some(Box::new(Provisos {
            is_unlogged: fields.flag()?,
            mandate: fields.optional(Decoder::mandate)?,
            lifetimes_ms: fields.list(MAX_BATCH_COMMANDS, |it| it.optional(Decoder::number::<u64>))?,
        }));
        match Status::decode_kind(fields.number()?, fields, message)? {
            Status::Done(Outcome::Replies(replies)) => {
                Ok(Status::Done(Outcome::Replies(Replies { provisos, ..replies })))
            }
            _ => Err(LinkError::Invalid("reply status")),
        }
    }

    fn decode_kind(kind: u8, fields: &mut Decoder<'_>, message: &Bytes) -> Result<Status, LinkError> {
        Ok(Status::Done(match kind {
            REPLIES => Outcome::Replies(decode_replies(fields, message)?),
            NOT_RUN => return Ok(Status::NotRun),
            IN_DOUBT => return Ok(Status::InDoubt),
            UNKNOWN => Outcome::Unknown,
            CANCELLED => Outcome::Cancelled,
            MISSING_SCRIPT => Outcome::MissingScript,
            REFUSED => Outcome::Refused(fields.text()?),
            TOO_LARGE => Outcome::TooLarge,
            NEEDS_COORDINATOR => Outcome::NeedsCoordinator(fields.number()?),
            QUIET_REPLIES => {
                let quiet_us = fields.number()?;
                Outcome::Replies(Replies { quiet_us, ..decode_replies(fields, message)? })
            }
            REPLIES_WITH_OFFSETS => {
                let offsets: Vec<usize> = fields.list(message.len(), Decoder::number)?;
                let mut replies = decode_replies(fields, message)?;
                for (message, offset) in replies.messages.iter_mut().zip(offsets) {
                    message.reply_offset = offset;
                }
                Outcome::Replies(replies)
            }
            CHECKED_REPLIES => {
                let last_change = Some(Box::new(decode_position(fields)?));
                Outcome::Replies(Replies { last_change, ..decode_replies(fields, message)? })
            }
            _ => return Err(LinkError::Invalid("reply status")),
        }))
    }
}

fn encode_position<'a, 'b>(out: &'a mut Encoder<'b>, position: &ShardPosition) -> &'a mut Encoder<'b> {
    out.number(position.origin).number(position.point.sequence).number(position.point.clock_ms)
}

fn decode_position(fields: &mut Decoder<'_>) -> Result<ShardPosition, LinkError> {
    let origin = fields.number()?;
    Ok(ShardPosition {
        origin,
        point: ChangePoint { sequence: fields.number()?, clock_ms: fields.number()? },
    })
}

fn decode_replies(fields: &mut Decoder<'_>, message: &Bytes) -> Result<Replies, LinkError> {
    let count = fields.number()?;
    let replies = Replies {
        count,
        errors: fields.list(count, |fields| Ok((fields.number()?, fields.number()?)))?,
        watched: fields.list(message.len(), |fields| {
            Watched::unpack(&mut fields.0).map_err(|_| LinkError::Invalid("watched key"))
        })?,
        messages: fields.list(message.len(), |fields| {
            Ok(Message {
                channel: Bytes::copy_from_slice(fields.bytes()?),
                message: Bytes::copy_from_slice(fields.bytes()?),
                sharded: fields.flag()?,
                reply_offset: 0,
            })
        })?,
        encoded: message.slice_ref(fields.rest()),
        quiet_us: 0,
        last_change: None,
        provisos: None,
    };
    let is_valid =
        replies.errors.iter().all(|&(index, offset)| index < count && offset < replies.encoded.len());
    if is_valid { Ok(replies) } else { Err(LinkError::Invalid("error position")) }
}
