{{- /* Selector labels for relays. Migrations are a separate component. */}}
{{- define "outbox-relay.labels" -}}
app.kubernetes.io/name: outbox-relay
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: relay
{{- end }}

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

{{- /* The name includes a hash of the content, so a change triggers a rolling restart. */}}
{{- define "outbox-relay.configMap" -}}
{{ .Release.Name }}{{ with .Values.config }}-{{ sha256sum . | trunc 10 }}{{ end }}
{{- end }}
