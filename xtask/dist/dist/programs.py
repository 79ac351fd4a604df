"""Checks that the binaries are statically linked and built for the target architecture."""

import struct

from .release import Release

NAMES = ["macula_ctl", "cargo-macula"]

# Magic bytes of a little-endian ELF file, by the size of its addresses.
MAGIC = {32: b"\x7fELF\x01\x01", 64: b"\x7fELF\x02\x01"}
# Position of `e_phoff`, `e_phentsize` and `e_phnum` in the ELF header.
HEADER = {32: "<28xI10xHH", 64: "<32xQ14xHH"}
# Type of the segment that names the dynamic loader.
PT_INTERP = 3


def check(release: Release) -> None:
    machine = release.machine
    for name in NAMES:
        content = release.program(name)
        if not content.startswith(MAGIC[machine.bits]) or struct.unpack_from("<H", content, 18) != (machine.elf,):
            raise SystemExit(f"error: {name} is not a program for Linux on {machine.name}")
        if PT_INTERP in segments(content, machine.bits):
            raise SystemExit(
                f"error: {name} needs shared libraries: build it with `-C target-feature=+crt-static`; "
                "if RUSTFLAGS is set, that option must be in it"
            )


def segments(content: bytes, bits: int) -> list[int]:
    """Returns the type of each ELF program header."""
    first, size, count = struct.unpack_from(HEADER[bits], content)
    return [struct.unpack_from("<I", content, first + number * size)[0] for number in range(count)]
