# Build from the root of the repository. The first build also compiles RocksDB.
#
#   docker build -f deploy/docker/Dockerfile --build-arg FLOTILLA_COMMIT=$(git rev-parse --short HEAD) -t flotilla .

FROM docker.io/library/rust:1.95.0-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends dpkg-dev libclang-dev python3
RUN rustup component add llvm-tools
WORKDIR /src
COPY . .
ARG FLOTILLA_COMMIT
RUN --mount=type=cache,target=/root/.cache/flotilla \
    --mount=type=cache,target=/usr/local/cargo/registry \
    make dist CARGO_FLAGS=--locked \
    && mkdir /dist \
    && tar -xf target/dist/flotilla-*.tar.gz --strip-components=1 -C /dist

FROM docker.io/library/debian:bookworm-slim
# Backups to an object store need the CA certificates, and health checks need curl.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 flotilla \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/flotilla --shell /usr/sbin/nologin flotilla \
    && install -d -o flotilla -g flotilla -m 700 /var/lib/flotilla
COPY --from=build /dist/bin/ /usr/local/bin/
COPY --from=build /dist/share/doc/ /usr/local/share/doc/
USER 10001:10001
VOLUME /var/lib/flotilla
# Clients (gRPC), HTTP, and other nodes.
EXPOSE 7101 7201 7301 7401
ENTRYPOINT ["flotilla"]
CMD ["--help"]
