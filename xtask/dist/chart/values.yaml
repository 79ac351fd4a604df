# Number of nodes. The first three vote on elections, locks and logs, and tolerate the loss of one.
replicaCount: 3

image:
  repository: macula/macula
  # Defaults to the chart's appVersion.
  tag: ""
  # Defaults to IfNotPresent, or to Never for `macula/macula`, a name that we do not own in any registry.
  pullPolicy: ""

# Credentials for a private registry, for example `[{name: registry}]`.
imagePullSecrets: []

service:
  # The service through which other nodes join. Close the mesh (see `ticket`) before using a LoadBalancer.
  type: ClusterIP
  port: 4000
  annotations: {}

# Node configuration (see docs/reference/configuration.md), for example `membership: {protocol_period: 1s}`.
config: {}

# Joins an existing closed mesh, using a ticket from `macula_ctl invite --count N`.
ticket:
  # Name of the Secret that holds the ticket, and the key within it.
  secretName: ""
  key: ticket

# Certificates from your own CA: a Secret with `ca.crt`, plus `POD.crt` and `POD.key` for each pod.
certificates:
  secretName: ""

# Access control policy (see docs/reference/policy.md). If empty, everything is allowed. Changes apply without a
# restart.
policy: ""

# Kubernetes does not allow changing these values in an upgrade. See docs/how-to/run-on-kubernetes.md.
persistence:
  size: 1Gi
  # Defaults to the cluster's default storage class.
  storageClass: ""

resources:
  requests:
    cpu: 100m
    memory: 64Mi
  limits:
    memory: 512Mi

# Maximum number of pods that may be unavailable while machines are drained.
disruptionBudget:
  maxUnavailable: 1

# Time for a pod to hand its data over and stop. Keep it 30 s above `config.state.handover_timeout`, which is 30 s by default.
terminationGracePeriodSeconds: 60

# On clusters that assign user and group ids, such as OpenShift, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Without this, every start would make the node's keys group-readable.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
nodeSelector: {}
tolerations: []
# By default, pods are spread across machines where possible.
affinity: {}
