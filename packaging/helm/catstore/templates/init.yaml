{{- /*
One pod runs files/open.sh when it starts, and is ready once the cluster is open. A hook would deadlock under --wait, and Argo CD
makes every sync look like an installation.
*/}}
{{- $component := list . "init" }}
{{- $name := include "catstore.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-init
  labels: {{- include "catstore.labels" $component | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-init
  labels: {{- include "catstore.labels" $component | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}.cluster], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-init
  labels: {{- include "catstore.labels" $component | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-init}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-init, namespace: {{ .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-init
  labels: {{- include "catstore.labels" $component | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "catstore.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "catstore.podLabels" $component | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "catstore.pod" $component | nindent 6 }}
      serviceAccountName: {{ $name }}-init
      terminationGracePeriodSeconds: 1
      containers:
        - name: init
          {{- include "catstore.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              {{- .Files.Get "files/kubernetes.sh" | nindent 14 }}
              {{- .Files.Get "files/open.sh" | nindent 14 }}
          env:
            - {name: NAMESPACE, value: {{ quote .Release.Namespace }}}
            - {name: RECORD, value: {{ $name }}.cluster}
            - {name: AWAITS_RESTORE, value: {{ quote .Values.awaitRestore }}}
            - {name: CATSTORE_MASTER, value: {{ include "catstore.peers" . | quote }}}
            {{- include "catstore.adminEnv" . | nindent 12 }}
          readinessProbe:
            exec: {command: [test, -e, /tmp/open]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          volumeMounts: {{- include "catstore.adminMounts" . | nindent 12 }}
      volumes: {{- include "catstore.adminVolumes" $component | nindent 8 }}
