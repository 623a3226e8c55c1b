#!/usr/bin/env python3
"""Runs tests/chaos/run with its compose file and Dockerfile. Needs Docker, Compose and redis-cli.

No image is pulled: a local one replaces both base images, and its `cargo` supplies prebuilt binaries.
"""

import argparse
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from shell import PREFIX, ROOT, check, run, wait

BASE_IMAGE = f"{PREFIX}-chaos-base"
IMAGE = f"{PREFIX}-chaos"
# The container has its own loopback interface, so its cluster gets the first block of ports.
FLUSH_ALL_SHARDS = "for server in 0 1 2; do for shard in 0 1 2; do redis-cli -p 12${server}0$shard flushall; done; done; true"


def make_base_image(root: Path, kvorum: str, jepsen: str) -> None:
    for folder in ["bin", "prebuilt", "tmp"]:
        (root / folder).mkdir(parents=True)
    programs = {f"bin/{name}": shutil.which(name) or name for name in ["sh", "install", "redis-cli"]}
    for target, program in {**programs, "prebuilt/kvorum": kvorum, "prebuilt/kvorum-jepsen": jepsen}.items():
        run("strip", "-o", root / target, program)
        # ldd can fail for a static binary.
        libraries = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
        for library in re.findall(r"(/\S+) \(0x", libraries):
            run("install", "-D", library, f"{root}{library}")
    (root / "bin/cargo").write_text("#!/bin/sh\ninstall -D -t target/release /prebuilt/*\n")
    (root / "bin/cargo").chmod(0o755)
    (root / "Dockerfile").write_text(f"FROM scratch\nLABEL {PREFIX}=chaos\nCOPY . /\n")
    run("docker", "build", "--quiet", "--tag", BASE_IMAGE, root)


@contextmanager
def started(folder: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    variables = {"KVORUM_BUILDER": BASE_IMAGE, "KVORUM_CHAOS_BASE": BASE_IMAGE, "KVORUM_CHAOS_IMAGE": IMAGE, "KVORUM_CHAOS_REPORTS": "my reports"}
    with subprocess.Popen([ROOT / "tests/chaos/run", "--seed=1", "--rate=200", *options], cwd=folder, env=os.environ | variables,
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


def expect(process: subprocess.Popen[str], verdict: str, code: int) -> str:
    output, _ = process.communicate(timeout=900)
    check(process.returncode == code and f"\nVerdict: {verdict}" in output, f"exit code {process.returncode}\n{output}")
    check(not container_of(process, "--all"), "the container was not removed")
    print(output.splitlines()[-1])
    return output


def container_of(process: subprocess.Popen[str], *flags: str) -> str:
    return run("docker", "ps", "--quiet", f"--filter=name=kvorum-chaos-.*-{process.pid}$", *flags)


def report_of(folder: Path, verdict: str, code: int, *options: str) -> Path:
    with started(folder, *options) as process:
        report = Path(expect(process, verdict, code).splitlines()[-2].removeprefix("Report:  "))
    check(f"<title>Chaos tests: {verdict}</title>" in report.read_text(), report.read_text())
    return report


def the_default_workloads_hold(folder: Path) -> None:
    report = report_of(folder, "HELD", 0, "--minutes", "0.2")
    links = re.findall(r'href="(.*?)"', report.read_text())
    check(links == ["register-1/index.html", "append-1/index.html"], links)
    for link in links:
        check("<h2>Faults</h2>" in (report.parent / link).read_text(), f"{link} has no faults")


def lost_writes_are_an_anomaly(folder: Path) -> None:
    options = ["--workload", "set", "--faults=transfer", "--minutes=0.25", "--inject", FLUSH_ALL_SHARDS, "--heal=true"]
    report = report_of(folder, "BROKEN", 1, *options)
    check(list(report.parent.glob("servers/**/*.log")), "the servers' logs were not saved")


def unfinished_runs_have_no_verdict_and_spare_others(folder: Path) -> None:
    with started(folder, "--minutes=30", "--faults=transfer") as other:
        wait("the other run has started", lambda: check(container_of(other), "it has no container"))
        report = report_of(folder, "NO VERDICT", 2, "--target=redis-cluster", "--faults=clock")
        check("cannot cause the fault clock" in report.read_text(), report.read_text())
        with started(folder, "--workload=unknown") as process:
            check("no workload unknown" in expect(process, "NO VERDICT", 2), "the cause is not named")
        check(container_of(other), "another run's container was stopped")
        other.terminate()
        expect(other, "NO VERDICT (interrupted)", 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kvorum")
    parser.add_argument("jepsen")
    parser.add_argument("scenarios", nargs="+", help="functions of this file")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        try:
            make_base_image(folder / "image", args.kvorum, args.jepsen)
            for scenario in args.scenarios:
                globals()[scenario](folder)
        finally:
            # The build stages inherit the label, which is unique to this process.
            run("docker", "image", "prune", "--all", "--force", f"--filter=label={PREFIX}=chaos")


if __name__ == "__main__":
    main()
