# The relay's configuration file: helm install … --set-file config=outbox.toml
# The chart sets admin.listen to 0.0.0.0:9464 for the probes, unless the file uses [::]:9464.
# One release runs the file's routes and every [[consumer]], which `outbox-relay init --source NAME` adds. A consumer's
# handler is a Service, so set the webhook's url to that Service, and plain_http = "anywhere" unless it has TLS.
# If empty, first create a ConfigMap that has the Deployment's name and an outbox.toml that sets admin.listen.
config: ""

# Objects are named after the release. In a parent chart whose name is part of the release's, they are named
# RELEASE-outbox-relay. Changing either value below renames them.
# Replaces `outbox-relay` in the label app.kubernetes.io/name, and names the objects RELEASE-NAME.
nameOverride: ""
# Replaces the whole name.
fullnameOverride: ""

# Name of a Secret whose entries are mounted in /run/secrets/outbox, for `url_file` and other `*_file` keys.
# Set it to "" if the relays get their secrets from `env` or `envFrom`.
# An optional second Secret has the Deployment's name with the suffix -admin. Its entries admin_token and operator_url
# override admin.token and admin.database_url of the configuration file, but not of `env`. Pods read them as they start.
secret: outbox-relay

# Runs `outbox-relay migrate up` before each install and upgrade. Existing relays keep running.
# With [[consumer]], it also creates the inbox and the schema of each consumer.
# The job gets the relays' configuration, environment and secrets, with its own database URL.
migrate:
  enabled: true
  # Name of a Secret whose database_url entry is a login with the outbox_migrator role. Relays do not need that role.
  secret: outbox-migrate
  # The job does not use the relays' account, which Helm creates later.
  serviceAccount:
    # An existing account. If empty, the chart creates one, with the suffix -migrate.
    name: ""
    # For RDS IAM authentication on EKS, set an IAM role that trusts this account: eks.amazonaws.com/role-arn
    annotations: {}
  # These override the entries that all pods get. A job never ends while an injected sidecar keeps running.
  podAnnotations: {}
  podLabels: {}

# Runs `outbox-relay provision --apply` before each install and upgrade, after the migration. It creates the exchanges,
# queues, streams and topics that are missing. The release fails if the broker is unreachable.
provision:
  enabled: false
  # Lets the release continue although a setting at the broker can lose or reorder events.
  allowUnsafe: false
  # Name of a Secret whose entries replace those of `secret`, such as an amqp_url with the right to create queues.
  secret: ""
  # `provision.env` replaces variables of `env` in the same way.
  # The other values are as for `migrate`. For SQS on EKS, this account needs its own IAM role.
  serviceAccount:
    name: ""
    annotations: {}
  podAnnotations: {}
  podLabels: {}

image:
  # A release's chart names that release's image. In a clone, build one with deploy/docker/Dockerfile.
  repository: outbox-relay
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: ""
imagePullSecrets: []

# Replicas share each route and take over from a failed replica. `replicaCount` overrides this value.
replicas: 2

# Environment variables for relays and jobs, as a map or as a Kubernetes list. OUTBOX__ variables override the
# configuration file.
# env:
#   OUTBOX__DATABASE__SCHEMA: orders
#   OUTBOX__DATABASE__URL:
#     valueFrom: { secretKeyRef: { name: orders-database, key: uri } }
envFrom: []

# More volumes for relays and jobs. The chart's own are named `config` and `secrets`.
volumes: []
volumeMounts: []

resources:
  requests: { cpu: 100m, memory: 128Mi }
  # A route holds up to 150 MiB of events: window_bytes, queue_bytes and a batch.
  limits: { memory: 512Mi }

# Must be at least `relay.shutdown_grace` (20 s) plus 12 s.
terminationGracePeriodSeconds: 35

# For the pods of relays and jobs. The selector's labels cannot be replaced.
podAnnotations: {}
podLabels: {}

# Each key replaces one default, and "" removes it. The defaults are runAsNonRoot, the RuntimeDefault seccompProfile,
# and 65532 for runAsUser, runAsGroup and fsGroup.
podSecurityContext: {}
# The same for containers. The defaults are readOnlyRootFilesystem, no privilege escalation and no capabilities.
securityContext: {}

# Scheduling of relays and jobs.
affinity: {}
nodeSelector: {}
priorityClassName: ""
tolerations: []
# For relays only. Replaces the default, which prefers different nodes.
topologySpreadConstraints: []

# Also accepts affinity, imagePullSecrets, nodeSelector, priorityClassName and tolerations. The values above win.
pod: {}

serviceAccount:
  # To use an existing account, set this to false and give its name.
  create: true
  # Defaults to the Deployment's name.
  name: ""
  # Mounts a Kubernetes API token in every pod. The relay does not need one.
  automount: false
  # For SQS or SNS on EKS, set the IAM role: eks.amazonaws.com/role-arn
  annotations: {}

# Requires the Prometheus Operator.
podMonitor:
  enabled: false
  # Labels that your Prometheus instance selects, often `release`.
  labels: {}
