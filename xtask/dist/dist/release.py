"""Release metadata and supported architectures."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Machine:
    """A CPU architecture, with its name in each kind of package."""

    name: str
    # Rust's target triple.
    triple: str
    debian: str
    node: str
    # The kernel's name, as `uname -m` prints it. Wheels use it.
    kernel: str
    # Architecture and optional variant of a container image.
    image: str
    # ELF's `e_machine`.
    elf: int
    bits: int


MACHINES = {
    machine.name: machine
    for machine in [
        Machine("x86_64", "x86_64-unknown-linux-gnu", "amd64", "x64", "x86_64", "amd64", 62, 64),
        Machine("aarch64", "aarch64-unknown-linux-gnu", "arm64", "arm64", "aarch64", "arm64", 183, 64),
        Machine("armv7", "armv7-unknown-linux-gnueabihf", "armhf", "arm", "armv7l", "arm/v7", 40, 32),
    ]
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
