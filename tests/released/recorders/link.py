"""The link protocol between a proxy and a server: `COMMIT-link/`."""

import contextlib
import select
import socket
import socketserver
import subprocess
import threading
import time
from pathlib import Path

from .release import PORT, Release, call

# Each data port has a relay at this distance.
RELAY_OFFSET = 350
DATA_PORTS = [PORT, PORT + 1]
PROXY = PORT + 200
HANDSHAKE = b"$4\r\nLINK\r\n$1\r\n1\r\n"

# The requests and the responses of each link.
links = []
cut_at_next_response = threading.Event()


class Relay(socketserver.BaseRequestHandler):
    """Forwards a connection of the proxy, and keeps what follows a link handshake."""

    def handle(self):
        # The proxy starts before the server listens, and either side may reset a connection.
        with contextlib.suppress(ConnectionError):
            self.forward()

    def forward(self):
        link = None
        with socket.create_connection(("127.0.0.1", self.server.server_address[1] - RELAY_OFFSET)) as server:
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


def converse_across_slots():
    """The keys `b` and `c` are on shard 0, and `a` is on shard 1."""
    client("INCR b", "MULTI", "INCR b", "INCR c", "EXEC", "MGET a b")
    client("WATCH a b", "MULTI", "INCR a", "INCR b", "EXEC", "BLPOP {a}absent {b}absent 0.5")
    client("EVAL \"return redis.call('incr', 'a')\" 1 b")
    client("CONFIG SET cross-slot yes", "MGET a b")


def record(release: Release, directory: Path) -> None:
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    for port in DATA_PORTS:
        relay = socketserver.ThreadingTCPServer(("127.0.0.1", port + RELAY_OFFSET), Relay)
        threading.Thread(target=relay.serve_forever, daemon=True).start()
    relayed = ",".join(f"127.0.0.1:{port}=127.0.0.1:{port + RELAY_OFFSET}" for port in DATA_PORTS)
    commands = [
        ["server", "--standalone", f"--dir={directory}", f"--base-port={PORT}", "--sentinel-port=0", "--endpoint-port=0"],
        ["proxy", f"--seeds=127.0.0.1:{PORT + RELAY_OFFSET}", f"--port={PROXY}", f"--http-port={PROXY + 1}",
         f"--upstream-addresses={relayed}"],
    ]
    processes = [subprocess.Popen([release.binary, *command]) for command in commands]
    try:
        time.sleep(5)
        converse()
        release.operate("cluster", "convert", "--yes")
        release.operate("cluster", "add-shard", "--empty")
        release.operate("cluster", "move-slots", "--slots", "8192-16383", "--to", "1")
        converse_across_slots()
        status = call("KVORUM", "STATUS")[1]
    finally:
        for process in processes:
            process.terminate()
            process.wait()
    out = release.fixture("-link")
    out.mkdir()
    (out / "status.json").write_text(status + "\n")
    (out / "requests").write_bytes(b"".join(requests for requests, _ in links))
    (out / "responses").write_bytes(b"".join(responses.removeprefix(b"+OK\r\n") for _, responses in links))
