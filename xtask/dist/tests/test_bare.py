"""Unit tests of the trials' command extraction and failure detection. Unlike the trials, they need no root."""

import json
import re
from pathlib import Path

import pytest

import bare
from bare import mesh
from bare.commands import Failed, documented_commands, run


def test_install_guide_has_commands_for_every_trial() -> None:
    code = "".join(file.read_text() for file in Path(bare.__file__).parent.glob("*.py"))
    headings = set(re.findall(r'(?:documented_commands\(|installed\(system, )"(.+?)"\)', code))
    assert {"Debian package", "Archive", "pip", "npm", "npx"} <= headings
    for heading in headings:
        assert documented_commands(heading)
    assert documented_commands("pip").splitlines()[-1].startswith("pip install")


def test_section_without_commands_is_an_error() -> None:
    with pytest.raises(Failed, match="has commands under `Install`"):
        documented_commands("Install")


def test_a_command_that_fails_or_hangs_fails_the_trial() -> None:
    with pytest.raises(Failed, match="exited with status 3:\nwhy"):
        run("sh", "-c", "echo why >&2; exit 3")
    with pytest.raises(Failed, match="timed out"):
        run("tail", "-f", "/dev/null", seconds=0.05)


@pytest.mark.parametrize(
    ("states", "status"), [(["alive"], "healthy"), (["alive", "suspect"], "healthy"), (["alive", "alive"], "degraded")]
)
def test_incomplete_or_degraded_mesh_fails_the_check(states: list[str], status: str) -> None:
    answers = {"members -o json": [{"state": state} for state in states], "health -o json": {"status": status}}
    with pytest.raises(Failed):
        mesh.expect_healthy(lambda words: json.dumps(answers[words]))
