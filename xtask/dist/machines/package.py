"""Finds the Debian package, or makes one from a program that is already built."""

import platform
import time
from pathlib import Path

from bare.commands import ROOT, Failed, run
from dist import debian
from dist.__main__ import version_of
from dist.release import MACHINES, Release


def find(path: Path) -> Path:
    """Returns `path`, or the package in that directory."""
    found = [path] if path.is_file() else sorted(path.glob("macula_*.deb"))
    if not found:
        raise Failed(f"{path} has no package: run `cargo xtask dist`, or pass --package or --binary")
    return found[-1]


def make(binary: Path, folder: Path) -> Path:
    """Packages `binary` in `folder`. Unlike a release, the result has no licence texts."""
    program = folder / "macula_ctl"
    run("strip", "-o", program, binary)
    (folder / "completions").mkdir()
    for shell in debian.COMPLETIONS:
        (folder / "completions" / shell).write_text(run(program, "completions", shell))
    run(program, "man", folder / "man")
    machine = next(machine for machine in MACHINES.values() if machine.kernel == platform.machine())
    name, content = debian.build(Release(version_of(ROOT), machine, int(time.time()), folder, ROOT, b"", libc="2"))
    (folder / name).write_bytes(content)
    return folder / name
