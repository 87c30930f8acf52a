# Build it in the repository's root: docker build -t oncewire .
# scripts/package makes the same image without a container engine.

# Only what decides the dependencies: each package's manifest, with empty sources.
FROM rust:1.100-slim-bookworm AS manifests
WORKDIR /repository
COPY . .
RUN for folder in $(find . -name Cargo.toml -printf '%h\n'); do \
        install -D "$folder/Cargo.toml" "/manifests/$folder/Cargo.toml" \
        && install -D /dev/null "/manifests/$folder/src/lib.rs" \
        && echo 'fn main() {}' > "/manifests/$folder/src/main.rs"; \
    done \
    && cp Cargo.lock /manifests/

FROM rust:1.100-slim-bookworm AS build
WORKDIR /source
# The dependencies get a layer of their own, which is built again only when they change.
COPY --from=manifests /manifests .
RUN cargo build --locked --release --package oncewire --lib \
    && cargo clean --release --package oncewire --package oncewire-client --package oncewire-protocol --package oncewire-core \
    && find . -name '*.rs' -not -path './target/*' -delete
COPY . .
RUN cargo rustc --locked --release --package oncewire --bin oncewire -- -C target-feature=+crt-static \
    && install -D --strip target/release/oncewire /image/usr/bin/oncewire \
    && install -D --mode 644 /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/ca-certificates.crt \
    && mkdir /empty

FROM scratch
COPY --from=build /image /
COPY --from=build --chown=10001:10001 /empty /data
# For `oncewire log backup`. A volume that is mounted here gets this owner.
COPY --from=build --chown=10001:10001 /empty /backups
USER 10001:10001
EXPOSE 7080 8443
# Sessions and messages. The gateway writes only backups elsewhere, so the root can be read-only.
VOLUME /data
# These are only defaults: a configuration file overrides them.
# With TLS on, plain http is served only if ONCEWIRE_LISTEN asks for it.
ENV ONCEWIRE_DEFAULT_LISTEN=0.0.0.0:7080 ONCEWIRE_DEFAULT_TLS_LISTEN=0.0.0.0:8443 ONCEWIRE_DEFAULT_ADMIN_LISTEN=0.0.0.0:7081 ONCEWIRE_DEFAULT_DATA_DIR=/data
# A start that has much to read from the disk takes its time.
HEALTHCHECK --start-period=10m --interval=10s CMD ["/usr/bin/oncewire", "health"]
ENTRYPOINT ["/usr/bin/oncewire"]
CMD ["serve"]
