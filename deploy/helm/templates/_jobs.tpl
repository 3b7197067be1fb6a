{{- /*
The parts of a job that Helm runs as a hook. Each takes the root context and the job's name, which is also the key of
its values.
*/}}

{{- /* The prefix is shortened to leave room for the version, because a job's name is also a label of 63 characters. */}}
{{- define "outbox-relay.job.name" -}}
{{- $ := first . }}
{{- $suffix := printf "-%s-%s" (last .) $.Chart.AppVersion }}
{{- include "outbox-relay.fullname" $ | trunc (sub 63 (len $suffix) | int) | trimSuffix "-" }}{{ $suffix }}
{{- end }}

{{- /* The metadata of an object that must exist before the job, and is deleted after it. */}}
{{- define "outbox-relay.job.prerequisite" -}}
name: {{ include "outbox-relay.fullname" (first .) }}-{{ last . }}
labels:
  {{- include "outbox-relay.componentLabels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: "-1"
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- define "outbox-relay.job.configMap" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "outbox-relay.job.prerequisite" . | nindent 2 }}
data:
  outbox.toml: {{ toJson (first .).Values.config }}
{{- end }}

{{- define "outbox-relay.job.serviceAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "outbox-relay.job.prerequisite" . | nindent 2 }}
    {{- with ((get (first .).Values (last .)).serviceAccount).annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
automountServiceAccountToken: false
{{- end }}

{{- /* The account that the user supplies for the job. Empty if the chart creates one. */}}
{{- define "outbox-relay.job.existingAccount" -}}
{{- $account := (get (first .).Values (last .)).serviceAccount | default dict }}
{{- if and $account.name $account.create }}
{{- /* Helm deletes an existing object before it creates a hook of the same name. */}}
{{- fail (printf "%s.serviceAccount.name selects an existing account; remove `create: true`" (last .)) }}
{{- end }}
{{- $account.name | default (ternary "" "default" (dig "create" true $account)) }}
{{- end }}

{{- /* The pod's metadata, and its spec up to the containers. */}}
{{- define "outbox-relay.job.pod" -}}
{{- $ := first . }}
{{- $created := printf "%s-%s" (include "outbox-relay.fullname" $) (last .) -}}
metadata:
  {{- include "outbox-relay.podMetadata" (append . (get $.Values (last .))) | nindent 2 }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "outbox-relay.job.existingAccount" . | default $created }}
  {{- include "outbox-relay.pod" $ | nindent 2 }}
{{- end }}

{{- /* The container's resources and mounts. */}}
{{- define "outbox-relay.job.resourcesAndMounts" -}}
resources:
  requests: { cpu: 100m, memory: 64Mi }
  limits: { memory: 256Mi }
volumeMounts:
  - { name: config, mountPath: /etc/outbox-relay, readOnly: true }
  - { name: secrets, mountPath: /run/secrets/outbox, readOnly: true }
  {{- with (first .).Values.volumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "outbox-relay.job.volumes" -}}
{{- $ := first . -}}
- name: config
  {{- if $.Values.config }}
  configMap: { name: {{ include "outbox-relay.fullname" $ }}-{{ last . }} }
  {{- else }}
  configMap: { name: {{ include "outbox-relay.fullname" $ }}, optional: true }
  {{- end }}
# The configuration refers to the relays' secrets. The last source wins, so the job's own entries replace them.
- name: secrets
  projected:
    defaultMode: 0440
    sources:
      {{- with $.Values.secret }}
      - secret: { name: {{ . }}, optional: true }
      {{- end }}
      {{- with (get $.Values (last .)).secret }}
      - secret: { name: {{ . }} }
      {{- end }}
{{- with $.Values.volumes }}
{{ toYaml . }}
{{- end }}
{{- end }}
