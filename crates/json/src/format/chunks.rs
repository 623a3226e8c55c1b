//! Snapshot chunks: the encoding of a value, cut every 64 KiB.

use crate::limits::{MAX_DEPTH, MAX_DOCUMENT_BYTES};
use crate::value::encoding::{self, HEADER, LARGE_ARRAY, LARGE_HEADER, LARGE_OBJECT, LARGE_STRING};
use crate::value::{ContainerBuilder, Kind, Value, ValueRef, View};
use kvorum_value::MAX_CHUNK_BYTES;

pub(crate) fn write(value: ValueRef<'_>, visit: &mut dyn FnMut(&[u8])) {
    if let Some(bytes) = value.packed() {
        return visit(bytes);
    }
    let mut chunk = Vec::with_capacity(value.encoded_len().min(MAX_CHUNK_BYTES));
    encode(value, &mut |mut bytes| {
        while chunk.len() + bytes.len() > MAX_CHUNK_BYTES {
            let (head, tail) = bytes.split_at(MAX_CHUNK_BYTES - chunk.len());
            chunk.extend_from_slice(head);
            visit(&chunk);
            chunk.clear();
            bytes = tail;
        }
        chunk.extend_from_slice(bytes);
    });
    visit(&chunk);
}

fn encode(value: ValueRef<'_>, put: &mut impl FnMut(&[u8])) {
    if let Some(bytes) = value.packed() {
        return put(bytes);
    }
    put(&[match value.kind() {
        Kind::Array => LARGE_ARRAY,
        Kind::Object => LARGE_OBJECT,
        _ => LARGE_STRING,
    }]);
    put(&((value.encoded_len() - LARGE_HEADER) as u32).to_le_bytes());
    if let View::String(text) = value.view() {
        put(text);
    }
    for item in value.items() {
        encode(item, put);
    }
}

/// Decodes the joined chunks, which are untrusted. Accepts only what [`write()`] writes.
pub(crate) fn read(mut bytes: &[u8]) -> Option<Value> {
    let value = decode(&mut bytes, MAX_DEPTH, MAX_DOCUMENT_BYTES)?;
    (bytes.is_empty() && value.allocated() <= MAX_DOCUMENT_BYTES).then_some(value)
}

fn decode(input: &mut &[u8], depth_left: usize, bytes_left: usize) -> Option<Value> {
    if let [tag @ LARGE_STRING..=LARGE_OBJECT, ..] = **input {
        let len = encoding::read_unsigned(&input.split_off(..LARGE_HEADER)?[1..]) as usize;
        let payload = input.split_off(..len).filter(|_| !encoding::is_packed(len))?;
        let value = match tag {
            LARGE_ARRAY => container(Kind::Array, payload, depth_left, bytes_left),
            LARGE_OBJECT => container(Kind::Object, payload, depth_left, bytes_left),
            _ => string(payload),
        };
        // An object is shorter if names have repeated.
        return value.filter(|value| value.as_ref().encoded_len() == LARGE_HEADER + len);
    }
    let (bytes, rest) = encoding::split_packed(input)?;
    *input = rest;
    let item = ValueRef::from_packed(bytes);
    let value = match item.view() {
        View::Null | View::Boolean(_) => Some(item.to_value()),
        View::Number(number) => number.to_f64().is_finite().then(|| Value::number(number)),
        View::String(text) => string(text),
        View::Array | View::Object => container(item.kind(), &bytes[HEADER..], depth_left, bytes_left),
    };
    value.filter(|value| value.as_ref().packed() == Some(bytes))
}

fn string(text: &[u8]) -> Option<Value> {
    str::from_utf8(text).is_ok().then(|| Value::string(text))
}

fn container(kind: Kind, mut payload: &[u8], depth_left: usize, bytes_left: usize) -> Option<Value> {
    let depth_left = depth_left.checked_sub(1)?;
    let mut builder = ContainerBuilder::new(kind);
    while !payload.is_empty() {
        let bytes_left = bytes_left.checked_sub(builder.memory_usage())?;
        if kind == Kind::Object {
            let name =
                decode(&mut payload, 0, bytes_left).filter(|name| name.as_ref().kind() == Kind::String)?;
            builder.push(name.as_ref());
        }
        builder.push(decode(&mut payload, depth_left, bytes_left)?.as_ref());
    }
    Some(builder.finish())
}
