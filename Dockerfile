# Build the image with `docker build -t catstore .`. docs/containers.md says how to run it.
#
# Both base images must be Debian-based, and the runtime image's glibc must be at least as new as the builder's.
ARG BUILDER_IMAGE=rust:1-bookworm
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM ${BUILDER_IMAGE} AS builder
WORKDIR /src
# Install the build tools in their own layer, which stays cached when the sources change.
COPY scripts/setup scripts/setup
RUN scripts/setup
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    make build && install -D -s target/release/catstore /out/catstore && install -D -m 644 -t /out/doc LICENSE

FROM ${RUNTIME_IMAGE}
LABEL org.opencontainers.image.title="catstore" \
      org.opencontainers.image.description="A distributed key-value store" \
      org.opencontainers.image.licenses="Apache-2.0"

# The health check uses curl, and the Helm chart's proxy is HAProxy. A new named volume inherits the owner and the mode of the
# directory it is mounted on. /etc/catstore is for the servers' secrets, and /run/catstore for a URL that an application reads.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl haproxy libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 catstore \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/catstore \
        --shell /usr/sbin/nologin catstore \
    && install -d -o catstore -g catstore -m 700 /var/lib/catstore /etc/catstore \
    && install -d -o catstore -g catstore -m 755 /run/catstore
COPY --from=builder /out/catstore /usr/local/bin/catstore
COPY --from=builder /out/doc /usr/share/doc/catstore

USER 10001:10001
# To use another port, set CATSTORE_PORT so that the health check uses it too.
ENV CATSTORE_DATA=/var/lib/catstore \
    CATSTORE_DEPLOYMENT=container \
    CATSTORE_HOST=:: \
    CATSTORE_PORT=3000
VOLUME /var/lib/catstore
EXPOSE 3000

# /readyz needs no token. The probe uses TLS if CATSTORE_TLS_CERT is set, and skips certificate verification
# because it connects over loopback and sends no credentials.
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s \
    CMD curl --fail --silent --show-error --insecure --noproxy '*' \
        "http${CATSTORE_TLS_CERT:+s}://127.0.0.1:${CATSTORE_PORT}/readyz"

# A node that listens beyond loopback needs CATSTORE_TOKEN_FILE, and TLS or CATSTORE_PLAINTEXT. The default command, a
# server without peers, needs only the token.
ENTRYPOINT ["catstore"]
CMD ["server", "--plaintext-if-alone"]
