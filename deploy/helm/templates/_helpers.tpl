{{- /* Pod settings shared by relays and migrations. */}}
{{- define "outbox-relay.pod" -}}
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.pod }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- /* Container settings shared by relays and migrations. */}}
{{- define "outbox-relay.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}
