# Build from the repository root, with BuildKit:
#   docker build -f deploy/docker/Dockerfile -t outbox-relay --build-arg OUTBOX_COMMIT="$(git rev-parse --short=12 HEAD)" .

# The stage that provides the binary: `build` compiles it, and `release` takes it from the archives.
ARG BINARY=build

FROM rust:1.100-bookworm AS build
WORKDIR /outbox
COPY . .
# Brokers to compile in. Fewer brokers build faster.
ARG BROKERS=rabbitmq,nats,sqs,sns,kafka,redis,pubsub,webhook
ARG OUTBOX_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/outbox/target \
    cargo build --locked --profile dist -p outbox-relay --bin outbox-relay --features "cli,traces,$BROKERS" \
    && install -D target/dist/outbox-relay /out/bin/outbox-relay

# The context is the directory that `cargo xtask dist --assemble` lays out.
FROM scratch AS release
ARG TARGETARCH
COPY $TARGETARCH/ /out/

FROM $BINARY AS binary

FROM debian:bookworm-slim
# CA certificates for TLS.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=binary /out/ /usr/local/
# Mount outbox.toml here. The relay writes no files, so the root file system can be read-only.
WORKDIR /etc/outbox-relay
USER 65532:65532
EXPOSE 9464
# Uses bash because the image has no HTTP client, and /livez because a relay recovers from outages without a restart.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/9464 && printf 'GET /livez HTTP/1.0\\r\\n\\r\\n' >&3 && grep -q '^HTTP/1.. 200' <&3"]
ENTRYPOINT ["outbox-relay"]
CMD ["run"]
