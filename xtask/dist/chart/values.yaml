# Nodes of the mesh. The first three keep elections, locks and logs; one of these may be lost.
replicaCount: 3

image:
  repository: macula/macula
  # By default the chart's own version.
  tag: ""
  pullPolicy: IfNotPresent

# For a registry that needs a password, as in `[{name: registry}]`.
imagePullSecrets: []

service:
  # What other nodes join through. Close the mesh before you make it a LoadBalancer: see `ticket`.
  type: ClusterIP
  port: 4000
  annotations: {}

# Sections and keys of docs/CONFIGURATION.md, as in `membership: {protocol_period: 1s}`.
config: {}

# With a ticket of `macula_ctl invite --count N`, the nodes join the closed mesh in which it was made.
ticket:
  # The secret that has it, under this key.
  secretName: ""
  key: ticket

# Certificates of an authority that you have already: a secret with `ca.crt`, and `POD.crt` and `POD.key` for each pod.
certificates:
  secretName: ""

# Who may do what, as in docs/POLICY.md. Without a policy, all is allowed. A change needs no restart.
policy: ""

# Kubernetes lets no upgrade change these: see docs/KUBERNETES.md.
persistence:
  size: 1Gi
  # By default the cluster's own.
  storageClass: ""

resources:
  requests:
    cpu: 100m
    memory: 64Mi
  limits:
    memory: 512Mi

# Pods that may be down at once when machines are emptied.
disruptionBudget:
  maxUnavailable: 1

# Time for a pod to hand its data over and stop. Keep it 30 s above `config.state.handover_timeout`, which is 30 s by default.
terminationGracePeriodSeconds: 60

# Where the cluster chooses user and group itself, as OpenShift does, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise each start would make the node's keys readable for the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
nodeSelector: {}
tolerations: []
# By default, pods prefer different machines.
affinity: {}
