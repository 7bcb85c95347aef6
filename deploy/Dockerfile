# The images skerry-edge and skerry-control: the program and the C library, run by the user 10001, without a shell.
#
# From source, in the root of the repository:
#
#   docker build -f deploy/Dockerfile --target skerry-edge -t skerry-edge:0.5.0 .
#   docker build -f deploy/Dockerfile --target skerry-control -t skerry-control:0.5.0 .
#
# With --build-arg CDN_COMMIT="$(git log -1 --abbrev=10 --format='%h %cs')", the programs' --version shows the commit.
#
# From a directory with finished programs, LICENSE-APACHE, LICENSE-MIT, and the output of deploy/dependencies as
# LICENSE-THIRD-PARTY:
#
#   docker build -f deploy/Dockerfile --target prebuilt-edge -t skerry-edge:0.5.0 DIR
#   docker build -f deploy/Dockerfile --target prebuilt-control -t skerry-control:0.5.0 DIR
#
# These two targets run no command, so they need no emulator for another --platform. They come first, because the
# classic builder builds every stage above its target. For that builder, there is also no `syntax` line or cache mount.

# The source of the C library. It must have the architecture of the programs.
ARG DEBIAN=debian:bookworm-slim
FROM ${DEBIAN} AS debian

# --- Everything but the programs.
FROM scratch AS base
COPY --from=debian /usr/lib/*-linux-gnu/libc.so.6 /usr/lib/*-linux-gnu/libm.so.6 /usr/lib/*-linux-gnu/libgcc_s.so.1 \
                   /usr/lib/*-linux-gnu/ld-linux-*.so.? /lib/
# On amd64, programs look for the loader here.
COPY --from=debian /usr/lib/*-linux-gnu/ld-linux-*.so.? /lib64/
COPY --from=debian /usr/share/doc/libc6/copyright /usr/share/doc/libc6/
COPY --from=debian /usr/share/doc/gcc-12-base/copyright /usr/share/doc/libgcc-s1/
# /srv is empty. A new volume gets the owner of its mount point.
COPY --from=debian --chown=10001:10001 /srv /var/lib/cdn
COPY LICENSE-* /usr/share/doc/cdn/
ENV PATH=/usr/local/bin:/usr/bin:/bin STATE_DIRECTORY=/var/lib/cdn
USER 10001:10001
WORKDIR /var/lib/cdn
VOLUME /var/lib/cdn
# Without this line, Docker takes any signal that it sends, even SIGHUP, for a stop and does not restart the container.
STOPSIGNAL SIGTERM

FROM base AS edge-base
# Docker gives no capabilities to a user other than root. setpriv does, for ports below 1024 in the host's network.
COPY --from=debian /usr/bin/setpriv /usr/bin/
COPY --from=debian /usr/lib/*-linux-gnu/libcap-ng.so.0 /lib/
COPY --from=debian /usr/share/doc/util-linux/copyright /usr/share/doc/util-linux/
COPY --from=debian /usr/share/doc/libcap-ng0/copyright /usr/share/doc/libcap-ng0/
EXPOSE 8080 7946/udp 7947 9090
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
    CMD ["edge-node", "healthy", "--admin", "127.0.0.1:9090"]
ENTRYPOINT ["edge-node"]

FROM base AS control-base
COPY --from=debian --chown=10001:10001 /srv /var/lib/cdn-control
EXPOSE 7900 7945/udp 8088
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
    CMD ["control-plane", "healthy", "--api", "http://127.0.0.1:7900"]
ENTRYPOINT ["control-plane"]

# --- Images from finished programs.
FROM edge-base AS prebuilt-edge
COPY edge-node /usr/local/bin/

FROM control-base AS prebuilt-control
COPY control-plane /usr/local/bin/

# --- The skeleton: every manifest, and an empty root file for every target. A change in the code does not change the
# --- skeleton, so the layer with the compiled dependencies stays cached. third_party/ is a dependency, so it is kept.
# --- Files that the code embeds are not needed until the second `COPY . .` below; .dockerignore must let them through.
FROM rust:1-bookworm AS skeleton
WORKDIR /src
COPY . .
RUN mv third_party / \
 && find . -name '*.rs' -path '*/src/*' ! -name lib.rs ! -name main.rs ! -path '*/src/bin/*' -delete \
 && find . -name '*.rs' -exec sh -c 'for f; do echo "fn main() { }" >"$f"; done' sh {} + \
 && find . -type f ! -name '*.rs' ! -name Cargo.toml ! -name Cargo.lock ! -path './.cargo/*' -delete \
 && find . -type d -empty -delete \
 && mv /third_party .

# --- Images from source.
FROM rust:1-bookworm AS build
WORKDIR /src
ENV CARGO_TARGET_DIR=/target
COPY --from=skeleton /src .
RUN cargo build --locked --profile dist --package edge-node --package control-plane
COPY . .
RUN deploy/dependencies edge-node >/target/edge-node.txt && deploy/dependencies control-plane >/target/control-plane.txt
ARG CDN_COMMIT
# Cargo compares modification times, and the files of a checkout may be older than the skeleton's build.
RUN find . -name '*.rs' ! -path './third_party/*' -exec touch {} + \
 && cargo build --locked --profile dist --package edge-node --package control-plane

FROM edge-base AS skerry-edge
COPY --from=build /target/edge-node.txt /usr/share/doc/cdn/LICENSE-THIRD-PARTY
COPY --from=build /target/dist/edge-node /usr/local/bin/

FROM control-base AS skerry-control
COPY --from=build /target/control-plane.txt /usr/share/doc/cdn/LICENSE-THIRD-PARTY
COPY --from=build /target/dist/control-plane /usr/local/bin/

# --- The images of the demo in docker-compose.yml, whose control plane starts from the script control-plane.sh.
FROM skerry-edge AS edge-node

FROM skerry-control AS control-plane
COPY --from=debian /usr/bin/dash /bin/sh
COPY --from=debian /usr/bin/tr /usr/bin/cut /usr/bin/
