"""Emulates the kubelet."""

import json
import re
import signal
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from . import volumes
from .container import Container, Image, Mount, Process
from .network import Network
from .system import Fault, Manifest, expect, until

# Fields that are either emulated or irrelevant on a single machine. Any other field is rejected.
POD_FIELDS = {"containers", "volumes", "securityContext", "terminationGracePeriodSeconds"}
POD_FIELDS |= {"automountServiceAccountToken", "enableServiceLinks", "imagePullSecrets", "affinity"}
CONTAINER_FIELDS = {"args", "env", "volumeMounts", "securityContext"}
CONTAINER_FIELDS |= {"startupProbe", "livenessProbe", "readinessProbe"}
CONTAINER_FIELDS |= {"name", "image", "imagePullPolicy", "ports", "resources"}

RESTART_PAUSE_SECONDS = 10


@dataclass
class Machine:
    """Resources shared by all pods of a scenario."""

    folder: Path
    image: Image
    network: Network
    # Config maps and secrets, by kind and name.
    data: dict[tuple[str, str], dict[str, str]] = field(default_factory=dict)
    # Unexpected exits, failed startup or liveness probes, and unclean shutdowns.
    incidents: list[str] = field(default_factory=list)

    def claim(self, name: str) -> Path:
        return self.folder / "claims" / name


def expand(text: str, variables: dict[str, str]) -> str:
    """Expands `$(NAME)` references, leaving unknown names unchanged."""
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)


def environment(pod: str, variables: list[Manifest], data: dict[tuple[str, str], dict[str, str]]) -> dict[str, str]:
    values: dict[str, str] = {}
    for variable in variables:
        match variable:
            case {"value": text}:
                value = expand(text, values)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                value = pod
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                value = data["Secret", name][key]
            case _:
                raise NotImplementedError(variable)
        values[variable["name"]] = value
    return values


class Probe:
    def __init__(self, spec: Manifest) -> None:
        self._spec = spec
        self._due = 0.0
        self._failures = 0
        # `None` until the probe passes or reaches its failure threshold.
        self.verdict: bool | None = None if spec else True

    def poll(self, container: Container) -> None:
        if not self._spec or time.monotonic() < self._due:
            return
        self._due = time.monotonic() + self._spec.get("periodSeconds", 10)
        result = container.execute(self._spec["exec"]["command"], self._spec.get("timeoutSeconds", 1))
        self._failures = self._failures + 1 if result.returncode else 0
        if not 0 < self._failures < self._spec.get("failureThreshold", 3):
            self.verdict = self._failures == 0


