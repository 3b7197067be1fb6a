{{- if .Values.podMonitor.enabled }}
# Scrapes the pods directly, so no Service is needed.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "outbox-relay.fullname" . }}
  labels:
    {{- include "outbox-relay.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "outbox-relay.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - { port: admin, path: /metrics, interval: 15s }
{{- end }}
