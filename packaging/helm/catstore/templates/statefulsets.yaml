{{- if semverCompare "<3.12.0-0" .Capabilities.HelmVersion.Version }}
{{- fail "this chart needs Helm 3.12 or later, whose `uninstall --cascade foreground` waits for the servers" }}
{{- end }}
{{- $name := include "catstore.name" . }}
{{- $tls := include "catstore.tlsSecret" . }}
{{- $scheme := ternary "HTTPS" "HTTP" (not (empty $tls)) }}
{{- $servers := list . "" }}
{{- range include "catstore.groups" . | fromJsonArray }}
{{- $selector := printf "%s\ncatstore/group: %q" (include "catstore.selector" $servers) .name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ .name }}
  labels: {{- include "catstore.labels" $servers | nindent 4 }}
  annotations:
    # files/prepare.sh compares the next values with these.
    catstore/volumes: {{ include "catstore.volumes" $ | quote }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .replicas }}
  # No pod of a new cluster is ready until all of its peers run.
  podManagementPolicy: Parallel
  updateStrategy:
    rollingUpdate: {partition: {{ $.Values.updatePartition }}}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "catstore.podLabels" $servers | nindent 8 }}
        catstore/group: {{ quote .name }}
      annotations: {{ toJson $.Values.podAnnotations }}
    spec:
      {{- include "catstore.pod" $servers | nindent 6 }}
      terminationGracePeriodSeconds: 15
      affinity:
        podAntiAffinity:
          {{- if eq $.Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $selector | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $selector | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq $.Values.zoneSpread "required") }}
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      containers:
        - name: catstore
          {{- include "catstore.container" $ | nindent 10 }}
          args:
            - server
            - --advertise=$(POD_NAME).{{ include "catstore.domain" $ }}
            - --peers={{ include "catstore.peers" $ }}
            - --group={{ .name }}
            - --shared-address={{ include "catstore.host" $ }}:{{ $.Values.port }}
            - --allow-host={{ include "catstore.serviceNames" $ }}
            {{- if $.Values.sentinel.enabled }}
            - --sentinel-port={{ $.Values.sentinel.port }}
            - --sentinel-name={{ join "," $.Values.sentinel.names }}
            - --sentinel-data-port={{ $.Values.sentinel.dataPort }}
            {{- end }}
            {{- if $.Values.redisCluster.enabled }}
            - --cluster-port={{ $.Values.redisCluster.port }}
            {{- end }}
            {{- with $.Values.clusterId }}
            - --cluster-id={{ . }}
            {{- end }}
            {{- with $.Values.fromCluster }}
            - --from-cluster={{ . }}
            {{- end }}
            {{- if $.Values.awaitRestore }}
            - --await-restore
            {{- end }}
            {{- range $.Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          # Client commands in `kubectl exec` read these variables too.
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Kubernetes 1.35 and later copy this label from the node. An empty value is ignored.
            - name: CATSTORE_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: CATSTORE_MASTER, value: "$(POD_NAME).{{ include "catstore.domain" $ }}"}
            {{- include "catstore.adminEnv" $ | nindent 12 }}
            {{- if $tls }}
            - {name: CATSTORE_TLS_CERT, value: /etc/catstore/tls/tls.crt}
            - {name: CATSTORE_TLS_KEY, value: /etc/catstore/tls/tls.key}
            {{- else }}
            - {name: CATSTORE_PLAINTEXT, value: "true"}
            {{- end }}
            {{- range $.Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: catstore, containerPort: 3000}
            {{- range include "catstore.otherPorts" $ | fromJsonArray }}
            - {name: {{ .name }}, containerPort: {{ .port }}}
            {{- end }}
          livenessProbe:
            httpGet: {path: /livez, port: catstore, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          # A pod that replaces a lost volume is ready only once it votes, so a rolling update waits for that.
          readinessProbe:
            httpGet: {path: /readyz, port: catstore, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson $.Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/catstore}
            {{- include "catstore.adminMounts" $ | nindent 12 }}
            {{- range $.Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- include "catstore.adminVolumes" $servers | nindent 8 }}
        {{- range $.Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.persistence.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ $.Values.persistence.size }}}}
{{- end }}
