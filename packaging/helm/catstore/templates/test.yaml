{{- $test := list . "test" }}
{{- $databases := include "catstore.databases" . | fromJsonArray }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "catstore.name" . }}-test
  labels: {{- include "catstore.podLabels" $test | nindent 4 }}
  annotations: {{ merge (dict "helm.sh/hook" "test") .Values.podAnnotations | toJson }}
spec:
  {{- include "catstore.pod" $test | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "catstore.container" . | nindent 6 }}
      # The cluster is healthy, and each application can read with its token, at the address in its URL.
      command:
        - sh
        - -euc
        - |
          catstore status --check
          {{- range $databases }}
          token=$(grep -m 1 '^[^#]*catdb_' /etc/catstore/databases/{{ .name }}/tokens)
          CATSTORE_MASTER="redis{{ if include "catstore.tlsSecret" $ }}s{{ end }}://default:${token#read }@{{ include "catstore.host" $ }}:{{ .port }}" \
              catstore list --limit 1 >/dev/null
          echo "database {{ .name }} accepts its token"
          {{- end }}
      env:
        - {name: CATSTORE_MASTER, value: {{ include "catstore.peers" . | quote }}}
        {{- include "catstore.adminEnv" . | nindent 8 }}
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 128Mi}
      volumeMounts:
        {{- include "catstore.adminMounts" . | nindent 8 }}
        {{- range $index, $database := $databases }}
        - {name: database-{{ $index }}, mountPath: /etc/catstore/databases/{{ .name }}, readOnly: true}
        {{- end }}
  volumes:
    {{- include "catstore.adminVolumes" $test | nindent 4 }}
    {{- range $index, $database := $databases }}
    - name: database-{{ $index }}
      secret: {secretName: {{ .secret }}, defaultMode: 288, items: [{key: tokens, path: tokens}]}
    {{- end }}
