{{- if .Values.backup.repository }}
{{- if not (hasPrefix "s3://" .Values.backup.repository) }}
{{- fail "backup.repository must start with s3://" }}
{{- end }}
{{- $name := include "catstore.name" . }}
{{- $tls := .Values.tls.existingSecret }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {{- include "catstore.labels" . | nindent 4 }}
spec:
  # A cluster admits one archiver.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "catstore.backupSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "catstore.backupSelector" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.backup.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - backup
            - --follow
            - {{ quote .Values.backup.repository }}
            {{- with .Values.backup.keep }}
            - --keep
            - {{ quote . }}
            {{- end }}
            {{- if .Values.backup.shorten }}
            - --yes
            {{- end }}
          # `catstore restore` in `kubectl exec` reads these variables too.
          env:
            - {name: CATSTORE_MASTER, value: "{{ $name }}.{{ .Release.Namespace }}.svc:{{ .Values.port }}"}
            - {name: CATSTORE_TOKEN_FILE, value: /etc/catstore/tokens/tokens}
            {{- if $tls }}
            - {name: CATSTORE_CA, value: /etc/catstore/tls/ca.crt}
            {{- end }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }} }
          {{- end }}
          resources: {{ toJson .Values.backup.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
            - {name: tokens, mountPath: /etc/catstore/tokens, readOnly: true}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/catstore/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: scratch, emptyDir: {}}
        - name: tokens
          secret: {secretName: {{ include "catstore.tokenSecret" . }}, defaultMode: 288} # 0440
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ $tls }}, defaultMode: 288, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
{{- end }}
