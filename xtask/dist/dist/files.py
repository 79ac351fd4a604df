"""Reproducible tar archives."""

import gzip
import io
import tarfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import PurePosixPath


@dataclass(frozen=True)
class File:
    # Relative path, without a leading slash.
    path: str
    content: bytes
    mode: int = 0o644


@dataclass(frozen=True)
class Folder:
    """An explicit directory entry, needed if the directory is empty or not owned by root."""

    path: str
    mode: int = 0o755
    owner: int = 0


def program(path: str, content: bytes) -> File:
    return File(path, content, 0o755)


def tar(entries: Iterable[File | Folder], time: int, prefix: str = "") -> bytes:
    """Returns a tar archive of the entries and their parent directories."""
    buffer = io.BytesIO()
    known: set[str] = set()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:

        def add(path: str, mode: int, owner: int, content: bytes | None) -> None:
            info = tarfile.TarInfo(prefix + path)
            info.mode, info.mtime, info.uid, info.gid = mode, time, owner, 0
            if content is None:
                info.type = tarfile.DIRTYPE
                archive.addfile(info)
            else:
                info.size = len(content)
                archive.addfile(info, io.BytesIO(content))
            known.add(path)

        for entry in entries:
            for folder in reversed(PurePosixPath(entry.path).parents):
                if str(folder) != "." and str(folder) not in known:
                    add(str(folder), 0o755, 0, None)
            if isinstance(entry, File):
                add(entry.path, entry.mode, 0, entry.content)
            else:
                add(entry.path, entry.mode, entry.owner, None)
    return buffer.getvalue()


def compressed(content: bytes) -> bytes:
    return gzip.compress(content, mtime=0)
