//! The fields of link messages. Numbers are unsigned LEB128, and strings follow their length.

use super::{LinkError, Tag};
use kvorum_cluster::{Ballot, Mandate, ReplicaId, SESSION_LANES, SessionKey};
use kvorum_keyspace::argv::{put_varint, take_varint};

/// Appends fields to a message.
pub(super) struct Encoder<'a>(pub(super) &'a mut Vec<u8>);

impl Encoder<'_> {
    pub(super) fn number(&mut self, number: impl Into<u64>) -> &mut Self {
        put_varint(self.0, number.into());
        self
    }

    pub(super) fn size(&mut self, size: usize) -> &mut Self {
        self.number(size as u64)
    }

    pub(super) fn bytes(&mut self, bytes: impl AsRef<[u8]>) -> &mut Self {
        self.size(bytes.as_ref().len()).0.extend_from_slice(bytes.as_ref());
        self
    }

    pub(super) fn tag(&mut self, tag: Tag) -> &mut Self {
        self.number(tag.lane).number(tag.number)
    }

    pub(super) fn key(&mut self, key: SessionKey) -> &mut Self {
        self.number(key.id).bytes(key.token.to_le_bytes())
    }

    pub(super) fn ballot(&mut self, ballot: Ballot) -> &mut Self {
        self.number(ballot.group).number(ballot.term).number(ballot.leader.0).number(ballot.election)
    }

    pub(super) fn mandate(&mut self, mandate: &Mandate) -> &mut Self {
        let witnesses = mandate.witnesses.iter().map(|witness| witness.0);
        self.ballot(mandate.ballot).list(witnesses, Encoder::number).size(mandate.needed)
    }

    /// A count and the items. An optional field is a list of at most one item.
    pub(super) fn list<T>(
        &mut self,
        items: impl ExactSizeIterator<Item = T>,
        put: impl Fn(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        self.size(items.len());
        items.fold(self, put)
    }
}

/// Takes fields off the front of a message.
pub(super) struct Decoder<'a>(pub(super) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(super) fn number<T: TryFrom<u64>>(&mut self) -> Result<T, LinkError> {
        let number = take_varint(&mut self.0).ok().and_then(|number| number.try_into().ok());
        number.ok_or(LinkError::Invalid("number"))
    }

    pub(super) fn flag(&mut self) -> Result<bool, LinkError> {
        match self.number()? {
            number @ 0..=1u8 => Ok(number == 1),
            _ => Err(LinkError::Invalid("flag")),
        }
    }

    pub(super) fn bytes(&mut self) -> Result<&'a [u8], LinkError> {
        let len: usize = self.number()?;
        self.0.split_off(..len).ok_or(LinkError::Invalid("string length"))
    }

    pub(super) fn text(&mut self) -> Result<String, LinkError> {
        Ok(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    pub(super) fn tag(&mut self) -> Result<Tag, LinkError> {
        let tag = Tag { lane: self.number()?, number: self.number()? };
        let is_valid = tag.lane < SESSION_LANES && (1..1 << 63).contains(&tag.number);
        if is_valid { Ok(tag) } else { Err(LinkError::Invalid("lane or batch number")) }
    }

    pub(super) fn key(&mut self) -> Result<SessionKey, LinkError> {
        let id = self.number()?;
        let token = self.bytes()?.try_into().map_err(|_| LinkError::Invalid("session token"))?;
        Ok(SessionKey { id, token: u128::from_le_bytes(token) })
    }

    pub(super) fn replica(&mut self) -> Result<ReplicaId, LinkError> {
        self.number().map(ReplicaId)
    }

    pub(super) fn ballot(&mut self) -> Result<Ballot, LinkError> {
        Ok(Ballot {
            group: self.number()?,
            term: self.number()?,
            leader: self.replica()?,
            election: self.number()?,
        })
    }

    pub(super) fn mandate(&mut self) -> Result<Mandate, LinkError> {
        let ballot = self.ballot()?;
        Ok(Mandate { ballot, witnesses: self.list(self.0.len(), Decoder::replica)?, needed: self.number()? })
    }

    pub(super) fn optional<T>(
        &mut self,
        take: impl FnOnce(&mut Self) -> Result<T, LinkError>,
    ) -> Result<Option<T>, LinkError> {
        self.flag()?.then(|| take(self)).transpose()
    }

    pub(super) fn list<T, L: FromIterator<T>>(
        &mut self,
        limit: usize,
        take: impl Fn(&mut Self) -> Result<T, LinkError>,
    ) -> Result<L, LinkError> {
        let count: usize = self.number()?;
        if count > limit {
            return Err(LinkError::Invalid("list length"));
        }
        (0..count).map(|_| take(self)).collect()
    }

    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Returns the message if no bytes are left.
    pub(super) fn finish<T>(self, message: T) -> Result<T, LinkError> {
        if self.0.is_empty() { Ok(message) } else { Err(LinkError::Invalid("message length")) }
    }
}
