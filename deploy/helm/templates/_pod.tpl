{{- /*
What the pods of relays and jobs share.

The defaults of values that 0.1.4 lacks are here, because `helm upgrade --reuse-values` ignores a new values.yaml.
*/}}

{{- /* Merges a list of maps into YAML. The last value of a key wins, and null removes the key. */}}
{{- define "outbox-relay.overlay" -}}
{{- $merged := dict }}
{{- range . }}
{{- range $key, $value := . }}
{{- $_ := set $merged $key $value }}
{{- if kindIs "invalid" $value }}{{ $_ := unset $merged $key }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $merged }}
{{- end }}

{{- /* Like overlay, but "" also removes a key, because Helm 4 drops a null in a parent chart's values.yaml. */}}
{{- define "outbox-relay.securityContext" -}}
{{- $merged := include "outbox-relay.overlay" . | fromYaml }}
{{- range $key, $value := $merged }}
{{- if eq (toString $value) "" }}{{ $_ := unset $merged $key }}{{ end }}
{{- end -}}
securityContext:
  {{- toYaml $merged | nindent 2 }}
{{- end }}

{{- /* A pod's metadata. Takes the root context, the component's name and its own values. */}}
{{- define "outbox-relay.podMetadata" -}}
{{- $ := first . }}
{{- $own := last . }}
{{- $labels := include "outbox-relay.componentLabels" (initial .) -}}
labels:
  {{- $labels | nindent 2 }}
  {{- range $key, $value := include "outbox-relay.overlay" (list $.Values.podLabels $own.podLabels) | fromYaml }}
  {{- if not (hasKey (fromYaml $labels) $key) }}
  {{ quote $key }}: {{ quote $value }}
  {{- end }}
  {{- end }}
{{- with include "outbox-relay.overlay" (list $.Values.podAnnotations $own.podAnnotations) | fromYaml }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* A pod's security and scheduling settings. */}}
{{- define "outbox-relay.pod" -}}
{{- $security := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 }}
{{- $_ := set $security "seccompProfile" (dict "type" "RuntimeDefault") -}}
automountServiceAccountToken: {{ (.Values.serviceAccount).automount | default false }}
{{ include "outbox-relay.securityContext" (list $security .Values.podSecurityContext) }}
{{- range $key := list "affinity" "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
{{- with get $.Values $key | default (get ($.Values.pod | default dict) $key) }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A container's image, security settings and envFrom. */}}
{{- define "outbox-relay.container" -}}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true }}
{{- $_ := set $security "capabilities" (dict "drop" (list "ALL")) -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{ include "outbox-relay.securityContext" (list $security .Values.securityContext) }}
{{- with .Values.envFrom }}
envFrom:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
