"""Builds the portable tar archive."""

from .files import File, compressed, program, tar
from .release import Release


def build(release: Release) -> tuple[str, bytes]:
    name = f"macula-{release.version}-linux-{release.machine.name}"
    files = [
        program("macula_ctl", release.program("macula_ctl")),
        program("cargo-macula", release.program("cargo-macula")),
        File("LICENSE", release.text("LICENSE")),
        File("LICENCES.txt", release.licences),
        File("CHANGELOG.md", release.text("CHANGELOG.md")),
    ]
    for kind in ["completions", "man"]:
        files += [
            File(f"{kind}/{file.name}", file.read_bytes()) for file in sorted((release.programs / kind).iterdir())
        ]
    return f"{name}.tar.gz", compressed(tar(files, release.time, prefix=f"{name}/"))
