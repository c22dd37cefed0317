# A Redis and a fleet of workers on one machine:
#
#   docker compose up --build --detach
#   docker compose exec worker coordq enqueue echo text=hi --wait
#   docker compose up --detach --scale worker=4
#
# The worker runs the agents of ./workers. It drains for up to 45 s when it is stopped. Of the two
# supervisors one leads; the other takes over when it is gone. Prometheus shows their metrics and
# alerts at http://localhost:9090.
#
# Redis generates its password, unless you set REDIS_PASSWORD to letters and digits. On the host:
#
#   export COORDQ_URL=redis://:$(docker compose exec -T redis cat /secrets/redis-password)@localhost
#
# The dashboard is at http://localhost:8075 and needs a token. Set COORDQ_TOKEN, or take
# a random one from `docker compose logs dashboard`.
#
# To try etcd as the consensus store (in production each member needs a machine of its own):
#
#   export COORDQ_CONSENSUS=etcd://etcd-1,etcd-2,etcd-3
#   docker compose --profile consensus up --build --detach
#   docker compose exec worker coordq consensus status
#
# Redis remembers that etcd elects the leader, so a plain `up` has no leader afterwards. To go back:
#
#   docker compose stop supervisor
#   docker compose exec worker coordq fleet lease-mode --yes
#   docker compose --profile consensus down
#   unset COORDQ_CONSENSUS
#   docker compose up --detach

# By default, Docker keeps a container's log until the disk is full.
x-logging: &logging
  driver: json-file
  options: { max-size: 20m, max-file: "5" }

# Compose does not restart an unhealthy container. So this health check kills a process that has not
# answered for a minute, and the restart policy takes over. Its argument is the health port.
x-probe: &probe |
  import os, signal, sys
  from http.client import HTTPConnection
  from pathlib import Path

  for _ in range(6):
      try:
          connection = HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=10)
          connection.request("GET", "/healthz")
          sys.exit(0 if connection.getresponse().status == 200 else 1)
      except TimeoutError:
          pass
  pid = int(Path("/tmp/coordq.pid").read_text())
  try:
      Path(f"/proc/{pid}/fd/2").write_text("health check: no answer for a minute, killing coordq\n")
  finally:
      os.kill(pid, signal.SIGKILL)
  sys.exit(1)

x-entrypoint: &with-pid-file [sh, -c, 'echo $$$$ >/tmp/coordq.pid; exec coordq "$$@"', sh]

