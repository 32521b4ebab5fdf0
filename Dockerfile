# Runs a single node that stores data in /data. For three nodes, see conf/compose.yaml.
ARG BASE=python:3.15-slim-trixie

# A precompiled standard library shortens startup on a read-only file system.
FROM ${BASE} AS runtime
RUN python3 -m compileall -q -j 0 -x '/(tests?|site-packages)/' /usr/local/lib/python3.*/

FROM runtime AS build
# Optional packages for workers that use this image, such as `celery`.
ARG EXTRAS=
WORKDIR /src
ENV PIP_CONSTRAINT=/src/constraints.txt PIP_BUILD_CONSTRAINT=/src/constraints.txt
COPY setup.py pyproject.toml constraints.txt README.md LICENSE ./
COPY conf conf
COPY docs docs
COPY raftd raftd
COPY twisted_plugins twisted_plugins
# Generate twistd's plugin cache, which is not writable at run time, then remove the build tools.
RUN python3 -m venv /opt/raftd \
 && /opt/raftd/bin/pip install --no-cache-dir ".${EXTRAS:+[$EXTRAS]}" \
 && /opt/raftd/bin/twistd --help > /dev/null \
 && /opt/raftd/bin/pip uninstall --yes --quiet pip

FROM runtime
RUN groupadd --gid 10001 raftd \
 && useradd --uid 10001 --gid raftd --home-dir /data --no-create-home \
    --shell /usr/sbin/nologin raftd \
 && install --directory --owner raftd --group raftd --mode 0700 /data /tls
COPY --from=build /opt/raftd /opt/raftd
COPY conf/container.yaml /etc/raftd/raftd.yaml
ENV PATH=/opt/raftd/bin:$PATH RAFTD_CONFIG=/etc/raftd/raftd.yaml
# A numeric ID lets Kubernetes verify that the user is not root.
USER 10001:10001
WORKDIR /data
VOLUME /data
# Line, client, peer, HTTP and health ports. Never publish the peer port without TLS.
EXPOSE 11300 11301 11302 11303 11304
# The node is healthy if it responds, even without a quorum. The second command supports
# configurations without a health listener.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s \
    CMD python3 -c "import http.client; node = http.client.HTTPConnection('$(hostname):11304'); \
        node.request('GET', '/healthz'); exit(node.getresponse().status != 200)" 2> /dev/null \
     || raftd status "$(hostname):11301" > /dev/null || exit 1
STOPSIGNAL SIGTERM
# The same as `raftd serve`, except that it logs to standard output.
ENTRYPOINT ["twistd", "--nodaemon", "--pidfile=", "raftd"]
