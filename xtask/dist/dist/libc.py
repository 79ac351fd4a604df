"""The GNU C Library that is linked into the programs: the one that this machine has for their processor."""

import platform
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .release import Machine

LGPL = Path("/usr/share/common-licenses/LGPL-2.1")


@dataclass(frozen=True)
class Libc:
    # That of the system's source package `glibc`.
    version: str
    # Where its source code is, its notices and its licence.
    licence: str


def find(machine: Machine) -> Libc:
    package = "libc6-dev" if machine.rust == platform.machine() else f"libc6-dev-{machine.debian}-cross"
    # A package for cross-compiling is made of several source packages.
    sources = "${source:Package} (= ${source:Version}), ${Built-Using}"
    try:
        said = subprocess.check_output(["dpkg-query", "--show", "--showformat", sources, package], text=True)
        notices = Path("/usr/share/doc", package, "copyright").read_text()
    except (OSError, subprocess.CalledProcessError):
        raise SystemExit(f"error: make releases on Debian or Ubuntu, with the package {package}") from None
    version = re.findall(r"\bglibc \(= (.+?)\)", said)[0]
    source = (
        "The GNU C Library (LGPL-2.1-or-later)\n\n"
        f"Its source code is the package glibc-source {version} of {platform.freedesktop_os_release()['NAME']}.\n"
        "To link Macula with another version of the library, build Macula from its source code."
    )
    return Libc(version, "\n\n".join([source, notices.strip(), LGPL.read_text().strip()]))
