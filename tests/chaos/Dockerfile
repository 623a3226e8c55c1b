# The program and its fault tests, for docker-compose.yml in this folder.

ARG BUILDER=rust:1.100.1-bookworm
# An image with a shell, and a glibc at least as new as that of BUILDER.
ARG BASE=debian:bookworm-slim

FROM ${BUILDER} AS build
ARG PROFILE=release
WORKDIR /source
COPY . .
RUN cargo build --locked --package kvorum --package kvorum-jepsen --profile "$PROFILE" \
    && install -D -t /programs target/*/kvorum target/*/kvorum-jepsen

FROM ${BASE}
COPY --from=build /programs/ /usr/local/bin/
# The tests keep the servers' data below cargo's folder.
ENV KVORUM_BIN=/usr/local/bin/kvorum CARGO_TARGET_DIR=/data
VOLUME /data
ENTRYPOINT ["kvorum-jepsen"]
