{{- /* The label app.kubernetes.io/name. It is in the immutable selector, so a dependency's alias does not change it. */}}
{{- define "outbox-relay.name" -}}
{{ .Values.nameOverride | default "outbox-relay" | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- /*
The name of the relays' objects, and the prefix of all others.

Existing releases depend on it being the release's name, also where the chart is a dependency. Helm's conventional
RELEASE-NAME is therefore used only with nameOverride, or where a parent chart would take the release's name.
*/}}
{{- define "outbox-relay.fullname" -}}
{{- $name := include "outbox-relay.name" . }}
{{- $fullname := .Release.Name }}
{{- if .Values.fullnameOverride }}
{{- $fullname = .Values.fullnameOverride }}
{{- else if include "outbox-relay.parentHasReleaseName" . }}
{{- $fullname = printf "%s-%s" .Release.Name $name }}
{{- else if and .Values.nameOverride (not (contains $name .Release.Name)) }}
{{- $fullname = printf "%s-%s" .Release.Name $name }}
{{- end }}
{{- $fullname | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- /*
Not empty if the release's name contains a parent chart's, because a chart from `helm create` then names its objects
after the release. Empty if this chart's Deployment already has that name.
*/}}
{{- define "outbox-relay.parentHasReleaseName" -}}
{{- /* A dependency's path is PARENT/charts/CHART/templates. */}}
{{- range initial (splitList "/charts/" .Template.BasePath) }}
{{- if contains . $.Release.Name }}
{{- $deployed := lookup "apps/v1" "Deployment" $.Release.Namespace $.Release.Name }}
{{- $selector := dig "spec" "selector" "matchLabels" dict $deployed }}
{{- if not (deepEqual $selector (include "outbox-relay.labels" $ | fromYaml)) }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The labels of a component. Takes the root context and the component's name. */}}
{{- define "outbox-relay.componentLabels" -}}
{{- $ := first . -}}
app.kubernetes.io/name: {{ include "outbox-relay.name" $ }}
app.kubernetes.io/instance: {{ $.Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- /* Selector labels for relays. Each job is a separate component. */}}
{{- define "outbox-relay.labels" -}}
{{ include "outbox-relay.componentLabels" (list . "relay") }}
{{- end }}

{{- /* The name includes a hash of the content, so a change triggers a rolling restart. */}}
{{- define "outbox-relay.configMap" -}}
{{ include "outbox-relay.fullname" . }}{{ with .Values.config }}-{{ sha256sum . | trunc 10 }}{{ end }}
{{- end }}

{{- define "outbox-relay.serviceAccountName" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $account.name | default (ternary (include "outbox-relay.fullname" .) "default" (dig "create" true $account)) }}
{{- end }}
