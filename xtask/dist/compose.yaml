# Runs three nodes on one machine with `docker compose up`. Each stores its key and state in its own volume.
name: macula

x-node: &node
  image: macula/macula:${MACULA_VERSION:-0.5.0}
  # Load the image first. We do not own this name in any registry.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  # TCP carries the tunnels of nodes that cannot use UDP.
  expose: [4000/udp, 4000/tcp]
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, /macula_ctl, health, --ready]
    interval: 5s
    start_period: 30s

# All nodes are configured alike, so a node that loses its volume rejoins instead of founding a second group.
x-mesh: &mesh
  MACULA_SEEDS: one:4000,two:4000,three:4000
  MACULA_PLATFORM_FOUNDERS_EXPECTED: 3

services:
  one:
    <<: *node
    environment: {<<: *mesh, MACULA_NODE_NAME: one, MACULA_NODE: one}
    volumes: ["one:/data"]
  two:
    <<: *node
    environment: {<<: *mesh, MACULA_NODE_NAME: two, MACULA_NODE: two}
    volumes: ["two:/data"]
  three:
    <<: *node
    environment: {<<: *mesh, MACULA_NODE_NAME: three, MACULA_NODE: three}
    volumes: ["three:/data"]

# Avoid one-letter names, which Compose treats as Windows drive letters.
volumes:
  one:
  two:
  three:
