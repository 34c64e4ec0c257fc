{{- $values := .Values.backup }}
{{- if and $values.repository $values.volumeSize }}
{{- fail "set either backup.repository or backup.volumeSize, not both" }}
{{- end }}
{{- if or $values.repository $values.volumeSize }}
{{- $name := printf "%s-backup" (include "catstore.name" .) }}
{{- $backup := list . "backup" }}
{{- $repository := $values.repository | default "/var/lib/catstore/repository" }}
{{- if $values.volumeSize }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "catstore.labels" $backup | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  accessModes: [ReadWriteOnce]
  {{- with $values.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ $values.volumeSize }}}}
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "catstore.labels" $backup | nindent 4 }}
spec:
  # A cluster admits one archiver.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "catstore.selector" $backup | nindent 6 }}
  template:
    metadata:
      labels: {{- include "catstore.podLabels" $backup | nindent 8 }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "commands") .Values.podAnnotations | toJson }}
    spec:
      {{- include "catstore.pod" $backup | nindent 6 }}
      {{- with $values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      containers:
        {{- range list "archiver" "commands" }}
        - name: {{ . }}
          {{- include "catstore.container" $ | nindent 10 }}
          {{- if eq . "archiver" }}
          args:
            - backup
            - --follow={{ $repository }}
            {{- with $values.keep }}
            - --keep={{ . }}
            {{- end }}
            {{- if $values.confirm }}
            - --yes
            {{- end }}
          resources: {{ toJson $values.resources }}
          {{- else }}
          # `kubectl exec` runs here, so that `undo` and `restore` work while the archiver fails, and do not take its memory.
          command:
            - sh
            - -c
            - echo 'This container is for kubectl exec. For the log of the backup, add -c archiver.'; trap exit TERM; sleep infinity & wait
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {{ toJson ($values.resources.limits | default dict) }}
          {{- end }}
          env:
            - {name: CATSTORE_MASTER, value: {{ include "catstore.peers" $ | quote }}}
            {{- include "catstore.adminEnv" $ | nindent 12 }}
            {{- range $.Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $values.existingSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          volumeMounts:
            {{- include "catstore.adminMounts" $ | nindent 12 }}
            {{- if $values.volumeSize }}
            - {name: repository, mountPath: /var/lib/catstore}
            {{- end }}
            {{- range $.Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- end }}
      volumes:
        {{- include "catstore.adminVolumes" $backup | nindent 8 }}
        {{- if $values.volumeSize }}
        - {name: repository, persistentVolumeClaim: {claimName: {{ $name }}}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