services:
  redis:
    image: redis:7-alpine
    entrypoint:
      - sh
      - -ec
      - |
        file=/secrets/redis-password
        if [ -n "$$REDIS_PASSWORD" ]; then
          printf %s "$$REDIS_PASSWORD" > "$$file"
        elif [ ! -s "$$file" ]; then
          od -An -N24 -tx1 /dev/urandom | tr -d ' \n' > "$$file"
        fi
        # Every user of the host can read a command line, so the password goes into a file.
        echo "requirepass $$(cat "$$file")" > /secrets/redis.conf
        exec docker-entrypoint.sh redis-server /secrets/redis.conf "$$@"
      - sh
    command:
      # Every write is on disk before Redis answers, so a crash loses nothing.
      - --appendonly
      - "yes"
      - --appendfsync
      - always
      - --save
      - ""
      # A full Redis refuses new tasks and lets running ones finish. It must never drop keys.
      - --maxmemory
      - 512mb
      - --maxmemory-policy
      - noeviction
      # Deleting a big value does not hold up the claims behind it.
      - --lazyfree-lazy-user-del
      - "yes"
      - --lazyfree-lazy-expire
      - "yes"
      - --tcp-keepalive
      - "60"
    environment:
      REDIS_PASSWORD: ${REDIS_PASSWORD:-}
    ports:
      - "127.0.0.1:6379:6379" # for `coordq` on the host; never publish it to a network
    volumes:
      - redis-data:/data
      - secrets:/secrets
    healthcheck:
      test: ["CMD-SHELL", "REDISCLI_AUTH=$$(cat /secrets/redis-password) redis-cli ping | grep -q PONG"]
      interval: 5s
      timeout: 3s
      retries: 5
      start_period: 30s # reading a large append-only file takes a while
    stop_grace_period: 30s
    logging: *logging
    restart: unless-stopped

  worker:
    build: .
    entrypoint: *with-pid-file
    command: [worker, /app/workers]
    environment:
      COORDQ_URL: redis://redis:6379/0?password_file=/secrets/redis-password
      COORDQ_BLOB_URL: /blobs
      COORDQ_CONSENSUS:
      COORDQ_WORKER_PROCESSES: "2"
      COORDQ_WORKER_DRAIN_TIMEOUT: "45"
      COORDQ_WORKER_STALL_POLICY: kill # replaces a child whose event loop is blocked
      COORDQ_WORKER_HEALTH_PORT: "8070"
      COORDQ_WORKER_HEALTH_HOST: 0.0.0.0 # for Prometheus; the port is not published
    volumes:
      - ./workers:/app/workers:ro
      - blobs:/blobs
      - secrets:/secrets:ro
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test: [CMD, python, -c, *probe, "8070"]
      interval: 10s
      timeout: 90s
      retries: 3
      start_period: 20s
    init: true # collects what a killed child leaves behind, and passes signals on
    stop_grace_period: 60s
    logging: *logging
    restart: unless-stopped
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 512m

  supervisor:
    build: .
    entrypoint: *with-pid-file
    command: [supervisor]
    environment:
      COORDQ_URL: redis://redis:6379/0?password_file=/secrets/redis-password
      COORDQ_BLOB_URL: /blobs
      COORDQ_CONSENSUS:
      COORDQ_SUPERVISOR_HEALTH_PORT: "8071"
      COORDQ_SUPERVISOR_HEALTH_HOST: 0.0.0.0
    volumes:
      - blobs:/blobs
      - secrets:/secrets:ro
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test: [CMD, python, -c, *probe, "8071"]
      interval: 10s
      timeout: 90s
      retries: 3
      start_period: 10s
    init: true
    stop_grace_period: 10s # it hands over and ends at once
    logging: *logging
    restart: unless-stopped
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 128m

  dashboard:
    build: .
    entrypoint: [sh, -ec]
    command:
      - |
        if [ -z "$$COORDQ_TOKEN" ]; then
          export COORDQ_TOKEN="$$(python -c 'import secrets; print(secrets.token_hex(24))')"
          echo "Open http://localhost:8075 and enter the token $$COORDQ_TOKEN"
        fi
        # Only a token from a file can have the scope approve.
        tokens="$$(mktemp)"
        echo "operator write,approve $$COORDQ_TOKEN" > "$$tokens"
        exec coordq dashboard --token-file "$$tokens"
    environment:
      COORDQ_URL: redis://redis:6379/0?password_file=/secrets/redis-password
      COORDQ_BLOB_URL: /blobs
      COORDQ_CONSENSUS:
      COORDQ_TOKEN:
      COORDQ_DASHBOARD_HOST: 0.0.0.0
    ports:
      - "127.0.0.1:8075:8075" # other machines need a proxy with TLS in front of it
    volumes:
      - blobs:/blobs
      - secrets:/secrets:ro
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - from urllib.request import urlopen; urlopen("http://127.0.0.1:8075/static/icon.svg", timeout=2)
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 60s
    init: true
    stop_grace_period: 10s
    logging: *logging
    restart: unless-stopped
    deploy:
      resources:
        limits:
          memory: 512m

  prometheus:
    image: prom/prometheus:v3.5.0
    ports:
      - "127.0.0.1:9090:9090"
    volumes:
      - ./scripts/deploy/prometheus:/etc/prometheus:ro
      - prometheus-data:/prometheus
    logging: *logging
    restart: unless-stopped

  etcd-1: &etcd
    image: gcr.io/etcd-development/etcd:v3.5.30
    profiles: [consensus]
    environment: &etcd-settings
      ETCD_NAME: etcd-1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379 # without a login; never publish it
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_DATA_DIR: /data
      ETCD_AUTO_COMPACTION_RETENTION: 1h # or etcd keeps every old version until it is full
    volumes: ["etcd-1:/data"]
    logging: *logging
    restart: unless-stopped

  etcd-2:
    <<: *etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd-2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-2:2380
    volumes: ["etcd-2:/data"]

  etcd-3:
    <<: *etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd-3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-3:2380
    volumes: ["etcd-3:/data"]

volumes:
  redis-data:
  blobs: # arguments and results over 1 MiB
  secrets: # the password of Redis
  prometheus-data:
  etcd-1:
  etcd-2:
  etcd-3:
