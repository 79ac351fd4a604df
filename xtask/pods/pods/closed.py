"""Scenarios with closed meshes."""

import re
from pathlib import Path

from .cluster import SEARCH, Cluster
from .compose import run_container
from .mesh import Mesh
from .pod import Pod
from .release import ROOT
from .scenarios import lose_volume
from .system import expect, run, until

TICKET = {"ticket": {"secretName": "macula-ticket"}}


def tickets(cluster: Cluster, mesh: Mesh) -> None:
    """Pod 0 closes the mesh. Its ticket admits pods after it moves; another pod's ticket readmits it after
    data loss.
    """
    cluster.apply({})
    mesh.check("installed")
    cluster.pods[0].run("mesh", "create", "home")
    invite(cluster, cluster.pods[0])
    cluster.apply(TICKET)
    until(lambda: cluster.pods[0].run("mesh", "close"))
    mesh.check("closed")
    expect_closed(cluster)
    cluster.apply(TICKET | {"replicaCount": 4})
    mesh.check("scaled to 4")
    lose_volume(cluster, 1)
    mesh.check("pod 1 lost its volume")

    lose_volume(cluster, 0, is_awaited=False)
    until(lambda: expect(cluster.machine.incidents, "pod 0 runs without a certificate"))
    invite(cluster, cluster.pods[1])
    cluster.wait_until_ready()
    others = [incident for incident in cluster.machine.incidents if not incident.startswith("macula-0: ended")]
    cluster.machine.incidents[:] = others
    mesh.check("pod 0 lost its volume, and got a new ticket")
    for pod in cluster.pods:
        expect("could not use the ticket" not in pod.log.read_text(), f"{pod.name} failed to reach an issuer")


def invite(cluster: Cluster, issuer: Pod) -> None:
    ticket = issuer.run("invite", "--authority", "--count", "100", "--expires", "365d")
    cluster.secret("macula-ticket", {"ticket": ticket})


def invited(cluster: Cluster, _: Mesh) -> None:
    """The pods join the closed mesh of a node outside the cluster."""
    outside = run_container(cluster.machine, "outside", {"command": ["start"], "volumes": ["outside:/data"]})
    until(lambda: outside.run("mesh", "create", "home"))
    cluster.secret("macula-ticket", {"ticket": outside.run("invite", "--count", "4")})
    mesh = Mesh(cluster.machine, lambda: [*cluster.pods, outside])
    cluster.apply(TICKET)
    outside.run("log", "list")
    mesh.check("installed")
    expect_closed(cluster)
    lose_volume(cluster, 0)
    mesh.check("pod 0 lost its volume")


def certificates(cluster: Cluster, mesh: Mesh) -> None:
    """Keys and certificates come from a secret, so a pod that loses its volume keeps its id."""
    cluster.secret("macula-certificates", certify(cluster.machine.folder / "authority"))
    cluster.apply({"certificates": {"secretName": "macula-certificates"}})
    mesh.check("installed")
    expect_closed(cluster)
    ids = mesh.ids()
    lose_volume(cluster, 0)
    mesh.check("pod 0 lost its volume")
    expect(mesh.ids() == ids, "a node's id changed")


def certify(folder: Path) -> dict[str, str]:
    """Generates the Secret's files with the commands from docs/how-to/run-on-kubernetes.md."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/how-to/run-on-kubernetes.md").read_text(), re.DOTALL)
    [commands] = [block for block in blocks if "openssl" in block]
    folder.mkdir()
    run("env", "--chdir", folder, "sh", "-ec", commands.split("kubectl")[0])
    return {file.name: file.read_text() for file in (folder / "secret").iterdir()}


def expect_closed(cluster: Cluster) -> None:
    service = {"command": ["start", "--join", "macula-nodes.home.svc"], "volumes": ["stranger:/data"]}
    outsider = run_container(cluster.machine, "stranger", service, SEARCH)
    until(lambda: expect("configured authority" in outsider.refusal("health", "--ready"), "the outsider was admitted"))
    outsider.delete()
    outsider.wait_until_gone()
