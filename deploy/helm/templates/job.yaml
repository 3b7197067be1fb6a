{{- if .Values.migrate.enabled }}
# Relays of the previous version keep running during the migration.
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so the name includes the version.
  name: {{ .Release.Name }}-migrate-{{ .Chart.AppVersion }}
  labels: &labels
    app.kubernetes.io/name: outbox-relay
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/component: migrate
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
      {{- include "outbox-relay.pod" . | nindent 6 }}
      containers:
        - name: migrate
          {{- include "outbox-relay.container" . | nindent 10 }}
          args: [migrate, up]
          env:
            - { name: OUTBOX__DATABASE__URL_FILE, value: /run/secrets/outbox/database_url }
            {{- range $name, $value := .Values.env }}
            - { name: {{ $name }}, value: {{ quote $value }} }
            {{- end }}
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          volumeMounts:
            - { name: secrets, mountPath: /run/secrets/outbox, readOnly: true }
      volumes:
        - name: secrets
          secret: { secretName: {{ .Values.migrate.secret }}, defaultMode: 0440 }
{{- end }}
