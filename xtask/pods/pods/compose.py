"""Runs each service of the Compose file as a pod."""

import shutil

import yaml

from .cluster import Cluster
from .mesh import Mesh
from .pod import Machine, Pod
from .release import ROOT
from .system import Manifest, run

# Fields that are either emulated or irrelevant without Docker.
FIELDS = {"command", "environment", "volumes", "healthcheck", "stop_grace_period", "read_only", "image", "restart"}
FIELDS |= {"expose", "pull_policy"}


def run_container(machine: Machine, name: str, service: Manifest, search: str = "") -> Pod:
    if unknown := service.keys() - FIELDS:
        raise NotImplementedError(unknown)
    targets = dict(volume.split(":") for volume in service["volumes"])
    for volume, target in targets.items():
        # As in Docker, a new volume starts as a copy of the image's directory.
        if not machine.claim(volume).exists():
            machine.claim(volume).parent.mkdir(exist_ok=True)
            run("cp", "--archive", f"{machine.image.folder}/root{target}", machine.claim(volume))
    container = {
        "args": service.get("command", machine.image.config["Cmd"]),
        "env": [{"name": key, "value": str(value)} for key, value in service.get("environment", {}).items()],
        "volumeMounts": [{"name": volume, "mountPath": target} for volume, target in targets.items()],
        "securityContext": {"readOnlyRootFilesystem": service.get("read_only", False)},
    }
    if check := service.get("healthcheck"):
        container["readinessProbe"] = {"exec": {"command": check["test"][1:]}, "periodSeconds": 5, "timeoutSeconds": 30}
    spec = {
        "containers": [container],
        "volumes": [{"name": volume, "persistentVolumeClaim": {"claimName": volume}} for volume in targets],
        "terminationGracePeriodSeconds": int(service.get("stop_grace_period", "10s").removesuffix("s")),
    }
    return Pod(machine, name, spec, search)


def compose(cluster: Cluster, _: Mesh) -> None:
    """The Compose services start, restart, and recover when the first one loses its volume."""
    machine = cluster.machine
    services = yaml.safe_load((ROOT / "xtask/dist/compose.yaml").read_text())["services"]
    pods: dict[str, Pod] = {}
    mesh = Mesh(machine, lambda: list(pods.values()))

    def up() -> None:
        pods.update({name: run_container(machine, name, services[name]) for name in services if name not in pods})
        machine.network.publish([f"--host-record={name},{pod.sandbox.address}" for name, pod in pods.items()])

    def down(*names: str) -> None:
        for name in names:
            pods[name].delete()
        for name in names:
            pods.pop(name).wait_until_gone()

    up()
    mesh.check("up")
    down(*services)
    up()
    mesh.check("down and up")
    first = next(iter(services))
    pods[first].crash()
    down(first)
    shutil.rmtree(machine.claim(services[first]["volumes"][0].split(":")[0]))
    up()
    mesh.check(f"{first} lost its volume")
