# A Kvorum server. The image contains only the static binary, its licence notices and two empty directories. From the root of the checkout:
#
#   docker build -f deploy/docker/Dockerfile -t kvorum .
#
# For profile-guided optimisation, use `cargo xtask image --pgo` instead.

# An image with Rust and a C compiler for glibc.
ARG BUILDER=rust:1.100.1-bookworm
# For a shell in the image, use another base, such as debian:stable-slim.
ARG BASE=scratch

FROM ${BUILDER} AS build
# The Cargo profile. `release` builds faster. `quick` is faster still, but leaves rarely used code unoptimised.
ARG PROFILE=dist
# The commit that `kvorum --version` shows.
ARG KVORUM_BUILD_COMMIT
WORKDIR /source
COPY . .
# S3 backups and imports need the CA certificates.
RUN cargo rustc --locked --package kvorum --bin kvorum --profile "$PROFILE" -- -C target-feature=+crt-static -C strip=debuginfo \
    && install -D target/*/kvorum /image/usr/local/bin/kvorum \
    && mkdir -p /image/usr/share/doc/kvorum \
    && cargo run --locked --package kvorum-xtask -- notices > /image/usr/share/doc/kvorum/copyright \
    && find /etc -path /etc/ssl/certs/ca-certificates.crt -exec cp --parents {} /image \; \
    && mkdir /data

# `cargo xtask image` and the tests use this stage with a prebuilt binary.
FROM ${BASE}

COPY --from=build /image/ /
# The user below owns these directories, so the user also owns a named volume that is mounted there for the first time.
COPY --from=build --chown=10001:10001 /data/ /data/
COPY --from=build --chown=10001:10001 /data/ /backups/

USER 10001:10001

# Each setting is a variable KVORUM_<NAME>. In a cluster, set KVORUM_ANNOUNCE_HOST (the server's address for clients) and
# KVORUM_PEER_HOST (its address for the other servers) for each server.
# KVORUM_LAUNCHER turns protected mode off by default, because the clients of a published port look remote.
ENV KVORUM_DIR=/data KVORUM_BIND=0.0.0.0 KVORUM_LAUNCHER=image
VOLUME /data

# Clients of shards 0 to 2; other servers and administration; HTTP; clients of Redis Sentinel.
EXPOSE 7100-7102 7198 7199 26379

# `kvorum healthcheck` reads the port from the environment, as the server does.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=3 CMD ["kvorum", "healthcheck"]

# On SIGTERM the server transfers its leaderships to other servers before it exits.
STOPSIGNAL SIGTERM
ENTRYPOINT ["kvorum"]
CMD ["server"]
