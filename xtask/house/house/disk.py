"""A small file system that can be filled. It belongs to the simulation, so it outlives the node's process."""

import os
import shutil
import subprocess
from pathlib import Path

SIZE_MIB = 256


class Disk:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.data = path / "data"
        self.filler = path / "filler"
        path.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SIZE_MIB}m", "none", path], check=True)

    def fill(self) -> None:
        """Takes all free space. The caller repeats this to take the space that the node frees."""
        with self.filler.open("ab") as filler:
            while free_bytes := shutil.disk_usage(self.path).free:
                try:
                    os.posix_fallocate(filler.fileno(), self.filler.stat().st_size, free_bytes)
                except OSError:
                    # The node has just taken some of the space, and the next call takes the rest.
                    return

    def free(self) -> None:
        self.filler.unlink(missing_ok=True)

    def save(self, target: Path) -> None:
        """Copies the node's data to a directory that remains after the simulation."""
        if self.data.exists():
            shutil.copytree(self.data, target)
