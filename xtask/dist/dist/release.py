"""Release metadata and supported architectures."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Machine:
    """A CPU architecture, as identified by Rust, Debian, Node.js and ELF."""

    rust: str
    debian: str
    node: str
    elf: int


MACHINES = {
    "x86_64": Machine("x86_64", "amd64", "x64", 62),
    "aarch64": Machine("aarch64", "arm64", "arm64", 183),
}

SUMMARY = "Runs and manages the nodes of a Macula mesh"
DESCRIPTION = (
    "A peer-to-peer mesh for edge applications and devices. It provides discovery, publish/subscribe, RPC and "
    "coordination over one encrypted UDP port, without a broker."
)


@dataclass(frozen=True)
class Release:
    version: str
    machine: Machine
    # Modification time of all files, in seconds since the Unix epoch.
    time: int
    # A folder with `macula_ctl`, `cargo-macula`, `man/` and `completions/`.
    programs: Path
    # Root of the repository.
    root: Path
    # Licence texts of all compiled-in code.
    licences: bytes
    # Version of the linked `glibc` source package. Only the Debian package uses it.
    libc: str = ""

    def program(self, name: str) -> bytes:
        return (self.programs / name).read_bytes()

    def text(self, path: str) -> bytes:
        return (self.root / path).read_bytes()
