{{- if .Values.migrate.enabled }}
{{- $job := list . "migrate" }}
# Relays of the previous version keep running during the migration.
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so the name includes the version.
  name: {{ include "outbox-relay.job.name" $job }}
  labels:
    {{- include "outbox-relay.componentLabels" $job | nindent 4 }}
  # Helm runs this job before installing or upgrading, and replaces the previous one.
  annotations: { helm.sh/hook: "pre-install,pre-upgrade" }
spec:
  backoffLimit: 5
  ttlSecondsAfterFinished: 86400
  template:
    {{- include "outbox-relay.job.pod" $job | nindent 4 }}
      containers:
        - name: migrate
          {{- include "outbox-relay.container" . | nindent 10 }}
          {{- if .Values.envFrom }}
          # envFrom may hold the relays' database URL, which only an argument can override.
          args: [migrate, up, --set, database.url_file=/run/secrets/outbox/database_url]
          env:
          {{- else }}
          args: [migrate, up]
          env:
            - { name: OUTBOX__DATABASE__URL_FILE, value: /run/secrets/outbox/database_url }
          {{- end }}
            {{- range include "outbox-relay.variables" .Values.env | fromJsonArray }}
            {{- if not (has .name (list "OUTBOX__DATABASE__URL" "OUTBOX__DATABASE__URL_FILE")) }}
            {{- include "outbox-relay.variable" . | nindent 12 }}
            {{- end }}
            {{- end }}
          {{- include "outbox-relay.job.resourcesAndMounts" $job | nindent 10 }}
      volumes:
        {{- include "outbox-relay.job.volumes" $job | nindent 8 }}
{{- end }}
