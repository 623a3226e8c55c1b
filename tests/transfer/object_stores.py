"""Loopback mocks of S3 and Azure Blob Storage, with paged listings, injected faults and no bulk deletion."""

import base64
import hmac
import json
import os
import re
import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlparse

from processes import World

SECRET = base64.b64encode(b"made-up secret>>>???").decode()
SAS_TOKEN = f"sv=2022-11-02&sp=rwdl&sig={quote(SECRET, safe='')}"
# A fault that never replies.
STALL = -1
PAGE_ENTRIES = 2


class ObjectStore(ThreadingHTTPServer):
    """One bucket, `backups`. `fault` maps a request to a status code, to STALL, or to 0 for normal service."""

    request_queue_size = 64

    def __init__(self, world: World, scheme: str) -> None:
        super().__init__(("127.0.0.1", world.port()), S3 if scheme == "s3" else Azure)
        self.url = f"{scheme}://backups"
        self.endpoint = f"http://127.0.0.1:{self.server_port}/account"
        self.objects: dict[str, bytes] = {}
        self.parts: dict[tuple[str, str], bytes] = {}
        # Object Lock in S3, and an immutability policy in Azure.
        self.is_locked = False
        # Those of Azure's hierarchical namespace, each with a final slash.
        self.directories: set[str] | None = None
        self.overwrites: list[str] = []
        self.token_requests: list[str] = []
        self.fault: Callable[[Request], int] = lambda _: 0
        self.env = {name: "" for name in os.environ if name.startswith(("AWS_", "AZURE_"))} | {
            "NO_PROXY": "127.0.0.1",
            "AWS_ENDPOINT": self.endpoint,
            "AWS_ACCESS_KEY_ID": "made-up",
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AZURE_STORAGE_CONNECTION_STRING": f"AccountName=account;AccountKey={SECRET};BlobEndpoint={self.endpoint}/",
        }
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        world.stack.callback(self.shutdown)

    def fail_next(self, **faults: list[int]) -> None:
        """Consumes one of these faults for each request with that method."""
        self.fault = lambda request: (faults.get(request.command) or [0]).pop()


