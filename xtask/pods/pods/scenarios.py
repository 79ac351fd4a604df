"""Scenarios with an open mesh."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from .cluster import Cluster
from .mesh import Mesh
from .pod import Pod
from .system import expect, until

# A user id from the range that OpenShift assigns to a namespace.
ASSIGNED_ID = 1_000_680_000


def start(cluster: Cluster, mesh: Mesh) -> None:
    """Three pods start together, are all deleted, and return with new addresses."""
    cluster.apply({})
    mesh.check("installed")
    pod, ids = cluster.pods[0], mesh.ids()
    why = pod.refusal("debug", "bundle", "../tmp/bundle")
    expect("Read-only file system" in why, why)
    cluster.delete(0, 1, 2)
    cluster.create_missing()
    mesh.check("all deleted at once")
    cluster.pods[1].crash()
    mesh.check("a container killed")
    expect(mesh.ids() == ids, "a node's id changed")
    warnings = [line for pod in cluster.pods for line in pod.log.read_text().splitlines() if "other users can" in line]
    expect(not warnings, f"{warnings}")


def specified(cluster: Cluster, mesh: Mesh) -> None:
    """The chart works with a load balancer, an IPv4-only address and a duration without a unit."""
    cluster.apply(
        {
            "replicaCount": 3,
            "image": {"repository": "macula/macula", "tag": "1.0.0"},
            "service": {"type": "LoadBalancer", "port": 4000},
            "config": {
                "node": {"address": "0.0.0.0:4000"},
                "membership": {"protocol_period": 1000},
                "routing": {"k": 20},
            },
        }
    )
    mesh.check("installed")
    expect("0.0.0.0:4000" in cluster.pods[0].run("config", "get", "node.address"), "the address was not applied")


def scale(cluster: Cluster, mesh: Mesh) -> None:
    """The set scales to 3, 5, 3 and 5 pods. The first three remain the voters, even when one crashes."""
    cluster.apply({})
    mesh.check("installed")
    first = cluster.pods
    with mesh.in_use():
        cluster.apply({"replicaCount": 5})
    mesh.check("scaled to 5")
    for pod in first[:2]:
        pod.crash()
        mesh.check(f"{pod.name} killed")
    with mesh.in_use():
        cluster.apply({"replicaCount": 3})
        until(mesh.expect_group)
    mesh.check("scaled to 3")
    cluster.apply({"replicaCount": 5})
    mesh.check("scaled to 5, with the old volumes")
    expect(cluster.pods[:3] == first, "pods were restarted")


def many(cluster: Cluster, mesh: Mesh) -> None:
    """Seven pods start at once, and four of them stop at once."""
    cluster.apply({"replicaCount": 7})
    mesh.check("installed")
    cluster.apply({"replicaCount": 3})
    mesh.check("scaled to 3")


def single(cluster: Cluster, mesh: Mesh) -> None:
    """One pod scales to three before the group is used. Two voters are then removed, scaled away and added
    back.
    """
    cluster.apply({"replicaCount": 1})
    cluster.apply({"replicaCount": 3})
    mesh.check("installed with 1, scaled to 3")
    for name in ("macula-2", "macula-1"):
        until(partial(cluster.pods[0].run, "raft", "remove", name))
    cluster.apply({"replicaCount": 1})
    mesh.check("scaled to 1")
    cluster.apply({"replicaCount": 3})
    for name in ("macula-1", "macula-2"):
        until(partial(cluster.pods[0].run, "raft", "add", name))
    mesh.check("scaled to 3, with the old volumes")


def roll(cluster: Cluster, mesh: Mesh) -> None:
    """A configuration change restarts the pods one at a time while a log is in use."""
    cluster.apply({})
    mesh.check("installed")
    ids, before = mesh.ids(), cluster.pods
    with mesh.in_use():
        cluster.apply({"config": {"routing": {"k": 12}}})
    mesh.check("rolled")
    expect(mesh.ids() == ids, "a node's id changed")
    for pod in cluster.pods:
        expect(pod not in before and "12" in pod.run("config", "get", "routing.k"), f"{pod.name} was not updated")


def mistake(cluster: Cluster, mesh: Mesh) -> None:
    """A rollout with an invalid value stops at its first pod. Another pod that is killed meanwhile still
    restarts.
    """
    cluster.apply({})
    mesh.check("installed")
    cluster.submit({"config": {"routing": {"k": 100}}})
    cluster.delete(2)
    cluster.create_missing()
    until(lambda: expect("from 1 to 64" in cluster.pods[2].log.read_text(), "pod 2 did not log the error"))
    cluster.pods[0].crash()
    until(partial(cluster.pods[0].run, "log", "list"))
    cluster.apply({})
    others = [incident for incident in cluster.machine.incidents if incident != "macula-2: ended with exit code 2"]
    cluster.machine.incidents[:] = others
    mesh.check("rolled back")


def assigned(cluster: Cluster, mesh: Mesh) -> None:
    """The pods run as a user that is not defined in the image, and scale to zero and back."""
    values = {"podSecurityContext": dict.fromkeys(["runAsUser", "runAsGroup", "fsGroup"], ASSIGNED_ID)}
    cluster.apply(values)
    mesh.check("installed")
    key = cluster.machine.claim("data-macula-0") / "node/node.key"
    expect(key.stat().st_uid == ASSIGNED_ID, "the node runs as the wrong user")
    cluster.apply(values | {"replicaCount": 0})
    cluster.apply(values)
    mesh.check("scaled to 0 and 3")


def blocked(cluster: Cluster, mesh: Mesh) -> None:
    """Isolated pods become ready on their own, and form one mesh once the network is restored."""
    cluster.apply({}, is_awaited=False)
    for pod in cluster.pods:
        pod.sandbox.isolate(True)
    cluster.wait_until_ready()
    for pod in cluster.pods:
        expect(len(pod.query("members")) == 1, f"{pod.name} reached another pod despite isolation")
    for pod in cluster.pods:
        pod.sandbox.isolate(False)
    mesh.check("network restored")


def lose(cluster: Cluster, mesh: Mesh) -> None:
    """Pod 0 loses its volume, first while the others are running and then while they are paused."""
    cluster.apply({})
    mesh.check("installed")
    before = mesh.ids()
    with mesh.in_use():
        lose_volume(cluster, 0)
    mesh.check("pod 0 lost its volume")
    expect(mesh.ids()["macula-0"] != before["macula-0"], "the node still has its old key")
    with paused(cluster.pods[1:]):
        lose_volume(cluster, 0, is_awaited=False)
        until(partial(cluster.pods[0].run, "health", "--live"))
        # Each attempt waits several seconds for a group.
        for _ in range(2):
            cluster.pods[0].refusal("log", "append", "orders", "to a second group")
    mesh.check("the same while the others were paused")


def lose_volume(cluster: Cluster, ordinal: int, is_awaited: bool = True) -> None:
    """Kills a node and deletes its volume, without notifying the others."""
    cluster.pods[ordinal].crash()
    cluster.delete(ordinal, with_claims=True)
    cluster.create_missing()
    if is_awaited:
        cluster.wait_until_ready()


def halves(cluster: Cluster, mesh: Mesh) -> None:
    """Two new pods meet while the old ones are paused, and must merge with the original mesh afterwards."""
    cluster.apply({})
    mesh.check("installed")
    with paused(cluster.pods):
        cluster.apply({"replicaCount": 5}, is_awaited=False)
        new = cluster.pods[3]
        until(lambda: expect(len(new.query("members")) == 2, "pods 3 and 4 have not met"))
        # These attempts also give the requests sent to the paused pods time to expire.
        for _ in range(2):
            new.refusal("log", "append", "orders", "to a second group")
    mesh.check("scaled to 5 while the others were paused")


@contextmanager
def paused(pods: list[Pod]) -> Iterator[None]:
    for pod in pods:
        pod.send(signal.SIGSTOP)
    yield
    for pod in pods:
        pod.send(signal.SIGCONT)


def policy(cluster: Cluster, mesh: Mesh) -> None:
    """The policy changes while the pods run."""

    def allow(topics: str) -> None:
        cluster.apply({"policy": f'[everybody]\nlog = ["#"]\nstate = ["#"]\npublish = ["{topics}"]\n'})

    def expect_policy(pod: Pod, allowed: str, forbidden: str) -> None:
        pod.run("publish", allowed, "on")
        why = pod.refusal("publish", forbidden, "on")
        expect("may not publish" in why, why)

    allow("home.#")
    pods = cluster.pods
    for pod in pods:
        expect_policy(pod, "home.light", "office.light")
    mesh.check("installed")
    allow("office.#")
    for pod in pods:
        until(partial(expect_policy, pod, "office.light", "home.light"))
    expect(cluster.pods == pods, "pods were restarted")
    mesh.check("policy changed")
