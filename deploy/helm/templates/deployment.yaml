apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "outbox-relay.fullname" . }}
  labels:
    {{- include "outbox-relay.labels" . | nindent 4 }}
spec:
  replicas: {{ kindIs "invalid" .Values.replicaCount | ternary .Values.replicas .Values.replicaCount }}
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
      {{- include "outbox-relay.podMetadata" (list . "relay" dict) | nindent 6 }}
    spec:
      serviceAccountName: {{ include "outbox-relay.serviceAccountName" . }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- include "outbox-relay.pod" . | nindent 6 }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "outbox-relay.labels" . | nindent 14 }}
        {{- end }}
      containers:
        - name: relay
          {{- include "outbox-relay.container" . | nindent 10 }}
          args: [run]
          env:
            {{- include "outbox-relay.relayEnv" . | nindent 12 }}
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
            {{- if .Values.secret }}
            - { name: secrets, mountPath: /run/secrets/outbox, readOnly: true }
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
        {{- with .Values.secret }}
        - name: secrets
          secret: { secretName: {{ . }}, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
