# No image is published yet. Build one from the Dockerfile, and push it to your own registry.
image:
  repository: catstore
  tag: "" # Defaults to the chart's appVersion.
  pullPolicy: IfNotPresent
imagePullSecrets: []

# One StatefulSet per replica group. The first three pods of the first group create the cluster, so keep it first.
# Run `catstore drain` before you remove a group or lower its number of replicas.
groups:
  - name: default
    replicas: 3

port: 3000
# More options for `catstore server`, such as ["--dead-after", "2m"].
extraArgs: []

tokens:
  # A Secret whose key `tokens` holds a token file. Without one, the chart creates an admin token.
  existingSecret: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt. The certificate must cover *.NAME-peers.NAMESPACE.svc and, for
  # clients, NAME.NAMESPACE.svc. Without one, traffic is not encrypted.
  existingSecret: ""

sentinel:
  enabled: false
  port: 26379
  names: [mymaster, catstore]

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

serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
  # A key of a Secret that holds nothing but a token with the read role. Required with tokens.existingSecret.
  tokenSecret: {name: "", key: token}
