# Builds the image of a node from a checkout, for linux/amd64, linux/arm64 or linux/arm/v7. See docs/how-to/install.md.

# The compiler runs natively and cross-compiles, which is much faster than emulating it. Older versions of buildah leave
# the platform arguments empty, and build for their own machine.
FROM --platform=$BUILDPLATFORM docker.io/library/rust:1.100-slim-bookworm AS build
ARG TARGETARCH
ARG TARGETVARIANT
RUN set -eu; \
    host=$(dpkg --print-architecture); \
    case "${TARGETARCH:-$host}/${TARGETVARIANT:-}" in \
        amd64/*) debian=amd64 gcc=x86-64-linux-gnu triple=x86_64-unknown-linux-gnu ;; \
        arm64/*) debian=arm64 gcc=aarch64-linux-gnu triple=aarch64-unknown-linux-gnu ;; \
        arm/v7 | arm/ | armhf/) debian=armhf gcc=arm-linux-gnueabihf triple=armv7-unknown-linux-gnueabihf ;; \
        *) echo "error: the platform must be linux/amd64, linux/arm64 or linux/arm/v7" >&2; exit 1 ;; \
    esac; \
    set -- python3; \
    [ "$debian" = "$host" ] || set -- "$@" "gcc-$gcc" "libc6-dev-$debian-cross"; \
    apt-get update; \
    apt-get install --yes --no-install-recommends "$@"; \
    rustup target add "$triple"; \
    echo "$triple" >/triple

WORKDIR /source
COPY . .
# Any value selects the profile that builds faster, and produces a larger and slower program.
ARG QUICK
ARG SOURCE_DATE_EPOCH
RUN set -eu; \
    export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(date +%s)}"; \
    cargo xtask dist --target "$(cat /triple)" --image-layer /image.tar ${QUICK:+--quick}; \
    mkdir /image; \
    tar --extract --file /image.tar --directory /image --numeric-owner; \
    rm -r target /image.tar

# A test compares these settings with those in xtask/dist/dist/image.py.
FROM scratch
COPY --from=build /image/ /
LABEL org.opencontainers.image.title="macula" \
    org.opencontainers.image.description="A peer-to-peer mesh for edge applications and devices. It provides discovery, publish/subscribe, RPC and coordination over one encrypted UDP port, without a broker." \
    org.opencontainers.image.version="0.5.0" \
    org.opencontainers.image.licenses="Apache-2.0"
USER 65532:65532
ENV PATH=/ HOME=/data MACULA_NODE_DATA_DIR=/data/node
WORKDIR /data
VOLUME /data
EXPOSE 4000/tcp 4000/udp
STOPSIGNAL SIGTERM
ENTRYPOINT ["/macula_ctl"]
CMD ["start"]
