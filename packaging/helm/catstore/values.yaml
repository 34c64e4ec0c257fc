# docs/containers.md explains these values, and values.schema.json checks them.

# Build the image from the Dockerfile, and push it to your own registry.
image:
  repository: catstore
  tag: "" # Defaults to the chart's appVersion.
  pullPolicy: IfNotPresent
imagePullSecrets: []
# This many pods of each group are not updated. While one runs the old release, an upgrade can be rolled back.
updatePartition: 0

# Each application gets a database, and a Secret RELEASE-NAME whose key `url` it takes as REDIS_URL. Removing an entry revokes
# its tokens, and deletes no key.
databases: {}
#  shop:
#    maxSize: 10GiB
#    evict: noeviction       # Or allkeys-lru, or volatile-lru.
#    maxTransactionTime: 2s
#    group: default          # Moves it to this group. Without the value, it stays where it is.
#    numbers:                # Further numbers that the application selects.
#      1: {maxSize: 1GiB, evict: allkeys-lru}
#    tokens: [first]         # The chart generates a token for each name, and puts the first into the URL.
#    existingSecret: ""      # Instead, a Secret whose key `tokens` has the file of `catstore database apply --tokens`.
#    proxyPort: 6380         # By default, the port is derived from the name.
#    confirm: false          # Whether a limit may be lowered, and eviction turned on.

# Runs HAProxy on every node. Without it, the clients of a node that is off can hang until that node returns.
proxy:
  enabled: false
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 512Mi}

# Runs without TLS. Whoever sees the traffic between the pods then has the tokens and the values.
plaintext: false

tls:
  # Creates a CA, and a certificate that lasts as long. To turn it off, set `plaintext`.
  enabled: true
  # Further names for that certificate, such as that of a load balancer.
  extraNames: []
  # Instead, a Secret with the keys tls.crt, tls.key and ca.crt. The certificate must cover *.RELEASE-peers.NAMESPACE.svc and,
  # for clients, RELEASE.NAMESPACE.svc and RELEASE-proxy.NAMESPACE.svc.
  existingSecret: ""

# Archives every write, so that mistakes can be undone. Set either `repository` or `volumeSize`.
backup:
  # An s3://BUCKET/PREFIX, which also survives the loss of the cluster.
  repository: ""
  # A Secret with the AWS_* variables, or a service account that may write to the bucket.
  existingSecret: ""
  serviceAccountName: ""
  # The size of a volume for the repository. It outlives the release.
  volumeSize: ""
  storageClassName: ""
  # Such as 30d. By default it stays as the repository records it, or is 7d for a new one.
  keep: ""
  # Whether a shorter `keep` may delete moments, and the repository may change. Otherwise, the archiver refuses to start.
  confirm: false
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}

# One StatefulSet for each replica group. The first three pods of the first group create the cluster. An upgrade drains the
# pods that a lower number of replicas removes.
groups:
  - name: default
    replicas: 3

persistence:
  size: 20Gi
  storageClassName: "" # Defaults to the cluster's default class.

# catstore sizes its cache and buffers from the memory limit.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# With the ID in `catstore status`, pods without their volumes wait, instead of creating a cluster that stays closed.
clusterId: ""
# The ID of the cluster whose volume snapshots this release starts from.
fromCluster: ""
# After the loss of every volume, creates a cluster that keeps applications out until `catstore restore` has completed.
# All other values can stay as they are.
awaitRestore: false

# The port of the Services. The pods always use 3000 among themselves.
port: 3000
service:
  type: ClusterIP
  # These go to the Services of the servers and of the proxy.
  annotations: {}
  labels: {}
clusterDomain: cluster.local

tokens:
  # A Secret whose key `tokens` holds the token file of the servers. Without one, the chart creates RELEASE-tokens.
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

# `required` keeps the pods of a group on different nodes. Use `preferred` on a cluster with fewer nodes.
antiAffinity: required
# `required` spreads the pods of a group evenly over the zones, and schedules them only on nodes that have a zone.
zoneSpread: preferred

# These apply to all pods. The proxy runs on every node, whatever nodeSelector and tolerations say.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# More options for `catstore server`, such as ["--watch-history", "1h"].
extraArgs: []
# These apply to the servers and to the backup.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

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
  # A key of a Secret that holds nothing but a token with the monitor role. Required with tokens.existingSecret.
  tokenSecret: {name: "", key: token}

# The alert rules cover every release that a Prometheus scrapes, so enable them in one.
prometheusRule:
  enabled: false
  labels: {}
