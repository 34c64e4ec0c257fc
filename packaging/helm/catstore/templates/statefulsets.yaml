{{- $name := include "catstore.name" . }}
{{- $tls := .Values.tls.existingSecret }}
{{- $scheme := ternary "HTTPS" "HTTP" (not (empty $tls)) }}
{{- if not (has .Values.antiAffinity (list "required" "preferred")) }}
{{- fail "antiAffinity must be required or preferred" }}
{{- end }}
{{- range .Values.groups }}
{{- $selector := printf "%s\ncatstore/group: %q" (include "catstore.selector" $) .name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ .name }}
  labels: {{- include "catstore.labels" $ | nindent 4 }}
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
      labels: {{- $selector | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # A Service named catstore would otherwise set CATSTORE_PORT.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 15
      imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
      nodeSelector: {{ toJson $.Values.nodeSelector }}
      tolerations: {{ toJson $.Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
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
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      containers:
        - name: catstore
          image: {{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - server
            - --host=0.0.0.0
            - --advertise=$(POD_NAME).{{ include "catstore.domain" $ }}
            - --peers={{ include "catstore.peers" $ }}
            - --group={{ .name }}
            - --allow-host={{ $name }},{{ $name }}.{{ $.Release.Namespace }},{{ $name }}.{{ $.Release.Namespace }}.svc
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
            - {name: CATSTORE_PORT, value: {{ quote $.Values.port }}}
            - {name: CATSTORE_MASTER, value: "$(POD_NAME).{{ include "catstore.domain" $ }}:{{ $.Values.port }}"}
            - {name: CATSTORE_DATA, value: /var/lib/catstore}
            - {name: CATSTORE_TOKEN_FILE, value: /etc/catstore/tokens/tokens}
            {{- if $tls }}
            - {name: CATSTORE_CA, value: /etc/catstore/tls/ca.crt}
            - {name: CATSTORE_TLS_CERT, value: /etc/catstore/tls/tls.crt}
            - {name: CATSTORE_TLS_KEY, value: /etc/catstore/tls/tls.key}
            {{- else }}
            # The URLs of databases name the Service. With TLS, they have the name in the certificate.
            - {name: CATSTORE_SHARED_ADDRESS, value: "{{ $name }}.{{ $.Release.Namespace }}.svc"}
            {{- end }}
          ports:
            - {name: catstore, containerPort: {{ $.Values.port }}}
            {{- if $.Values.sentinel.enabled }}
            - {name: sentinel, containerPort: {{ $.Values.sentinel.port }}}
            - {name: sentinel-data, containerPort: {{ $.Values.sentinel.dataPort }}}
            {{- end }}
            {{- if $.Values.redisCluster.enabled }}
            - {name: cluster, containerPort: {{ $.Values.redisCluster.port }}}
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/catstore}
            - {name: tokens, mountPath: /etc/catstore/tokens, readOnly: true}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/catstore/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: tokens
          secret: {secretName: {{ include "catstore.tokenSecret" $ }}, defaultMode: 288} # 0440
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ $tls }}, defaultMode: 288}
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
