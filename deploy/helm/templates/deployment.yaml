apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "outbox-relay.fullname" . }}
  labels:
    {{- include "outbox-relay.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels:
      {{- include "outbox-relay.labels" . | nindent 6 }}
  # Some mistakes show only once a new relay has acquired buckets and tried an event.
  minReadySeconds: 30
  strategy:
    # An old relay stops only when its replacement is ready, so a configuration error halts the rollout but not delivery.
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  template:
    metadata:
      labels:
        {{- include "outbox-relay.labels" . | nindent 8 }}
    spec:
      serviceAccountName: {{ include "outbox-relay.fullname" . }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- include "outbox-relay.pod" . | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "outbox-relay.labels" . | nindent 14 }}
      containers:
        - name: relay
          {{- include "outbox-relay.container" . | nindent 10 }}
          args: [run]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- $env := .Values.env | default dict }}
            {{- if not (hasKey $env "OUTBOX__RELAY__NAME") }}
            - name: OUTBOX__RELAY__NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- end }}
            {{- $defaults := dict }}
            {{- /* Probes cannot reach the default loopback address. A file that listens on IPv6 keeps its setting. */}}
            {{- if and .Values.config (not (contains "[::]:9464" .Values.config)) }}
            {{- $_ := set $defaults "OUTBOX__ADMIN__LISTEN" "0.0.0.0:9464" }}
            {{- end }}
            {{- /* The last value of an attribute wins. */}}
            {{- $attributes := list (print "service.name=" (include "outbox-relay.fullname" .)) (get $env "OTEL_RESOURCE_ATTRIBUTES") "service.instance.id=$(POD_NAME)" }}
            {{- $traces := dict "OTEL_RESOURCE_ATTRIBUTES" (compact $attributes | join ",") }}
            {{- range $name, $value := omit (merge $traces $env $defaults) "POD_NAME" }}
            - { name: {{ $name }}, value: {{ quote $value }} }
            {{- end }}
          ports:
            - { name: admin, containerPort: 9464 }
          # An unready relay recovers automatically. Only a stalled relay is restarted.
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /etc/outbox-relay, readOnly: true }
            - { name: secrets, mountPath: /run/secrets/outbox, readOnly: true }
      volumes:
        - name: config
          {{- if .Values.config }}
          # Both have the same content. The next rollout deletes the first, and --no-hooks omits the second.
          projected:
            sources:
              - configMap: { name: {{ include "outbox-relay.configMap" . }}, optional: true }
              - configMap: { name: {{ include "outbox-relay.configMap" . }}-copy, optional: true }
          {{- else }}
          configMap: { name: {{ include "outbox-relay.configMap" . }} }
          {{- end }}
        - name: secrets
          secret: { secretName: {{ .Values.secret }}, defaultMode: 0440 }
