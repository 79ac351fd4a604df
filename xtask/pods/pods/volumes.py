"""Populates volumes and sets their ownership like the kubelet."""

import os
import shutil
import tempfile
from pathlib import Path


def project(folder: Path, files: dict[str, str], mode: int, group: int) -> None:
    """Writes a ConfigMap or Secret. Files are symlinks through `..data`, so updates are atomic."""
    folder.mkdir(exist_ok=True)
    version = Path(tempfile.mkdtemp(prefix="..", dir=folder))
    version.chmod(0o755)
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(mode | 0o440)
        os.chown(version / name, -1, group)
    (folder / "..next").symlink_to(version.name)
    (folder / "..next").replace(folder / "..data")
    for entry in folder.iterdir():
        if not entry.is_symlink() and entry != version:
            shutil.rmtree(entry)
        elif not entry.exists():
            entry.unlink()
    for name in files:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")


def give_to_group(folder: Path, group: int, policy: str) -> None:
    """Applies `fsGroup` to a claim, as the kubelet does on every mount."""
    top = folder.stat()
    if policy == "OnRootMismatch" and top.st_gid == group and top.st_mode & 0o2770 == 0o2770:
        return
    for path in [folder, *folder.rglob("*")]:
        if not path.is_symlink():
            os.chown(path, -1, group)
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
