# Three nodes on one machine: `docker compose up`. Each keeps its key and state in a volume of its own.
name: macula

x-node: &node
  image: macula/macula:${MACULA_VERSION:-0.2.0}
  restart: unless-stopped
  read_only: true
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, /macula_ctl, health, --ready]
    interval: 5s
    start_period: 30s

# No node is the first one: one that has lost its volume joins the others, and founds no second group.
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

# Compose takes a name of one letter for a drive of Windows.
volumes:
  one:
  two:
  three:
