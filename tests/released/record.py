#!/usr/bin/env python3
"""Records everything that later versions are tested against, with the binary of a release.

Needs redis-cli 7, GNU tar and the loopback ports 28100 to 28499.
"""

import argparse
import os
import re
import subprocess
import tempfile
from pathlib import Path

from recorders import archive, directories, link, old_levels, playground
from recorders.release import FIXTURES, Release

ROOT = FIXTURES.parents[1]


def corpus(release: Release, _: Path) -> None:
    # With `--workspace`, it shares its dependencies with the build of the tests.
    subprocess.run(["cargo", "build", "--workspace", "--bin", "kvorum-corpus"], cwd=ROOT, check=True)
    recorder = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/kvorum-corpus"
    subprocess.run([recorder, release.binary, f"tests/corpus/level-{release.level}"], cwd=ROOT, check=True)


def interfaces(release: Release, _: Path) -> None:
    variables = {**os.environ, "KVORUM_BIN": str(release.binary), "KVORUM_RECORD": release.commit}
    test = ["cargo", "test", "--workspace", "--test", "e2e", "nothing_that_the_previous_release_offered"]
    subprocess.run(test, cwd=ROOT, env=variables, check=True)


def chart(release: Release, _: Path) -> None:
    output = release.fixture("-chart.tar.gz")
    subprocess.run(["git", "archive", "-o", output, f"{release.commit}:deploy/helm", "kvorum"], cwd=ROOT, check=True)


PARTS = {
    "interfaces": interfaces,
    "corpus": corpus,
    "directories": directories.record,
    "playground": playground.record,
    "archive": archive.record,
    "link": link.record,
    "chart": chart,
}
# These are recorded only with --only.
SPECIAL_PARTS = {"old-levels": old_levels.record}


def release_of(binary: Path) -> Release:
    version = subprocess.check_output([binary, "--version"], text=True)
    found = re.fullmatch(r"kvorum (\d+)\.(\d+)\.\d+ \(([0-9a-f]{7})\)\n", version)
    if not found:
        raise SystemExit(f"{binary} does not name its version and commit: {version}")
    major, minor, commit = found.groups()
    return Release(binary=binary, commit=commit, level=100 * int(major) + int(minor))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the released binary")
    parser.add_argument("--only", choices=PARTS | SPECIAL_PARTS, nargs="+", default=list(PARTS), help="record only these parts")
    arguments = parser.parse_args()
    release = release_of(arguments.binary.resolve())
    for part in arguments.only:
        print(f"recording the {part} of {release.commit}", flush=True)
        with tempfile.TemporaryDirectory() as directory:
            (PARTS | SPECIAL_PARTS)[part](release, Path(directory))


if __name__ == "__main__":
    main()
