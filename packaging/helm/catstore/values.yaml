# Build the image from the Dockerfile, and push it to your own registry.
image:
  repository: catstore
  tag: "" # Defaults to the chart's appVersion.
  pullPolicy: IfNotPresent
imagePullSecrets: []
# This many pods of each group are not updated. While one runs the old release, an upgrade can be rolled back.
updatePartition: 0

# One StatefulSet per replica group. The first three pods of the first group create the cluster, so keep it first.
# Run `catstore drain` before you remove a group or lower its number of replicas.
groups:
  - name: default
    replicas: 3

# Set this to the ID in `catstore status` once the cluster exists. Pods without their volumes then never create another.
clusterId: ""
# The ID of the cluster whose volume snapshots this release starts from.
fromCluster: ""
# After the loss of every volume, creates a cluster that keeps applications out until `catstore restore` has completed.
# clusterId and backup can stay as they are.
awaitRestore: false

port: 3000
# More options for `catstore server`, such as ["--dead-after", "2m"].
extraArgs: []

tokens:
  # A Secret whose key `tokens` holds a token file. Without one, a job creates the tokens.
  existingSecret: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt. The certificate must cover *.NAME-peers.NAMESPACE.svc and, for
  # clients, NAME.NAMESPACE.svc. Without one, traffic is not encrypted.
  existingSecret: ""

sentinel:
  enabled: false
  port: 26379
  # Sentinel sends its clients to this port of a pod.
  dataPort: 26479
  names: [mymaster, catstore]

# For Redis Cluster clients. Like those of Sentinel, they must be able to reach each pod by its name.
redisCluster:
  enabled: false
  port: 7379

backup:
  # An s3://BUCKET/PREFIX. With it, every write is archived, and any moment can be restored.
  repository: ""
  # Such as 30d. By default it stays as the repository records it, or is 7d for a new one.
  keep: ""
  # Whether a shorter `keep` may delete moments. Otherwise, the archiver refuses to start with it.
  shorten: false
  # A Secret with the AWS_* variables, or a service account that may write to the bucket.
  existingSecret: ""
  serviceAccountName: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}

persistence:
  size: 20Gi
  storageClassName: "" # Defaults to the cluster's default class.

# catstore sizes its cache and buffers from the memory limit.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# `required` keeps the pods of a group on different nodes. Use `preferred` on a cluster with fewer nodes.
antiAffinity: required
nodeSelector: {}
tolerations: []

service:
  type: ClusterIP

networkPolicy:
  enabled: true
  # Who may connect, as in the `from` of a NetworkPolicy. The default admits the pods of this namespace.
  clients:
    - podSelector: {}
  # Admitted too if serviceMonitor is enabled.
  prometheus:
    namespaceSelector: {}
    podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}

serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
  # A key of a Secret that holds nothing but a token with the read role. Required with tokens.existingSecret.
  tokenSecret: {name: "", key: token}
