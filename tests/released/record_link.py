#!/usr/bin/env python3
"""Records the link protocol between the proxy and a server of a release.

Usage: record_link.py BINARY COMMIT

Writes COMMIT-link/ into the directory of this script. Needs redis-cli 7 and the loopback ports 28100 to 28399.
"""

import select
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from record import PORT, call

RELAY = PORT + 100
PROXY = PORT + 200
HANDSHAKE = b"$4\r\nLINK\r\n$1\r\n1\r\n"

# The requests and the responses of each link.
links = []
cut_at_next_response = threading.Event()


class Relay(socketserver.BaseRequestHandler):
    """Forwards a connection of the proxy, and keeps what follows a link handshake."""

    def handle(self):
        link = None
        with socket.create_connection(("127.0.0.1", PORT)) as server:
            while True:
                source = select.select([self.request, server], [], [])[0][0]
                data = source.recv(1 << 20)
                if not data:
                    return
                if link and source is server and cut_at_next_response.is_set():
                    cut_at_next_response.clear()
                    return
                if link:
                    link[source is server].extend(data)
                elif HANDSHAKE in data:
                    link = [bytearray(data.partition(HANDSHAKE)[2]), bytearray()]
                    links.append(link)
                (self.request if source is server else server).sendall(data)


def client(*lines):
    subprocess.run(["redis-cli", "-p", str(PROXY)], input="\n".join(lines), text=True, check=True, stdout=subprocess.DEVNULL)


def converse():
    client("SET k 1", "LPUSH k wrong", "WATCH k", "MULTI", "INCR k", "PUBLISH news hello", "EXEC", "DBSIZE")
    client(f"SET large {'x' * 70_000}", "GET large", f"EVALSHA {'0' * 40} 1 k", "BLPOP absent 1")
    with socket.create_connection(("127.0.0.1", PROXY)) as leaving:
        leaving.sendall(b"BLPOP absent 0\r\n")
        time.sleep(1)
        client("CLIENT KILL ADDR {}:{}".format(*leaving.getsockname()))
    time.sleep(1)
    # The proxy must ask a new link for the outcome of this write.
    cut_at_next_response.set()
    client("INCR k")
    client("HELLO 3", "CLIENT TRACKING ON", "GET k", "INCR k", "BLPOP absent 0.5")
    options = {"resp3": "HELLO 3", "no-touch": "CLIENT NO-TOUCH ON", "tracking": "CLIENT TRACKING ON", "db-3": "SELECT 3"}
    for name, option in options.items():
        client(f"CLIENT SETNAME {name}", option, "GET k")


def record(binary, out, directory):
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    relay = socketserver.ThreadingTCPServer(("127.0.0.1", RELAY), Relay)
    threading.Thread(target=relay.serve_forever, daemon=True).start()
    commands = [
        ["server", "--standalone", f"--dir={directory}", f"--base-port={PORT}", "--sentinel-port=0", "--endpoint-port=0"],
        ["proxy", f"--seeds=127.0.0.1:{RELAY}", f"--port={PROXY}", f"--http-port={PROXY + 1}",
         f"--upstream-addresses=127.0.0.1:{PORT}=127.0.0.1:{RELAY}"],
    ]
    processes = [subprocess.Popen([binary, *command]) for command in commands]
    try:
        time.sleep(5)
        converse()
        status = call("KVORUM", "STATUS")[1]
    finally:
        for process in processes:
            process.terminate()
            process.wait()
    out.mkdir()
    (out / "status.json").write_text(status + "\n")
    (out / "requests").write_bytes(b"".join(requests for requests, _ in links))
    (out / "responses").write_bytes(b"".join(responses.removeprefix(b"+OK\r\n") for _, responses in links))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as directory:
        record(Path(sys.argv[1]).resolve(), Path(__file__).resolve().parent / f"{sys.argv[2]}-link", directory)
