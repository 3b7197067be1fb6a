# PostgreSQL, RabbitMQ and a relay, for evaluation; see README.md. Ports are published only on loopback.
name: outbox

x-relay: &relay
  # Only the service `relay` builds the image, because concurrent builds of one tag collide. No registry has it.
  image: outbox-relay
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  volumes: ["./outbox.toml:/etc/outbox-relay/outbox.toml:ro"]
  secrets: [database_url, amqp_url]

services:
  postgres:
    image: postgres:18
    environment:
      POSTGRES_DB: app
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
    secrets: [postgres_password]
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql"]
    healthcheck:
      # Checks over TCP, because the temporary server that initializes the database listens only on its socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=postgres]
      interval: 2s
      retries: 30

  rabbitmq:
    image: rabbitmq:4-management
    # RabbitMQ stores its data under the node name, so the hostname must be stable.
    hostname: rabbitmq
    configs:
      - source: definitions
        target: /etc/rabbitmq/conf.d/20-definitions.conf
    secrets: [rabbitmq.json]
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672"]
    volumes: ["rabbitmq:/var/lib/rabbitmq"]

  migrate:
    <<: *relay
    # After a rollback, `migrate up` rejects the newer schema. The relay may start if no migration is pending.
    entrypoint: [sh, -c, "outbox-relay migrate up || outbox-relay migrate status"]
    restart: "no"
    depends_on:
      postgres: { condition: service_healthy }

  # Creates the exchange and the queue. It fails and runs again until RabbitMQ is up.
  provision:
    <<: *relay
    command: [provision, --apply]
    restart: on-failure
    depends_on: [rabbitmq]

  # The relay can start before the broker.
  relay:
    <<: *relay
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    restart: unless-stopped
    # At least relay.shutdown_grace (20 s) plus 12 s.
    stop_grace_period: 35s
    ports: ["127.0.0.1:9464:9464"]
    # The console's token. It is not one of the `secrets`, because those cannot be optional.
    env_file: [{ path: ./secrets/admin.env, required: false }]
    depends_on:
      migrate: { condition: service_completed_successfully }

configs:
  definitions:
    content: load_definitions = /run/secrets/rabbitmq.json

secrets:
  postgres_password: { file: ./secrets/postgres_password }
  database_url: { file: ./secrets/database_url }
  amqp_url: { file: ./secrets/amqp_url }
  rabbitmq.json: { file: ./secrets/rabbitmq.json }

volumes:
  postgres:
  rabbitmq:
