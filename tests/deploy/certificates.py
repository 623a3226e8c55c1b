#!/usr/bin/env python3
"""Certificates as OpenSSL writes them: each form works, or the command in its error makes one that does.

Usage: tests/deploy/certificates.py BINARY BASE_PORT. Needs OpenSSL 3 and redis-cli.
"""

import json
import os
import re
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from shell import Failed, check, refusal, run, wait

BINARY = Path(sys.argv[1]).resolve()
PORT = int(sys.argv[2])
P256, P384, P521 = (f"ec -pkeyopt ec_paramgen_curve:P-{bits}" for bits in [256, 384, 521])
NAMES = "subjectAltName=IP:127.0.0.1"
IS_CA = "basicConstraints=critical,CA:TRUE"
DAY = 86_400
NOW = int(time.time())


def sh(script: str) -> str:
    # Without a terminal, openssl reads a passphrase from standard input.
    return run("setsid", "--wait", "sh", "-ec", script, stdin="passphrase\n")


def self_sign(name: str, key: str = P256, options: str = f"-addext {NAMES}") -> None:
    sh(f"openssl req -x509 -newkey {key} -nodes -subj /CN={name} -days 900 -keyout {name}.key -out {name}.crt {options}")


def sign(name: str, options: str = "-copy_extensions copy", ca: str = "ca") -> None:
    sh(f"openssl x509 -req -in {name}.csr -CA {ca}.crt -CAkey {ca}.key -days 365 {options} -out {name}.crt")


def issue(name: str, key: str = P256, ca: str = "ca", extension: str = NAMES) -> None:
    sh(f"openssl req -newkey {key} -nodes -subj /CN={name} -addext {extension} -keyout {name}.key -out {name}.csr")
    sign(name, ca=ca)


def redate(name: str, start: int, end: int, ca: str = "ca") -> None:
    """Signs the request again, with a validity period in Unix time."""
    Path("index").write_text("")
    Path("ca.cnf").write_text("[dated]\ndatabase=index\nserial=serial\npolicy=any\ncopy_extensions=copy\n[any]\ncommonName=supplied\n")
    dates = [time.strftime("%Y%m%d%H%M%SZ", time.gmtime(at)) for at in [start, end]]
    signer = "-selfsign" if ca == name else f"-cert {ca}.crt"
    sh(f"openssl ca -batch -config ca.cnf -name dated -rand_serial -outdir . -md sha256 {signer} -keyfile {ca}.key"
       f" -startdate {dates[0]} -enddate {dates[1]} -in {name}.csr -out {name}.crt")


def apply_remedy(error: str, cause: str) -> None:
    check(cause in error, f"{cause!r} is not named: {error}")
    sh("rm -f new.*")
    sh(re.findall("`([^`]*openssl[^`]*)`", error)[-1])


@contextmanager
def process(*arguments: str) -> Iterator[None]:
    with open("log", "w") as log, subprocess.Popen([BINARY, *arguments], stdout=log, stderr=log) as child:
        try:
            yield
        finally:
            child.kill()


@contextmanager
def server(*flags: str) -> Iterator[None]:
    with process("server", "--standalone", "--dir=data", f"--base-port={PORT}", f"--endpoint-port={PORT + 200}",
                 "--sentinel-port=0", "--disk-reserve-bytes=128mb", *flags):
        wait("the server is ready", lambda: http("readyz"), 60)
        yield


def http(path: str, port: int = PORT + 99) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return opener.open(f"http://127.0.0.1:{port}/{path}", timeout=30).read().decode()


def logged(text: str) -> str:
    return wait(f"the log has {text!r}", lambda: run("grep", "-F", text, "log"), 60)


def redis(*words: str) -> str:
    return run("redis-cli", "-e", "-p", str(PORT), *words)


def serve(certificate: str, key: str, ca: str = "") -> None:
    redis("config", "set", "tls", "optional", "tls-cert-file", certificate, "tls-key-file", key, "tls-ca-cert-file", ca)


def connect(ca: str = "ca.crt", *flags: str) -> None:
    run(BINARY, "clients", "--measure-ms=1", f"--connect=127.0.0.1:{PORT}", "--only", "--cacert", ca, *flags)


def works(certificate: str, key: str, ca: str = "ca.crt") -> None:
    serve(certificate, key)
    connect(ca)
    check(redis("--tls", "--cacert", ca, "ping") == "PONG", certificate)


def config_check(certificate: str, key: str, *flags: str) -> str:
    return run(BINARY, "config", "check", "--dir=data", "--tls=required", "--tls-cert-file", certificate, "--tls-key-file", key, *flags)


