{{- /*
A job creates the tokens, unless they exist. A template could not keep them when it is rendered without a cluster, as
Argo CD does. Like the volumes, the Secret outlives the release.
*/}}
{{- define "catstore.tokenHook" -}}
name: {{ include "catstore.tokenSecret" . }}
labels: {{- include "catstore.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- if not .Values.tokens.existingSecret }}
{{- $name := include "catstore.tokenSecret" . }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "catstore.tokenHook" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "catstore.tokenHook" . | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "catstore.tokenHook" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "catstore.tokenHook" . | nindent 2 }}
spec:
  template:
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: OnFailure
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: create-tokens
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          resources: {limits: {cpu: 100m, memory: 64Mi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - sh
            - -euc
            # Status 409 means that the Secret exists.
            - |
              cd /var/run/secrets/kubernetes.io/serviceaccount
              random() { od -An -N32 -tx1 -v /dev/urandom | tr -d ' \n'; }
              metrics=$(random)
              secret='{"metadata":{"name":"{{ $name }}"},"stringData":{"tokens":"%s\\nmonitor %s\\n","metrics":"%s"}}'
              status=$(printf "$secret" "$(random)" "$metrics" "$metrics" |
                curl -sS -o /dev/null -w '%{http_code}' --cacert ca.crt --oauth2-bearer "$(cat token)" --json @- \
                  "https://kubernetes.default.svc:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/{{ .Release.Namespace }}/secrets")
              echo "creating the Secret {{ $name }}: status $status"
              [ "$status" = 201 ] || [ "$status" = 409 ]
{{- end }}
