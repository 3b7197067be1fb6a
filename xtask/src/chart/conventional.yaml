# The values that a user of other charts expects.
enabled: true
fullnameOverride: events
config: "[[route]]"
secret: ""
replicaCount: 1
image: { pullPolicy: Always }
imagePullSecrets: [{ name: registry }]
podAnnotations: { example.com/mesh: "true" }
podLabels: { team: shop, app.kubernetes.io/name: ignored }
podSecurityContext: { runAsUser: 1000660000, fsGroup: "" }
securityContext: { runAsGroup: 1000 }
serviceAccount: { create: false, name: existing }
env:
  - { name: OUTBOX__DATABASE__URL, valueFrom: { secretKeyRef: { name: database, key: uri } } }
envFrom: [{ secretRef: { name: broker } }]
volumes: [{ name: ca, secret: { secretName: ca } }]
volumeMounts: [{ name: ca, mountPath: /etc/ca }]
nodeSelector: { disk: ssd }
tolerations: [{ operator: Exists }]
topologySpreadConstraints: [{ maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule }]
migrate:
  serviceAccount: { name: existing }
  podAnnotations: { example.com/mesh: "false" }
provision:
  enabled: true
  env:
    OUTBOX__ROUTE__0__RABBITMQ__URL: { valueFrom: { secretKeyRef: { name: administrator, key: uri } } }
