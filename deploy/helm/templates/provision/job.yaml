{{- if (.Values.provision).enabled }}
{{- $job := list . "provision" }}
# Runs before the relays are deployed. They are unready on an empty broker, so `--wait` would never reach a later hook.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "outbox-relay.job.name" $job }}
  labels:
    {{- include "outbox-relay.componentLabels" $job | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "1"
spec:
  backoffLimit: 5
  ttlSecondsAfterFinished: 86400
  template:
    {{- include "outbox-relay.job.pod" $job | nindent 4 }}
      containers:
        - name: provision
          {{- include "outbox-relay.container" . | nindent 10 }}
          args: [provision, --apply{{ if .Values.provision.allowUnsafe }}, --allow-unsafe{{ end }}]
          env:
            {{- $own := include "outbox-relay.variables" .Values.provision.env | fromJsonArray }}
            {{- /* The relay rejects a key that is set together with its `_FILE` form. */}}
            {{- $replaced := list }}
            {{- range $own }}{{ $replaced = append $replaced (trimSuffix "_FILE" .name) }}{{ end }}
            {{- range include "outbox-relay.variables" .Values.env | fromJsonArray }}
            {{- if not (has (trimSuffix "_FILE" .name) $replaced) }}
            {{- include "outbox-relay.variable" . | nindent 12 }}
            {{- end }}
            {{- end }}
            {{- range $own }}
            {{- include "outbox-relay.variable" . | nindent 12 }}
            {{- end }}
          {{- include "outbox-relay.job.resourcesAndMounts" $job | nindent 10 }}
      volumes:
        {{- include "outbox-relay.job.volumes" $job | nindent 8 }}
{{- end }}
