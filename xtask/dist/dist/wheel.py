"""Builds a Python wheel that bundles the binary, for `pip install macula-ctl`."""

import base64
import hashlib
import io
import time
import zipfile

from .files import File, program
from .release import DESCRIPTION, SUMMARY, Release

# The binary is static, so it runs on both glibc and musl systems. Wheel names require the tags in sorted
# order.
SYSTEMS = ["manylinux2014", "manylinux_2_17", "musllinux_1_1"]


def build(release: Release) -> tuple[str, bytes]:
    name = f"macula_ctl-{release.version}"
    platforms = [f"{system}_{release.machine.kernel}" for system in SYSTEMS]
    info = f"{name}.dist-info"
    metadata = (
        f"Metadata-Version: 2.4\nName: macula-ctl\nVersion: {release.version}\nSummary: {SUMMARY}\n"
        f"License-Expression: Apache-2.0\nLicense-File: LICENSE\nLicense-File: LICENCES.txt\n"
        f"Description-Content-Type: text/markdown\n\n{DESCRIPTION}\n\n`macula_ctl start` runs a node.\n"
    )
    kind = "Wheel-Version: 1.0\nGenerator: macula-dist\nRoot-Is-Purelib: false\n"
    kind += "".join(f"Tag: py3-none-{platform}\n" for platform in platforms)
    files = [
        program(f"{name}.data/scripts/macula_ctl", release.program("macula_ctl")),
        File(f"{info}/METADATA", metadata.encode()),
        File(f"{info}/WHEEL", kind.encode()),
        File(f"{info}/licenses/LICENSE", release.text("LICENSE")),
        File(f"{info}/licenses/LICENCES.txt", release.licences),
    ]
    record = "".join(f"{file.path},sha256={checksum(file.content)},{len(file.content)}\n" for file in files)
    files.append(File(f"{info}/RECORD", f"{record}{info}/RECORD,,\n".encode()))
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for file in files:
            entry = zipfile.ZipInfo(file.path, time.gmtime(release.time)[:6])
            entry.compress_type = zipfile.ZIP_DEFLATED
            entry.external_attr = (0o100000 | file.mode) << 16
            archive.writestr(entry, file.content)
    return f"{name}-py3-none-{'.'.join(platforms)}.whl", buffer.getvalue()


def checksum(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