class Request(BaseHTTPRequestHandler):
    """The operations that both services share."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: ObjectStore
    # The reply to a create-only upload of an existing object.
    conflict_status = 412

    def receive(self) -> None:
        url = urlparse(self.path)
        self.name = unquote(url.path).removeprefix("/account/backups/")
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        with suppress(ConnectionError):
            self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if (fault := self.server.fault(self)) == STALL:
                self.rfile.read()
            elif fault:
                self.reply(fault)
            else:
                self.serve()

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = receive

    def serve(self) -> None:
        objects = self.server.objects
        content = objects.get(self.name, b"")
        e_tag = f'"{zlib.crc32(content)}"'
        if self.command == "POST":
            self.reply(400, "bulk requests are not supported")
        elif self.command == "PUT" and self.headers.get("If-None-Match") == "*" and self.name in objects:
            self.reply(self.conflict_status)
        elif self.command == "PUT":
            self.server.overwrites += [self.name] * (self.name in objects)
            objects[self.name] = self.body
            self.reply(201)
        elif self.name not in objects:
            self.reply(404)
        elif self.command == "DELETE":
            del objects[self.name]
            self.reply(202)
        elif self.headers.get("If-Match", e_tag) != e_tag:
            self.reply(412)
        elif "Range" in self.headers:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.reply(206, content[first : last + 1], ETag=e_tag, Content_Range=f"bytes {first}-{last}/{len(content)}")
        else:
            self.reply(200, content, ETag=e_tag)

    def page(self, token: str, file: str, folder: str) -> tuple[str, str]:
        """The entries of a listing in these templates, and the token of the next page."""
        prefix = self.query.get("prefix", "")
        pattern = re.escape(prefix) + ("[^/]*/?" if "delimiter" in self.query else ".*")
        objects = self.server.objects.copy()
        directories = set(self.server.directories or ()) - {prefix} if "delimiter" in self.query else set()
        names = sorted({found[0] for name in [*objects, *directories] if (found := re.match(pattern, name))})
        first = max(self.query.get(token, ""), self.query.get("startFrom", ""))
        names = [name for name in names if name >= first and name > self.query.get("start-after", "")]
        entries = [file.format(name, len(objects[name])) if name in objects else folder.format(name) for name in names]
        return "".join(entries[:PAGE_ENTRIES]), "".join(names[PAGE_ENTRIES:][:1])

    def commit(self, element: str) -> None:
        parts = re.findall(f"<{element}>(.*?)<", self.body.decode())
        self.server.objects[self.name] = b"".join(self.server.parts[self.name, part] for part in parts)

    def reply(self, status: int, body: str | bytes = b"", **headers: Any) -> None:
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        usual = {"Content_Length": len(body), "ETag": '"0"', "Last_Modified": self.date_time_string()}
        for name, value in (usual | headers).items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


class S3(Request):
    def serve(self) -> None:
        if self.command == "PUT" and self.server.is_locked != ("x-amz-checksum-sha256" in self.headers):
            self.reply(400, "Content-MD5 OR x-amz-checksum- HTTP header is required" if self.server.is_locked else "unknown header")
        elif "list-type" in self.query:
            file = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            entries, token = self.page("continuation-token", file, "<CommonPrefixes><Prefix>{}</Prefix></CommonPrefixes>")
            more = token and f"<NextContinuationToken>{token}</NextContinuationToken>"
            self.reply(200, f"<ListBucketResult>{entries}{more}</ListBucketResult>")
        elif "uploads" in self.query:
            self.reply(200, "<Result><UploadId>1</UploadId></Result>")
        elif "partNumber" in self.query:
            self.server.parts[self.name, self.query["partNumber"]] = self.body
            self.reply(200)
        elif "uploadId" in self.query:
            if self.command == "POST":
                self.commit("PartNumber")
            self.reply(200, "<Result><ETag>0</ETag></Result>")
        else:
            super().serve()


class Azure(Request):
    """Also issues the tokens of identities."""

    conflict_status = 409

    def serve(self) -> None:
        operation = self.query.get("comp")
        directories = self.server.directories
        if directories is not None and self.command == "PUT":
            directories.update(self.name[: slash.end()] for slash in re.finditer("/", self.name))
        if self.name.endswith("/token"):
            self.server.token_requests.append(self.path + self.body.decode())
            self.reply(200, json.dumps({"access_token": SECRET, "expires_in": 3600, "expires_on": "7258118400"}))
        elif not self.is_authorized():
            self.reply(403)
        elif self.server.is_locked and self.command in ("PUT", "DELETE") and self.name in self.server.objects:
            self.server.overwrites += [self.name] * (self.command == "PUT")
            self.reply(409, "<Error><Code>BlobImmutableDueToPolicy</Code></Error>", x_ms_error_code="BlobImmutableDueToPolicy")
        elif self.command == "DELETE" and directories and (folder := f"{self.name}/") in directories:
            if any(name.startswith(folder) and name != folder for name in [*self.server.objects, *directories]):
                self.reply(409, x_ms_error_code="DirectoryIsNotEmpty")
            else:
                directories.remove(folder)
                self.reply(202)
        elif operation == "list":
            file = "<Blob><Name>{}</Name><Properties><Content-Length>{}</Content-Length><Content-Type>x</Content-Type>"
            file += f"<Last-Modified>{self.date_time_string()}</Last-Modified></Properties></Blob>"
            entries, token = self.page("marker", file, "<BlobPrefix><Name>{}</Name></BlobPrefix>")
            self.reply(200, f"<EnumerationResults><Blobs>{entries}</Blobs><NextMarker>{token}</NextMarker></EnumerationResults>")
        elif operation == "block":
            self.server.parts[self.name, self.query["blockid"]] = self.body
            self.reply(201)
        elif operation == "blocklist":
            self.commit("Uncommitted")
            self.reply(201)
        else:
            super().serve()

    def is_authorized(self) -> bool:
        headers = {name.lower(): value for name, value in self.headers.items()}
        headers["content-length"] = str(len(self.body) or "")
        standard = "content-encoding content-language content-length content-md5 content-type date"
        standard += " if-modified-since if-match if-none-match if-unmodified-since range"
        lines = [self.command, *(headers.get(name, "") for name in standard.split())]
        lines += [f"{name}:{value}" for name, value in sorted(headers.items()) if name.startswith("x-ms-")]
        lines += ["/account" + urlparse(self.path).path]
        lines += [f"{name.lower()}:{value}" for name, value in sorted(self.query.items())]
        signature = base64.b64encode(hmac.digest(base64.b64decode(SECRET), "\n".join(lines).encode(), "sha256")).decode()
        accepted = [f"SharedKey account:{signature}", f"Bearer {SECRET}"]
        return headers.get("authorization") in accepted or self.query.get("sig") == SECRET
