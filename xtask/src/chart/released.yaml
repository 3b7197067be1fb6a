# The values with which the last release is installed. A PodMonitor would need the Prometheus Operator.
config: "[[route]]"
secret: relay-secrets
migrate:
  enabled: true
  secret: migrator-secrets
  serviceAccount: { annotations: { role: migrator } }
image: { repository: registry.example.com/relay, tag: v1 }
replicas: 3
env: { OUTBOX__DATABASE__SCHEMA: orders, OTEL_RESOURCE_ATTRIBUTES: team=shop }
resources: { limits: { memory: 1Gi } }
terminationGracePeriodSeconds: 60
pod:
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{ matchExpressions: [{ key: pool, operator: Exists }] }]
  imagePullSecrets: [{ name: registry }]
  nodeSelector: { disk: ssd }
  priorityClassName: system-cluster-critical
  tolerations: [{ operator: Exists }]
serviceAccount: { annotations: { role: relay } }
