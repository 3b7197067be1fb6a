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
secret: outbox-relay

# Runs `outbox-relay migrate up` before each install and upgrade. Existing relays keep running.
# With [[consumer]], it also creates the inbox and the schema of each consumer.
# The job gets the relays' configuration, environment and secrets, with its own database URL.
migrate:
  enabled: true
  # Name of a Secret whose database_url entry is a login with the outbox_migrator role. Relays do not need that role.
  secret: outbox-migrate
  # The job runs as RELEASE-migrate, which does not inherit the relays' annotations.
  serviceAccount:
    # For RDS IAM authentication on EKS, set an IAM role that trusts this account: eks.amazonaws.com/role-arn
    annotations: {}

image:
  # No image is published. Build one with deploy/docker/Dockerfile.
  repository: outbox-relay
  # Defaults to the chart's appVersion.
  tag: ""

# Replicas share each route and take over from a failed replica.
replicas: 2

# Environment variables for relays and migrations. OUTBOX__ variables override the configuration file:
# OUTBOX__DATABASE__SCHEMA: orders
env: {}

resources:
  requests: { cpu: 100m, memory: 128Mi }
  # A route holds up to 150 MiB of events: window_bytes, queue_bytes and a batch.
  limits: { memory: 512Mi }

# Must be at least `relay.shutdown_grace` (20 s) plus 12 s.
terminationGracePeriodSeconds: 35

# Additional pod settings: affinity, imagePullSecrets, nodeSelector, priorityClassName, tolerations.
pod: {}

serviceAccount:
  # For SQS or SNS on EKS, set the IAM role: eks.amazonaws.com/role-arn
  annotations: {}

# Requires the Prometheus Operator.
podMonitor:
  enabled: false
  # Labels that your Prometheus instance selects, often `release`.
  labels: {}
