# `make image` packages a binary that is already built. To compile it here instead, run this in the root of the
# repository. The first build also compiles RocksDB.
#
#   docker build -f deploy/docker/Dockerfile --build-arg FLOTILLA_COMMIT=$(git rev-parse --short HEAD) -t flotilla .

ARG BASE=docker.io/library/debian:bookworm-slim

FROM $BASE AS base
# Backups need the CA certificates. Health checks and the hooks of the Helm chart need the rest.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl jq openssl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 flotilla \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/flotilla --shell /usr/sbin/nologin flotilla \
    && install -d -o flotilla -g flotilla -m 700 /var/lib/flotilla
COPY deploy/docker/flotilla /usr/local/bin/
USER 10001:10001
WORKDIR /var/lib/flotilla
VOLUME /var/lib/flotilla
# Clients (gRPC), HTTP, Redis, other nodes, and etcd.
EXPOSE 7101 7201 7301 7401 7501
HEALTHCHECK --interval=5s --timeout=5s --start-period=1m CMD \
    curl -fsk --noproxy '*' https://127.0.0.1:7201/readyz || curl -fsS --noproxy '*' http://127.0.0.1:7201/readyz
ENTRYPOINT ["flotilla"]

FROM base AS prebuilt
COPY files/ /usr/local/
# This fails if the binary needs newer libraries than BASE has.
RUN flotilla --version

FROM docker.io/library/rust:1.95.0-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev python3
WORKDIR /src
COPY . .
ARG FLOTILLA_COMMIT
RUN --mount=type=cache,target=/root/.cache/flotilla \
    --mount=type=cache,target=/usr/local/cargo/registry \
    make build CARGO_FLAGS=--locked \
    && scripts/image.sh --files target/debug/flotilla /files

FROM base
COPY --from=build /files/ /usr/local/
