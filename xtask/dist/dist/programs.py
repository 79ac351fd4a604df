"""Checks that the binaries are statically linked and built for the target architecture."""

import struct

from .release import Release

NAMES = ["macula_ctl", "cargo-macula"]

# Magic bytes of a 64-bit little-endian ELF file.
MAGIC = b"\x7fELF\x02\x01"
# Type of the segment that names the dynamic loader.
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
    """Returns the type of each ELF program header."""
    (first,) = struct.unpack_from("<Q", content, 32)
    size, count = struct.unpack_from("<HH", content, 54)
    return [struct.unpack_from("<I", content, first + number * size)[0] for number in range(count)]
