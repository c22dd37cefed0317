# A worker, or any other coordq command: docker run IMAGE stats
# This file builds coordq's checkout. docs/production/deploying.md has one for your own project.
FROM python:3.14-slim

ENV PYTHONUNBUFFERED=1 PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1

# The dependencies come first, through an empty package, so that changed code reuses their layer.
# The extras are those of coordq's commands and stores. Add what your tasks use, such as django.
WORKDIR /src
COPY pyproject.toml constraints.txt ./
RUN mkdir coordq docs lua workers \
    && touch README.md LICENSE \
    && pip install ".[a2a,etcd,gossip,http,mcp,metrics,plans,postgres,routing,s3,signing,web]" -c constraints.txt \
    && pip uninstall --yes coordq \
    && rm -rf build ./*.egg-info

COPY README.md LICENSE ./
COPY coordq coordq
COPY docs docs
COPY lua lua
COPY workers workers
RUN pip install --no-deps . && rm -rf build ./*.egg-info

# Platforms such as OpenShift choose the uid themselves, so these folders are open to any.
RUN useradd --system --uid 999 --home-dir /app coordq && install -d -m 1777 /app /blobs
COPY --chmod=755 workers /app/workers
ENV HOME=/app
WORKDIR /app

# Agents run strangers' arguments: not as root. Kubernetes can verify that only for a number.
USER 999

# The worker drains at SIGTERM, so it has to get it itself: no shell in between.
ENTRYPOINT ["coordq"]
CMD ["worker", "/app/workers"]
