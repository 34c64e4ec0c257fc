{{- /*
This job runs files/prepare.sh before anything else changes. A template could not do its work when it is rendered without a
cluster, as Argo CD does.
*/}}
{{- define "catstore.hook" -}}
name: {{ include "catstore.name" . }}-prepare
labels: {{- include "catstore.labels" (list . "prepare") | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  helm.sh/hook-output-log-policy: hook-failed
{{- end }}

{{- $name := include "catstore.name" . }}
{{- $prepare := list . "prepare" }}
{{- $issues := and (include "catstore.tlsSecret" .) (not .Values.tls.existingSecret) }}
{{- $secrets := list (printf "%s-ca" $name) (printf "%s-tls" $name) (printf "%s-tokens" $name) (printf "%s.cluster" $name) }}
{{- $databases := list }}
{{- $unconfirmed := list }}
{{- range $database := include "catstore.databases" . | fromJsonArray }}
{{- if not .confirm }}
{{- $unconfirmed = append $unconfirmed (print .name (include "catstore.limitOptions" .)) }}
{{- range $number, $limits := .numbers }}
{{- $unconfirmed = append $unconfirmed (print $database.name "/" $number (include "catstore.limitOptions" ($limits | default dict))) }}
{{- end }}
{{- end }}
{{- if not .existingSecret }}
{{- $secrets = append $secrets .secret }}
{{- $databases = append $databases (printf "%s:%s:%d:%s" .name .secret (int .port) (join "," .tokens)) }}
{{- end }}
{{- end }}
# The next job compares its values with these. Like the volumes that they describe, they outlive the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-installed
  labels: {{- include "catstore.labels" $prepare | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false
data:
  replicas: {{ include "catstore.replicas" . | quote }}
  credentials: {{ include "catstore.credentials" . | quote }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "catstore.hook" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "catstore.hook" . | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
  - {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-installed], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $secrets }}, verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "catstore.hook" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-prepare}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-prepare, namespace: {{ .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "catstore.hook" . | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "catstore.podLabels" $prepare | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "catstore.pod" $prepare | nindent 6 }}
      serviceAccountName: {{ $name }}-prepare
      restartPolicy: Never
      containers:
        - name: prepare
          {{- include "catstore.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              {{- .Files.Get "files/kubernetes.sh" | nindent 14 }}
              {{- .Files.Get "files/prepare.sh" | nindent 14 }}
          env:
            - {name: RELEASE, value: {{ quote .Release.Name }}}
            - {name: NAME, value: {{ quote $name }}}
            - {name: NAMESPACE, value: {{ quote .Release.Namespace }}}
            - {name: DOMAIN, value: {{ include "catstore.domain" . }}}
            - {name: HOST, value: {{ include "catstore.host" . }}}
            - {name: PROTOCOL, value: redis{{ if include "catstore.tlsSecret" . }}s{{ end }}}
            - {name: CREDENTIALS, value: {{ include "catstore.credentials" . | quote }}}
            - {name: VOLUMES, value: {{ include "catstore.volumes" . | quote }}}
            - {name: REPLICAS, value: {{ include "catstore.replicas" . | quote }}}
            - {name: DATABASES, value: {{ join " " $databases | quote }}}
            - {name: UNCONFIRMED, value: {{ join "\n" $unconfirmed | quote }}}
            - {name: CREATES_TOKENS, value: {{ empty .Values.tokens.existingSecret | quote }}}
            {{- if $issues }}
            - {name: CERTIFICATE_NAMES, value: {{ prepend .Values.tls.extraNames (include "catstore.serviceNames" .) | join "," | quote }}}
            {{- end }}
            {{- include "catstore.adminEnv" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          volumeMounts: {{- include "catstore.adminMounts" . | nindent 12 }}
      volumes: {{- include "catstore.adminVolumes" $prepare | nindent 8 }}
