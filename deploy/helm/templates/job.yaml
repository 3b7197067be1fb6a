{{- if .Values.migrate.enabled }}
# Relays of the previous version keep running during the migration.
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so the name includes the version.
  name: {{ include "outbox-relay.fullname" . }}-migrate-{{ .Chart.AppVersion }}
  labels: &labels
    {{- include "outbox-relay.componentLabels" (list . "migrate") | nindent 4 }}
  # Helm runs this job before installing or upgrading, and replaces the previous one.
  annotations: { helm.sh/hook: "pre-install,pre-upgrade" }
spec:
  backoffLimit: 5
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: *labels
    spec:
      restartPolicy: Never
      serviceAccountName: {{ include "outbox-relay.fullname" . }}-migrate
      {{- include "outbox-relay.pod" . | nindent 6 }}
      containers:
        - name: migrate
          {{- include "outbox-relay.container" . | nindent 10 }}
          args: [migrate, up]
          env:
            - { name: OUTBOX__DATABASE__URL_FILE, value: /run/secrets/outbox/database_url }
            {{- range $name, $value := omit (.Values.env | default dict) "OUTBOX__DATABASE__URL" "OUTBOX__DATABASE__URL_FILE" }}
            - { name: {{ $name }}, value: {{ quote $value }} }
            {{- end }}
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          volumeMounts:
            - { name: config, mountPath: /etc/outbox-relay, readOnly: true }
            - { name: secrets, mountPath: /run/secrets/outbox, readOnly: true }
      volumes:
        - name: config
          {{- if .Values.config }}
          configMap: { name: {{ include "outbox-relay.fullname" . }}-migrate }
          {{- else }}
          configMap: { name: {{ include "outbox-relay.fullname" . }}, optional: true }
          {{- end }}
        # The configuration refers to the relays' secrets. The last source wins, so database_url is the migrator's.
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: { name: {{ .Values.secret }}, optional: true }
              - secret: { name: {{ .Values.migrate.secret }} }
{{- end }}
