"""Builds RDB files and AOFs that no server would write. The RDB files have no checksum."""

import base64


def string(text: bytes) -> bytes:
    return b"\x80" + len(text).to_bytes(4, "big") + text


def string_key(key: bytes, value: bytes) -> bytes:
    return b"\0" + string(key) + string(value)


def module_value(name: str, version: int, *fields: int | bytes) -> bytes:
    """A module ID and tagged fields."""
    module_id = int.from_bytes(base64.urlsafe_b64decode(name + "AA="), "big") | version
    tagged = (b"\x05" + string(it) if isinstance(it, bytes) else b"\x02\x81" + it.to_bytes(8, "big") for it in fields)
    return b"\x81" + module_id.to_bytes(8, "big") + b"".join(tagged) + b"\0"


def module_key(key: bytes, value: bytes) -> bytes:
    return b"\x07" + string(key) + value


def snapshot(*records: bytes, version: int = 10) -> bytes:
    return b"REDIS%04d" % version + b"".join(records) + b"\xff" + bytes(8)


def aof(*commands: str) -> bytes:
    encoded = ""
    for words in map(str.split, commands):
        encoded += f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
    return encoded.encode()
