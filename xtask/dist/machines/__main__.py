"""`python -m machines`: see `cargo xtask machines`."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from bare.commands import Failed

from . import package
from .base import base_system
from .stories import STORIES
from .world import World, prepare_namespaces

# Each program that the host needs, with its Debian package.
PROGRAMS = {
    "debootstrap": "debootstrap",
    "systemd-nspawn": "systemd-container",
    "ip": "iproute2",
    "nft": "nftables",
    "sysctl": "procps",
    "strip": "binutils",
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="machines", description="Follow the manual on machines with systemd.")
    parser.add_argument("stories", nargs="*", help=f"any of {', '.join(STORIES)}; by default all")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--package", type=Path, help="the package, or its directory")
    source.add_argument("--binary", type=Path, help="a macula_ctl to package")
    parser.add_argument("--cache", type=Path, required=True, help="directory for the base system and the disks")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if os.geteuid() != 0:
        raise Failed("booting the machines needs root: run the task with sudo")
    if missing := [name for program, name in PROGRAMS.items() if not shutil.which(program)]:
        raise Failed(f"programs are missing: run `apt install {' '.join(missing)}`")
    if options.package:
        options.package = package.find(options.package)
    base = base_system(options.cache)
    if not options.isolated:
        # Only building the base system needs the host's network.
        again = [sys.executable, "-u", "-m", "machines", "--isolated", *sys.argv[1:]]
        return subprocess.run(["unshare", "--net", "--mount", *again]).returncode

    prepare_namespaces()
    with tempfile.TemporaryDirectory(dir=options.cache) as folder:
        deb = options.package or package.make(options.binary, Path(folder))
        outcomes = {name: tell(name, base, deb, Path(folder, name)) for name in options.stories or STORIES}
    print()
    for name, seconds in outcomes.items():
        print(f"{name:8} {'FAILED' if seconds is None else f'passed in {seconds:.0f} s'}")
    return 1 if None in outcomes.values() else 0


def tell(story: str, base: Path, deb: Path, folder: Path) -> float | None:
    """Runs a story on new machines. Returns its duration, or `None` after printing why it has failed."""
    folder.mkdir()
    start = time.monotonic()
    with closing(World(base, deb, folder)) as world:
        try:
            STORIES[story](world)
        except Failed as failure:
            print(f"\nerror: {failure}")
            for machine in world.added:
                with suppress(Failed):
                    print(f"\n{machine.name}:\n{machine.shell('journalctl --unit macula --lines 20 --output cat')}")
            return None
    return time.monotonic() - start


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failed as failure:
        sys.exit(f"error: {failure}")
