"""Builds a minimal container image that both `docker load` and `podman load` accept."""

import hashlib
import json
from datetime import UTC, datetime
from typing import Any

from .files import File, Folder, compressed, program, tar
from .release import DESCRIPTION, Release

# An unprivileged id that does not collide with real users.
USER = 65532


def files_of(release: Release) -> bytes:
    """Returns the image's file system as a tar archive. The Dockerfile's image has the same files."""
    accounts = f"root:x:0:0:root:/:/none\nmacula:x:{USER}:{USER}:macula:/data:/none\n"
    return tar(
        [
            # OpenShift runs images as any user, in group 0.
            Folder("data", 0o770, USER),
            File("etc/passwd", accounts.encode()),
            File("licences.txt", release.licences),
            program("macula_ctl", release.program("macula_ctl")),
            Folder("tmp", 0o1777),
        ],
        release.time,
    )


def build(release: Release) -> tuple[str, bytes]:
    layer = files_of(release)
    packed = compressed(layer)
    architecture, _, variant = release.machine.image.partition("/")
    created = datetime.fromtimestamp(release.time, UTC).isoformat()
    config = encoded(
        {
            "architecture": architecture,
            **({"variant": variant} if variant else {}),
            "os": "linux",
            "created": created,
            "config": {
                "User": f"{USER}:{USER}",
                "Env": ["PATH=/", "HOME=/data", "MACULA_NODE_DATA_DIR=/data/node"],
                "Entrypoint": ["/macula_ctl"],
                "Cmd": ["start"],
                "WorkingDir": "/data",
                "ExposedPorts": {"4000/tcp": {}, "4000/udp": {}},
                "Volumes": {"/data": {}},
                "StopSignal": "SIGTERM",
                "Labels": {
                    "org.opencontainers.image.title": "macula",
                    "org.opencontainers.image.description": DESCRIPTION,
                    "org.opencontainers.image.version": release.version,
                    "org.opencontainers.image.licenses": "Apache-2.0",
                },
            },
            "rootfs": {"type": "layers", "diff_ids": [digest(layer)]},
            "history": [{"created": created, "created_by": "cargo xtask dist"}],
        }
    )
    manifest = encoded(
        {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": descriptor("application/vnd.oci.image.config.v1+json", config),
            "layers": [descriptor("application/vnd.oci.image.layer.v1.tar+gzip", packed)],
        }
    )
    name = f"macula/macula:{release.version}"
    index = descriptor("application/vnd.oci.image.manifest.v1+json", manifest)
    index["annotations"] = {
        "io.containerd.image.name": f"docker.io/{name}",
        "org.opencontainers.image.ref.name": release.version,
    }
    # Docker before version 25 reads `manifest.json` instead of the OCI index.
    older = [{"Config": blob_path(config), "RepoTags": [name], "Layers": [blob_path(packed)]}]
    files = [
        File("oci-layout", encoded({"imageLayoutVersion": "1.0.0"})),
        File("index.json", encoded({"schemaVersion": 2, "manifests": [index]})),
        File("manifest.json", encoded(older)),
        *(File(blob_path(blob), blob) for blob in (config, manifest, packed)),
    ]
    return f"macula-{release.version}-image-{release.machine.debian}.tar", tar(files, release.time)


def encoded(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def digest(blob: bytes) -> str:
    return f"sha256:{hashlib.sha256(blob).hexdigest()}"


def blob_path(blob: bytes) -> str:
    return f"blobs/{digest(blob).replace(':', '/')}"


def descriptor(kind: str, blob: bytes) -> dict[str, Any]:
    return {"mediaType": kind, "digest": digest(blob), "size": len(blob)}
