"""The trials need root and minutes. That they find their commands, and see what is wrong, needs neither."""

import json
import re
from pathlib import Path

import pytest

import bare
from bare import mesh
from bare.commands import Failed, run, typed


def test_the_page_has_the_commands_that_the_trials_type() -> None:
    code = "".join(file.read_text() for file in Path(bare.__file__).parent.glob("*.py"))
    headings = set(re.findall(r'(?:typed\(|installed\(system, )"(.+?)"\)', code))
    assert {"Debian package", "Archive", "pip", "npm", "npx"} <= headings
    for heading in headings:
        assert typed(heading)
    assert typed("pip").splitlines()[-1].startswith("pip install")


def test_a_section_without_commands_does_not_get_those_of_the_next() -> None:
    with pytest.raises(Failed, match="has commands under `Install`"):
        typed("Install")


def test_a_command_that_fails_or_hangs_fails_the_trial() -> None:
    with pytest.raises(Failed, match="ended with 3:\nwhy"):
        run("sh", "-c", "echo why >&2; exit 3")
    with pytest.raises(Failed, match="did not end"):
        run("tail", "-f", "/dev/null", seconds=0.05)


@pytest.mark.parametrize(
    ("states", "status"), [(["alive"], "healthy"), (["alive", "suspect"], "healthy"), (["alive", "alive"], "degraded")]
)
def test_a_mesh_is_not_healthy_with_less(states: list[str], status: str) -> None:
    answers = {"members -o json": [{"state": state} for state in states], "health -o json": {"status": status}}
    with pytest.raises(Failed):
        mesh.expect_healthy(lambda words: json.dumps(answers[words]))
