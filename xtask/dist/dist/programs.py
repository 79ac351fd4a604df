"""Whether the programs are what the packages promise: for their kind of processor, and without libraries."""

import struct

from .release import Release

NAMES = ["macula_ctl", "cargo-macula"]

# ELF, with 64 bits, the least significant byte first.
MAGIC = b"\x7fELF\x02\x01"
# The kind of segment that names the loader of shared libraries.
PT_INTERP = 3


def check(release: Release) -> None:
    for name in NAMES:
        content = release.program(name)
        if not content.startswith(MAGIC) or struct.unpack_from("<H", content, 18) != (release.machine.elf,):
            raise SystemExit(f"error: {name} is not a program for Linux on {release.machine.rust}")
        if PT_INTERP in segments(content):
            raise SystemExit(
                f"error: {name} needs shared libraries: build it with `-C target-feature=+crt-static`; "
                "if RUSTFLAGS is set, that option must be in it"
            )


def segments(content: bytes) -> list[int]:
    """The kind of each."""
    (first,) = struct.unpack_from("<Q", content, 32)
    size, count = struct.unpack_from("<HH", content, 54)
    return [struct.unpack_from("<I", content, first + number * size)[0] for number in range(count)]
