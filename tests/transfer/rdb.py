"""Builds RDB files and AOFs that no server would write. The RDB files have no checksum."""


def string(text: bytes) -> bytes:
    return b"\x80" + len(text).to_bytes(4, "big") + text


def string_key(key: bytes, value: bytes) -> bytes:
    return b"\0" + string(key) + string(value)


def snapshot(*records: bytes, version: int = 10) -> bytes:
    return b"REDIS%04d" % version + b"".join(records) + b"\xff" + bytes(8)


def aof(*commands: str) -> bytes:
    encoded = ""
    for words in map(str.split, commands):
        encoded += f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
    return encoded.encode()
