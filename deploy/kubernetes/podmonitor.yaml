# Scrapes the pods directly, so no Service is needed.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: outbox-relay
  labels:
    app.kubernetes.io/name: outbox-relay
    app.kubernetes.io/instance: outbox-relay
    app.kubernetes.io/component: relay
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: outbox-relay
      app.kubernetes.io/instance: outbox-relay
      app.kubernetes.io/component: relay
  podMetricsEndpoints:
    - { port: admin, path: /metrics, interval: 15s }