def file_formats() -> None:
    issue("middle", extension=IS_CA)
    issue("leaf", "rsa:2048", ca="middle")
    parts = [Path(name).read_text() for name in ["ca.crt", "leaf.key", "middle.crt", "leaf.crt"]]
    for encoding, newline in [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")]:
        Path("all.pem").write_bytes(b"".join(part.replace("\n", newline).encode(encoding) for part in parts))
        works("all.pem", "all.pem")
        connect("all.pem")
    shown = run("openssl", "s_client", "-connect", f"127.0.0.1:{PORT}")
    check(re.findall(r"\d s:CN ?= ?(\w+)", shown) == ["leaf", "middle", "ca"], shown)

    for key in ["rsa:2048", "ed25519", P384]:
        issue("old", key)
        sh("openssl x509 -in old.crt -outform DER -out crt.der; openssl pkey -in old.key -outform DER -out key.der")
        works("crt.der", "key.der")

    file = "it's a $file"
    for command, cause, given, converted in [
        ("pkey -in old.key -aes256 -passout stdin", "encrypted", ("old.crt", file), ("old.crt", "new.key")),
        ("pkey -in old.key -aes256 -traditional -passout stdin", "encrypted", ("old.crt", file), ("old.crt", "new.key")),
        ("pkcs8 -topk8 -in old.key -outform DER -passout stdin", "encrypted", ("old.crt", file), ("old.crt", "new.key")),
        ("pkcs12 -export -in old.crt -inkey old.key -passout stdin", "PFX", (file, file), ("new.pem", "new.pem")),
        ("crl2pkcs7 -nocrl -certfile old.crt", "P7B", (file, "old.key"), ("new.crt", "old.key")),
        ("crl2pkcs7 -nocrl -certfile old.crt -outform DER", "P7B", (file, "old.key"), ("new.crt", "old.key")),
        ("x509 -in old.crt -addtrust serverAuth", "trust settings", (file, "old.key"), ("new.crt", "old.key")),
    ]:
        sh(f"openssl {command} -out written")
        os.rename("written", file)
        apply_remedy(refusal(lambda given=given: config_check(*given)), cause)
        works(*converted)

    sh("tr -d '\\n' <old.key >line.key; head -c 200 old.crt >cut.crt")
    for *files, cause in [("old.csr", "old.key", "signing request"), ("old.crt", "line.key", "invalid PEM"),
                          ("cut.crt", "old.key", "invalid PEM"), ("old.crt", "leaf.key", "does not match")]:
        check(cause in refusal(lambda files=files: config_check(*files)), cause)


def server_certificates() -> None:
    for key in ["rsa:2048 -sha512", f"{P384} -sha512"]:
        self_sign("old", key)
        works("old.crt", "old.key", "old.crt")
    check("self-signed and not trusted" in refusal(connect), "no cause is named")
    self_sign("old", options="")
    serve("old.crt", "old.key")
    apply_remedy(refusal(lambda: connect("old.crt")), "no subjectAltName")
    works("new.crt", "old.key", "new.crt")

    for key in [P521, "rsa:1024"]:
        self_sign("old", key)
        apply_remedy(refusal(lambda: serve("old.crt", "old.key")), "unsupported private key")
        works("new.crt", "new.key", "new.crt")
    issue("old", P521)
    apply_remedy(refusal(lambda: serve("old.crt", "old.key")), "unsupported private key")
    sign("new")
    works("new.crt", "new.key")

    issue("old")
    for make, cause in [(make_version_1, "version 1"), (lambda: sign("old", "-copy_extensions copy -sha512"), "SHA512")]:
        make()
        serve("old.crt", "old.key")
        redis("--tls", "--cacert", "ca.crt", "ping")
        apply_remedy(refusal(connect), cause)
        works("new.crt", "old.key")

    self_sign("large", P521)
    sign("old", ca="large")
    serve("old.crt", "old.key")
    apply_remedy(refusal(lambda: connect("large.crt")), "CA with an unsupported key")
    sign("old", ca="new-ca")
    works("old.crt", "old.key", "new-ca.crt")


def make_version_1() -> None:
    # From OpenSSL 3.2, version 1 needs this flag.
    flag = "-x509v1" if "-x509v1" in sh("openssl req -help 2>&1") else ""
    sh(f"openssl req -config /dev/null -in old.csr -CA ca.crt -CAkey ca.key {flag} -out old.crt")


def client_certificates() -> None:
    def ping(certificate: str, key: str) -> None:
        redis("--tls", "--cacert", "ca.crt", "--cert", certificate, "--key", key, "ping")

    issue("server")
    issue("old")
    for make, cause in [(make_version_1, "version 1"), (lambda: sign("old", "-copy_extensions copy -sha512"), "SHA512"),
                        (lambda: issue("old", extension=IS_CA), "is a CA"), (lambda: issue("old", P521), "its key must be")]:
        make()
        # A server logs only one rejection in ten seconds.
        with server():
            serve("server.crt", "server.key", "ca.crt")
            refusal(lambda: ping("old.crt", "old.key"))
            apply_remedy(logged("client connection refused"), cause)
            if Path("new.key").exists():
                sign("new")
                os.rename("new.key", "old.key")
            ping("new.crt", "old.key")
    with server():
        self_sign("own")
        sh("cat ca.crt own.crt >trusted.crt")
        serve("server.crt", "server.key", "trusted.crt")
        ping("own.crt", "own.key")
        self_sign("own")
        refusal(lambda: ping("own.crt", "own.key"))
        issue("old")
        make_version_1()
        apply_remedy(refusal(lambda: connect("ca.crt", "--cert=old.crt", "--key=old.key")), "version 1")
        connect("ca.crt", "--cert=new.crt", "--key=old.key")


def reported(*expected: str) -> list[dict]:
    """Waits until the console has exactly these problems, each given as a pattern for its level, kind and title."""
    def problems() -> list[dict]:
        found = json.loads(http("console/overview"))["problems"]
        found = [problem for problem in found if problem["kind"].startswith(("certificate", "tls"))]
        lines = ["{level} {kind} {title}".format(**problem) for problem in found]
        check(len(lines) == len(expected) and all(map(re.match, expected, lines)), lines)
        return found

    return wait(f"the problems are {expected}", problems, 60)


def expiry_metric(side: str, role: str, port: int = PORT + 99) -> float:
    for line in http("metrics", port).splitlines():
        if line.startswith("kvorum_tls_certificate_expiry_timestamp_seconds") and f'"{side}"' in line and f'"{role}"' in line:
            return float(line.split()[-1])
    raise Failed(f"no metric for {side} and {role}")


def expiry() -> None:
    issue("old")
    redate("old", NOW - 300 * DAY, NOW + 20 * DAY)
    sh("cat ca.crt old.crt >chain.crt")
    serve("chain.crt", "old.key")
    [problem] = reported("advice certificate-expiring The TLS certificate")
    check(expiry_metric("clients", "leaf") == NOW + 20 * DAY, "wrong date")
    check(re.search("warning: .* expires at", config_check("old.crt", "old.key")), "no warning")
    logged("needs renewal")
    sh(problem["remedies"][0]["command"])
    sign("new")
    check(sh("openssl x509 -in new.crt -noout -subject").endswith("old"), "another certificate was renewed")
    os.rename("new.crt", "chain.crt")
    reported()
    connect()
    end = ssl.cert_time_to_seconds(sh("openssl x509 -in chain.crt -noout -enddate").split("=")[1])
    check(expiry_metric("clients", "leaf") == end, "the metric has the old date")

    sh("mv chain.crt kept.crt")
    reported("risk tls-reload-failing")
    connect()
    sh("mv kept.crt chain.crt")
    reported()

    redate("old", NOW + DAY, NOW + 300 * DAY)
    serve("old.crt", "old.key")
    reported("bad certificate-expired .* not yet valid")
    check("not valid until" in refusal(lambda: config_check("old.crt", "old.key")), "no cause is named")
    logged("a TLS certificate is not valid")

    redate("old", NOW - DAY, int(time.time()) + 3, ca="old")
    [problem] = reported("bad certificate-expired .* has expired")
    check("exit code 3" in refusal(lambda: run(BINARY, "cluster", "status", f"--server=127.0.0.1:{PORT + 98}")), "wrong code")
    sh(problem["remedies"][0]["command"])
    works("new.crt", "old.key", "new.crt")
    reported()

    issue("middle", extension=IS_CA)
    issue("leaf", ca="middle")
    redate("middle", NOW - 300 * DAY, NOW - DAY)
    sh("cat leaf.crt middle.crt >chain.crt")
    serve("chain.crt", "leaf.key")
    [problem] = reported("bad certificate-expired The intermediate")
    check("middle" in sh(problem["remedies"][0]["command"]), "the certificate is not listed")
    redate("middle", NOW - 300 * DAY, NOW - DAY, ca="middle")
    serve("leaf.crt", "leaf.key", "middle.crt")
    reported("risk certificate-expired The root")
    serve("new.crt", "old.key", "middle.crt")
    reported("bad certificate-mismatch .* lacks a chain", "advice certificate-expired The trusted")
    redis("config", "set", "tls", "off")
    reported()


def expiry_for_peers_and_proxies() -> None:
    issue("peer")
    redate("peer", NOW - 300 * DAY, NOW + DAY)
    with process("proxy", f"--seeds=127.0.0.1:{PORT}", f"--port={PORT + 100}", "--upstream-cacert=ca.crt",
                 "--upstream-cert=peer.crt", "--upstream-key=peer.key"):
        check(wait("the proxy runs", lambda: expiry_metric("upstream", "leaf", PORT + 199), 60) == NOW + DAY, "wrong date")
    with server("--tls-peer-cert-file=peer.crt", "--tls-peer-key-file=peer.key", "--tls-peer-ca-cert-file=ca.crt"):
        reported("advice certificate-expiring .* for peers")
        check(expiry_metric("peers", "leaf") == NOW + DAY, "wrong date")
        sign("peer")
        reported()


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        self_sign("ca", P384)
        with server():
            file_formats()
            server_certificates()
            expiry()
        client_certificates()
        expiry_for_peers_and_proxies()
    print("certificates: ok")


if __name__ == "__main__":
    main()
