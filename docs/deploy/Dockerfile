# One node in a container. From a clone: docker build -t marble -f docs/deploy/Dockerfile .
# It reads /etc/marble/node.toml with the certificates, secret and tokens beside it, and keeps its data in /data. To write them:
#   marble init cluster HOST... --listen 0.0.0.0 --http-port 9001 --data-dir /data
FROM python:3.15-slim AS build
# hadolint ignore=DL3008
RUN apt-get update && apt-get install --yes --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
RUN python -m venv /opt/marble \
    && /opt/marble/bin/pip install --no-cache-dir . \
    # Only builds need what is removed here.
    && find /opt/marble -depth \( -name include -o -name tests -o -name __pycache__ \) -type d -exec rm -r {} + \
    && /opt/marble/bin/pip uninstall --yes pip

FROM python:3.15-slim
COPY --from=build /opt/marble /opt/marble
RUN useradd --uid 10001 --no-create-home --shell /usr/sbin/nologin marble \
    && install --directory --owner=marble --group=marble /data
ENV PATH=/opt/marble/bin:$PATH PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
VOLUME /data
EXPOSE 5001 9001
# Health needs neither TLS nor a token.
HEALTHCHECK --interval=10s --timeout=6s --start-period=60s \
    CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9001/healthz', timeout=5)"]
# The node is the container's first process: it gets SIGTERM itself, and ends in order within 10 s.
STOPSIGNAL SIGTERM
ENTRYPOINT ["marble"]
CMD ["serve", "--config", "/etc/marble/node.toml"]
