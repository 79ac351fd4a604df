"""Moves the simulation into namespaces of its own, and runs the commands that set them up."""

import os
import subprocess
import sys

# Identifies the namespaces in which the user started the program.
OUTER = "HOUSE_OUTER_NAMESPACES"


def isolate() -> None:
    """Restarts the program in new user, network and mount namespaces, unless that has already happened.

    This needs no privileges. The network has no link to the machine's, and all mounts vanish with the program.
    """
    current = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "mnt")]
    outer = os.environ.get(OUTER)
    if outer is None:
        # Debian leaves these directories out of an ordinary user's search path.
        environment = os.environ | {OUTER: " ".join(current), "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
        unshare = ["unshare", "--map-root-user", "--net", "--mount"]
        os.execvpe("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]], environment)
    if set(current) & set(outer.split()) or run("ip route show table all").strip():
        raise RuntimeError(f"the simulation is not in new namespaces; unset {OUTER}")
    # `ip netns` stores its names in /run.
    run("mount -t tmpfs none /run")


def run(line: str, *more: str) -> str:
    """Runs the words of `line` followed by `more`, which may contain spaces. Returns the output."""
    words = [*line.split(), *more]
    result = subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if result.returncode:
        raise RuntimeError(f"`{' '.join(words)}` failed: {result.stderr.strip()}")
    return result.stdout
