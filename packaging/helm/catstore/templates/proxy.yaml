{{- /*
A Service never closes the connections to a node that is off. HAProxy does, and on the application's own node it is no further
point of failure. This is packaging/haproxy.cfg, for pods whose addresses change.
*/}}
{{- define "catstore.haproxy" -}}
{{- $databases := include "catstore.databases" . | fromJsonArray -}}
{{- $servers := include "catstore.servers" . | fromJsonArray -}}
{{- $domain := printf "%s.%s" (include "catstore.domain" .) .Values.clusterDomain -}}
global
    # The number of connections follows from this. A container may be allowed a billion files.
    fd-hard-limit 50000
    nbthread 2
    max-spread-checks 1ms

resolvers cluster
    parse-resolv-conf
    # An outage of DNS leaves the addresses as they are.
    hold timeout 24d
    hold refused 24d
    hold other 24d

defaults
    mode tcp
    timeout connect 2s
    timeout check 2s
    # Clients keep idle connections, and some wait for a message for days. This is the largest value.
    timeout client 24d
    timeout server 24d
    option clitcpka
    clitcpka-idle 60s
    {{- if include "catstore.tlsSecret" . }}
    # The checks send no secret, and clients verify the certificates themselves.
    default-server check-ssl verify none check-alpn catstore
    {{- end }}
    default-server check inter 2s rise 1 resolvers cluster resolve-prefer ipv4 init-addr none

frontend probes
    mode http
    bind "${ANY}:8404" v4v6
    monitor-uri /ready

listen catstore
    bind "${ANY}:3000" v4v6
    {{- range $databases }}
    bind "${ANY}:{{ .port }}" v4v6
    {{- end }}
    # A server that refuses the check gets no new connections, but keeps those that it has. The connections of a server that
    # stops answering are closed.
    option httpchk GET /readyz
    http-check expect status 200 error-status L7OKC
    default-server fall 2 fastinter 1s on-marked-down shutdown-sessions tcp-ut 10s
    option srvtcpka
    srvtcpka-idle 5s
    srvtcpka-intvl 2s
    retries 5
    option redispatch 1
    {{- range $database := $databases }}
    {{- range $servers }}
    use-server {{ . }} if { dst_port {{ $database.port }} } { srv_is_up(leader-{{ $database.name }}/{{ . }}) }
    {{- end }}
    {{- end }}
    {{- range $servers }}
    server {{ . }} {{ . }}.{{ $domain }}:3000
    {{- end }}
    # After a quick rolling update, DNS may still have the old address of every pod.
    server service {{ include "catstore.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:{{ .Values.port }} no-check backup
{{- range $databases }}

# This gets no connections, so a change of leader closes none.
backend leader-{{ .name }}
    option httpchk GET /readyz?leads={{ .name }}
    default-server fall 1
    {{- range $servers }}
    server {{ . }} {{ . }}.{{ $domain }}:3000
    {{- end }}
{{- end }}
{{- end }}

{{- if .Values.proxy.enabled }}
{{- $name := printf "%s-proxy" (include "catstore.name" .) }}
{{- $proxy := list . "proxy" }}
{{- $configuration := include "catstore.haproxy" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "catstore.labels" $proxy | nindent 4 }}
data:
  haproxy.cfg: |
    {{- $configuration | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- include "catstore.labels" $proxy | nindent 4 }}
spec:
  # A node is never without a proxy, so its clients reconnect to the same node.
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "catstore.selector" $proxy | nindent 6 }}
  template:
    metadata:
      labels: {{- include "catstore.podLabels" $proxy | nindent 8 }}
      annotations: {{ merge (dict "catstore/configuration" (sha256sum $configuration)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "catstore.pod" $proxy | nindent 6 }}
      containers:
        - name: haproxy
          {{- include "catstore.container" . | nindent 10 }}
          # It listens on IPv6 too, unless the kernel lacks that.
          command:
            - /bin/sh
            - -c
            - "[ ! -e /proc/net/if_inet6 ] || export ANY=::; exec /usr/sbin/haproxy -W -db -f /etc/haproxy/haproxy.cfg"
          # The proxy is ready even if no server is. Its clients would otherwise settle on the proxy of another node.
          readinessProbe:
            httpGet: {path: /ready, port: 8404}
            initialDelaySeconds: 2
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /ready, port: 8404}
            timeoutSeconds: 5
          lifecycle:
            # The Service must stop sending connections here first.
            preStop: {exec: {command: [sleep, "3"]}}
          resources: {{ toJson .Values.proxy.resources }}
          volumeMounts:
            - {name: configuration, mountPath: /etc/haproxy, readOnly: true}
      volumes:
        - {name: configuration, configMap: {name: {{ $name }}}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ merge (include "catstore.labels" $proxy | fromYaml) .Values.service.labels | toJson }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  {{- if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}
  trafficDistribution: PreferSameNode
  {{- else }}
  # This drops the traffic of a node whose proxy has yet to start.
  internalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "catstore.selector" $proxy | nindent 4 }}
  ports:
    - {name: catstore, port: {{ .Values.port }}, targetPort: 3000}
    {{- range include "catstore.databases" . | fromJsonArray }}
    - {name: db-{{ .port }}, port: {{ .port }}}
    {{- end }}
{{- end }}
