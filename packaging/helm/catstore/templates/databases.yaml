{{- /*
One pod applies the declared databases when it starts, and again when a file of tokens changes. It is ready once that has
succeeded. It also runs without any, to revoke the tokens of the last one. A hook would not notice a new token in an existingSecret,
and would deadlock with an application in the same release.
*/}}
{{- $databases := include "catstore.databases" . | fromJsonArray }}
{{- $component := list . "databases" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "catstore.name" . }}-databases
  labels: {{- include "catstore.labels" $component | nindent 4 }}
spec:
  replicas: 1
  # The previous declarations must not be applied after the new ones.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "catstore.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "catstore.podLabels" $component | nindent 8 }}
      annotations: {{ merge (dict "catstore/databases" (toJson $databases | sha256sum)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "catstore.pod" $component | nindent 6 }}
      terminationGracePeriodSeconds: 1
      containers:
        - name: databases
          {{- include "catstore.container" . | nindent 10 }}
          command:
            - sh
            - -uc
            - |
              # A database that fails does not hold up the others.
              apply() {
                  catstore database apply "$@" && return
                  [ $? != 2 ] || echo "cannot apply $1; for --yes, set confirm: true for that database in the values"
                  has_failed=true
              }
              applied=
              while true; do
                  tokens=$(sha256sum /dev/null{{ if $databases }} /etc/catstore/databases/*/tokens{{ end }})
                  if [ "$tokens" != "$applied" ]; then
                      has_failed=false
                      {{- range $database := $databases }}
                      {{- $yes := ternary " --yes" "" (.confirm | default false) }}
                      apply {{ .name }} --tokens /etc/catstore/databases/{{ .name }}/tokens{{ include "catstore.limitOptions" . }}{{ with .group }} --group {{ . }}{{ end }}{{ $yes }}
                      {{- range $number, $limits := .numbers }}
                      apply {{ $database.name }}/{{ $number }}{{ include "catstore.limitOptions" ($limits | default dict) }}{{ $yes }}
                      {{- end }}
                      {{- end }}
                      catstore database prune --yes{{ range $databases }} {{ .name }}{{ end }} || has_failed=true
                      if $has_failed; then applied=; rm -f /tmp/applied; else applied=$tokens; touch /tmp/applied; fi
                  fi
                  sleep 5
              done
          env:
            - {name: CATSTORE_MASTER, value: {{ include "catstore.peers" . | quote }}}
            {{- include "catstore.adminEnv" . | nindent 12 }}
          {{- if $databases }}
          readinessProbe:
            exec: {command: [test, -e, /tmp/applied]}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- end }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            {{- include "catstore.adminMounts" . | nindent 12 }}
            {{- range $index, $database := $databases }}
            - {name: database-{{ $index }}, mountPath: /etc/catstore/databases/{{ .name }}, readOnly: true}
            {{- end }}
      volumes:
        {{- include "catstore.adminVolumes" $component | nindent 8 }}
        {{- range $index, $database := $databases }}
        - name: database-{{ $index }}
          secret: {secretName: {{ .secret }}, defaultMode: 288, items: [{key: tokens, path: tokens}]}
        {{- end }}