class Pod:
    """A single-container pod that runs until it is deleted. `search` is appended to its `resolv.conf`."""

    def __init__(self, machine: Machine, name: str, spec: Manifest, search: str = "") -> None:
        [self._container_spec] = spec["containers"]
        if unknown := (spec.keys() - POD_FIELDS) | (self._container_spec.keys() - CONTAINER_FIELDS):
            raise NotImplementedError(unknown)
        self.name, self._machine, self._spec = name, machine, spec
        self._security = spec.get("securityContext", {}) | self._container_spec.get("securityContext", {})
        self._folder = Path(tempfile.mkdtemp(prefix=f"{name}.", dir=machine.folder))
        self.sandbox = machine.network.sandbox(name, self._folder)
        self.log = machine.folder / f"{name}.log"
        self.ready_since: float | None = None
        self._deleted = threading.Event()
        self.refresh_volumes()
        mounts = [self._mount(mount) for mount in self._container_spec["volumeMounts"]]
        is_read_only = self._security.get("readOnlyRootFilesystem", False)
        machine.image.mount(self._folder / "root", mounts, self.sandbox, search, is_read_only)
        self._container = self._start()
        self._supervisor = threading.Thread(target=self._supervise, daemon=True)
        self._supervisor.start()

    def run(self, *arguments: str) -> str:
        """Runs `macula_ctl` in the container and returns its output. Raises `Fault` if it fails."""
        result = self._container.execute(["macula_ctl", *arguments], 60)
        expect(result.returncode == 0, f"{self.name}: `{' '.join(arguments)}`: {result.stderr.strip()}")
        return result.stdout

    def query(self, *arguments: str) -> list[Any]:
        """Runs `macula_ctl` and returns its output as parsed JSON documents."""
        return [json.loads(line) for line in self.run("-o", "ndjson", *arguments).splitlines()]

    def refusal(self, *arguments: str) -> str:
        """Runs a `macula_ctl` command that must fail, and returns its error."""
        try:
            printed = self.run(*arguments)
        except Fault as fault:
            return str(fault)
        raise Fault(f"{self.name}: `{' '.join(arguments)}` was not refused: {printed}")

    def send(self, number: signal.Signals) -> None:
        self._container.send(number)

    def crash(self) -> None:
        """Kills the container without recording an incident."""
        incident = f"{self.name}: ended with exit code {self._container.kill()}"
        until(lambda: expect(incident in self._machine.incidents, "the crash was not detected"))
        self._machine.incidents.remove(incident)

    def expect_available(self, seconds: float = 0) -> None:
        since = self.ready_since
        expect(since and time.monotonic() - since >= seconds, f"{self.name} is not ready")

    def delete(self) -> None:
        """Starts terminating the pod."""
        self._deleted.set()

    def wait_until_gone(self) -> None:
        self._supervisor.join()

    def refresh_volumes(self) -> None:
        """Updates the mounted ConfigMaps and Secrets."""
        for volume in self._spec["volumes"]:
            for source, kind, key in [("configMap", "ConfigMap", "name"), ("secret", "Secret", "secretName")]:
                if named := volume.get(source):
                    files, mode = self._machine.data[kind, named[key]], named.get("defaultMode", 0o644)
                    volumes.project(self._folder / volume["name"], files, mode, self._security.get("fsGroup", 0))

    def _mount(self, mount: Manifest) -> Mount:
        [volume] = [volume for volume in self._spec["volumes"] if volume["name"] == mount["name"]]
        if "persistentVolumeClaim" not in volume:
            return Mount(self._folder / volume["name"], mount["mountPath"], is_read_only=True)
        claim = self._machine.claim(volume["persistentVolumeClaim"]["claimName"])
        claim.mkdir(parents=True, exist_ok=True)
        if group := self._security.get("fsGroup"):
            volumes.give_to_group(claim, group, self._security.get("fsGroupChangePolicy", "Always"))
        return Mount(claim, mount["mountPath"], mount.get("readOnly", False))

    def _start(self) -> Container:
        image = self._machine.image.config
        variables = environment(self.name, self._container_spec.get("env", []), self._machine.data)
        user, group = map(int, image["User"].split(":"))
        process = Process(
            root=self._folder / "root",
            command=[*image["Entrypoint"], *(expand(word, variables) for word in self._container_spec["args"])],
            environment=dict(line.split("=", 1) for line in image["Env"]) | {"HOSTNAME": self.name} | variables,
            directory=image["WorkingDir"],
            user=self._security.get("runAsUser", user),
            group=self._security.get("runAsGroup", group),
        )
        return Container(process, self.sandbox, self.log)

    def _supervise(self) -> None:
        while True:
            incident = self._watch()
            self.ready_since = None
            if incident := incident + self._terminate():
                self._machine.incidents.append(f"{self.name}: {incident}")
            if self._deleted.wait(RESTART_PAUSE_SECONDS):
                break
            self._container = self._start()
        self.sandbox.unplug()

    def _watch(self) -> str:
        """Probes the container until it must stop. Returns the reason, or an empty string if the pod was
        deleted.
        """
        startup, live, ready = (
            Probe(self._container_spec.get(f"{kind}Probe", {})) for kind in ("startup", "liveness", "readiness")
        )
        while not self._deleted.wait(0.1):
            if (code := self._container.exit_code()) is not None:
                return f"ended with exit code {code}"
            for probe in (live, ready) if startup.verdict else (startup,):
                probe.poll(self._container)
            if False in (startup.verdict, live.verdict):
                return "is not live. "
            self.ready_since = (self.ready_since or time.monotonic()) if startup.verdict and ready.verdict else None
        return ""

    def _terminate(self) -> str:
        """Stops the container. Returns a description if the shutdown was unclean."""
        if self._container.exit_code() is not None:
            return ""
        code = self._container.stop(self._spec.get("terminationGracePeriodSeconds", 30))
        return f"stopped with exit code {code}" if code else ""
