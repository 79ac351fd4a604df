"""Builds the Debian package: binary, systemd service and its user, shell completions and man pages."""

import hashlib
import os
import textwrap
from email.utils import formatdate, parseaddr

from .files import File, compressed, program, tar
from .release import DESCRIPTION, SUMMARY, Release

# Install path of each shell's completion script.
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/macula_ctl",
    "fish": "usr/share/fish/vendor_completions.d/macula_ctl.fish",
    "zsh": "usr/share/zsh/vendor-completions/_macula_ctl",
}
SCRIPTS = ["postinst", "prerm", "postrm"]


def build(release: Release) -> tuple[str, bytes]:
    debian = release.root / "xtask/dist/debian"
    files = [
        File("etc/macula/macula.toml", (debian / "macula.toml").read_bytes()),
        program("usr/bin/macula_ctl", release.program("macula_ctl")),
        File("usr/lib/systemd/system/macula.service", (debian / "macula.service").read_bytes()),
        File("usr/share/doc/macula/LICENCES.txt.gz", compressed(release.licences)),
        File("usr/share/doc/macula/NEWS.gz", compressed(release.text("CHANGELOG.md"))),
        File("usr/share/doc/macula/changelog.gz", compressed(changelog(release).encode())),
        File("usr/share/doc/macula/copyright", (debian / "copyright").read_bytes()),
        program("usr/share/macula/discovery.py", (debian / "discovery.py").read_bytes()),
        program("usr/share/macula/upgrade-sites", (debian / "upgrade-sites").read_bytes()),
    ]
    files += [
        File(path, (release.programs / "completions" / shell).read_bytes()) for shell, path in COMPLETIONS.items()
    ]
    pages = sorted((release.programs / "man").iterdir())
    files += [File(f"usr/share/man/man1/{page.name}.gz", compressed(page.read_bytes())) for page in pages]
    # Error messages and help texts name these pages.
    manual = sorted(page.relative_to(release.root).as_posix() for page in (release.root / "docs").glob("**/*.md"))
    files += [File(f"usr/share/doc/macula/{page}", release.text(page)) for page in manual]
    size = sum(len(file.content) for file in files)
    control = [File("control", fields(release, size).encode()), File("conffiles", b"/etc/macula/macula.toml\n")]
    control.append(File("md5sums", "".join(map(checksum, files)).encode()))
    control += [program(script, (debian / script).read_bytes()) for script in SCRIPTS]
    parts = [
        ("debian-binary", b"2.0\n"),
        ("control.tar.gz", compressed(tar(control, release.time, prefix="./"))),
        ("data.tar.gz", compressed(tar(files, release.time, prefix="./"))),
    ]
    package = b"!<arch>\n" + b"".join(member(name, content, release.time) for name, content in parts)
    return f"macula_{release.version}_{release.machine.debian}.deb", package


def fields(release: Release, size: int) -> str:
    description = textwrap.fill(DESCRIPTION, 79, initial_indent=" ", subsequent_indent=" ")
    return f"""\
Package: macula
Version: {release.version}
Architecture: {release.machine.debian}
Maintainer: {maintainer()}
Section: net
Priority: optional
Installed-Size: {-(-size // 1024)}
Depends: passwd
Suggests: mosquitto-clients, python3
Built-Using: glibc (= {release.libc})
Description: {SUMMARY}
{description}
"""


def changelog(release: Release) -> str:
    return f"""\
macula ({release.version}) stable; urgency=medium

  * See NEWS.gz.

 -- {maintainer()}  {formatdate(release.time).replace("-0000", "+0000")}
"""


def maintainer() -> str:
    """Returns the maintainer from `DEBFULLNAME` and `DEBEMAIL`. The required address defaults to a reserved
    domain.
    """
    name, address = parseaddr(os.environ.get("DEBEMAIL", ""))
    name = os.environ.get("DEBFULLNAME") or name or "The Macula authors"
    return f"{name} <{address or 'nobody@macula.invalid'}>"


def checksum(file: File) -> str:
    """Returns a file's line in `md5sums`, which `dpkg --verify` checks."""
    return f"{hashlib.md5(file.content, usedforsecurity=False).hexdigest()}  {file.path}\n"


def member(name: str, content: bytes, time: int) -> bytes:
    """Encodes one member of an `ar` archive, the container format of Debian packages."""
    header = f"{name:<16}{time:<12}{0:<6}{0:<6}{'100644':<8}{len(content):<10}`\n"
    return header.encode() + content + b"\n" * (len(content) % 2)
