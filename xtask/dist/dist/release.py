"""What is packed, and for which machines."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Machine:
    """One kind of processor, as each world calls it."""

    rust: str
    debian: str
    node: str
    elf: int


MACHINES = {
    "x86_64": Machine("x86_64", "amd64", "x64", 62),
    "aarch64": Machine("aarch64", "arm64", "arm64", 183),
}

SUMMARY = "Runs a node of a Macula mesh, and talks to running ones"
DESCRIPTION = (
    "Applications and devices at the edge find each other, publish and subscribe, call each other and coordinate, "
    "over one encrypted UDP port, with no broker."
)


@dataclass(frozen=True)
class Release:
    version: str
    machine: Machine
    # When all files were changed, in seconds since 1970.
    time: int
    # A folder with `macula_ctl`, `cargo-macula`, `man/` and `completions/`.
    programs: Path
    # The repository.
    root: Path
    # The licences of all that is compiled in.
    licences: bytes
    # The version of the source package `glibc` that is compiled in. Only the Debian package needs it.
    libc: str = ""

    def program(self, name: str) -> bytes:
        return (self.programs / name).read_bytes()

    def text(self, path: str) -> bytes:
        return (self.root / path).read_bytes()
