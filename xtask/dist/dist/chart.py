"""Packages the Helm chart, for `helm install NAME FILE`."""

from .files import File, compressed, tar
from .release import Release


def build(release: Release) -> tuple[str, bytes]:
    folder = release.root / "xtask/dist/chart"
    files = [
        File(str(file.relative_to(folder)), file.read_bytes()) for file in sorted(folder.rglob("*")) if file.is_file()
    ]
    return f"macula-{release.version}.tgz", compressed(tar(files, release.time, prefix="macula/"))
