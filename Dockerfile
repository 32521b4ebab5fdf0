# Runs a single node that stores data in /data. For three nodes, see conf/compose.yaml.
ARG BASE=python:3.12-slim-bookworm

FROM ${BASE} AS build
WORKDIR /src
COPY setup.py pyproject.toml README.md LICENSE ./
COPY raftd raftd
COPY twisted_plugins twisted_plugins
# Generate twistd's plugin cache, which is not writable at run time, then remove the build tools.
RUN python3 -m venv /opt/raftd \
 && /opt/raftd/bin/pip install --no-cache-dir . \
 && /opt/raftd/bin/twistd --help > /dev/null \
 && /opt/raftd/bin/pip uninstall --yes --quiet setuptools pip

FROM ${BASE}
RUN groupadd --gid 10001 raftd \
 && useradd --uid 10001 --gid raftd --home-dir /data --no-create-home \
    --shell /usr/sbin/nologin raftd \
 && install --directory --owner raftd --group raftd --mode 0700 /data /tls
COPY --from=build /opt/raftd /opt/raftd
COPY conf/container.yaml /etc/raftd/raftd.yaml
ENV PATH=/opt/raftd/bin:$PATH
# A numeric ID lets Kubernetes verify that the user is not root.
USER 10001:10001
WORKDIR /data
VOLUME /data
# Line, client, peer and HTTP ports. Without TLS, keep the peer port on the container network.
EXPOSE 11300 11301 11302 11303
# The node is healthy if its client listener responds, even without a quorum.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s \
    CMD raftd status "$(hostname):11301" > /dev/null || exit 1
STOPSIGNAL SIGTERM
# Disable the PID file, since a stale file would prevent a killed container from restarting.
ENTRYPOINT ["twistd", "--nodaemon", "--pidfile=", "raftd"]
CMD ["--config", "/etc/raftd/raftd.yaml"]
