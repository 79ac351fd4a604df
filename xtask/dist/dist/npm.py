"""Builds an npm package that bundles the binary, for `npx macula-ctl start`."""

import json

from .files import File, compressed, program, tar
from .release import DESCRIPTION, SUMMARY, Release


def build(release: Release) -> tuple[str, bytes]:
    manifest = {
        "name": "macula-ctl",
        "version": release.version,
        "description": SUMMARY,
        "license": "Apache-2.0",
        # `npx` runs the command that has the same name as the package.
        "bin": {"macula-ctl": "bin/macula_ctl", "macula_ctl": "bin/macula_ctl"},
        "os": ["linux"],
        "cpu": [release.machine.node],
    }
    readme = f"# macula-ctl\n\n{DESCRIPTION}\n\n`macula_ctl start` runs a node.\n"
    files = [
        File("package.json", json.dumps(manifest, indent=2).encode()),
        File("README.md", readme.encode()),
        File("LICENSE", release.text("LICENSE")),
        File("LICENCES.txt", release.licences),
        program("bin/macula_ctl", release.program("macula_ctl")),
    ]
    name = f"macula-ctl-{release.version}-{release.machine.node}.tgz"
    return name, compressed(tar(files, release.time, prefix="package/"))
