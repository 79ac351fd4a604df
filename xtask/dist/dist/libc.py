"""Finds the version and licence of the glibc that is statically linked into the binaries."""

import platform
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .release import Machine

LGPL = Path("/usr/share/common-licenses/LGPL-2.1")


@dataclass(frozen=True)
class Libc:
    # Version of the distribution's `glibc` source package.
    version: str
    # Source location, copyright notices and licence text.
    licence: str


def find(machine: Machine) -> Libc:
    package = "libc6-dev" if machine.debian == host_architecture() else f"libc6-dev-{machine.debian}-cross"
    # Cross-compilation packages name their glibc source in `Built-Using`.
    sources = "${source:Package} (= ${source:Version}), ${Built-Using}"
    try:
        output = subprocess.check_output(["dpkg-query", "--show", "--showformat", sources, package], text=True)
        notices = Path("/usr/share/doc", package, "copyright").read_text()
    except (OSError, subprocess.CalledProcessError):
        raise SystemExit(
            f"error: releases must be built on Debian or Ubuntu with the package {package} installed"
        ) from None
    version = re.findall(r"\bglibc \(= (.+?)\)", output)[0]
    source = (
        "The GNU C Library (LGPL-2.1-or-later)\n\n"
        f"Its source code is the package glibc-source {version} of {platform.freedesktop_os_release()['NAME']}.\n"
        "To link Macula with another version of the library, build Macula from its source code."
    )
    return Libc(version, "\n\n".join([source, notices.strip(), LGPL.read_text().strip()]))


def host_architecture() -> str:
    """Returns Debian's name for this system, which is `armhf` for 32-bit programs even on a 64-bit kernel."""
    try:
        return subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    except OSError:
        raise SystemExit("error: releases must be built on Debian or Ubuntu") from None
