# A Redis and a fleet of workers on one machine:
#
#   docker compose up --build --detach
#   docker compose exec worker coordq enqueue echo text=hi --wait
#   docker compose up --detach --scale worker=4
#
# The worker runs the agents of ./workers. It drains for up to 45 s when it is stopped. Of the two
# supervisors one leads; the other takes over when it is gone.
#
# To try a consensus store (in production each voter needs a machine of its own):
#
#   export COORDQ_CONSENSUS=quorum://voter-1,voter-2,voter-3 COORDQ_CONSENSUS_PASSWORD=...
#   docker compose --profile consensus up --build --detach
#   docker compose exec voter-1 coordq consensus init

services:
  redis:
    image: redis:7-alpine
    command:
      - redis-server
      # Every write is on disk within a second; after a crash at most that second is lost.
      - --appendonly
      - "yes"
      - --appendfsync
      - everysec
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
    ports:
      - "127.0.0.1:6379:6379" # for `coordq` on the host; never publish it to a network
    volumes:
      - redis-data:/data
    healthcheck:
      test: ["CMD-SHELL", "redis-cli ping | grep -q PONG"]
      interval: 5s
      timeout: 3s
      retries: 5
      start_period: 30s # reading a large append-only file takes a while
    stop_grace_period: 30s
    restart: unless-stopped

  worker:
    build: .
    environment:
      COORDQ_URL: redis://redis:6379/0
      COORDQ_CONSENSUS:
      COORDQ_CONSENSUS_PASSWORD:
      COORDQ_WORKER_PROCESSES: "2"
      COORDQ_WORKER_DRAIN_TIMEOUT: "45"
      COORDQ_WORKER_HEALTH_PORT: "8070"
    volumes:
      - ./workers:/app/workers:ro
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - from urllib.request import urlopen; urlopen("http://127.0.0.1:8070/healthz", timeout=2)
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 20s
    init: true # collects what a killed child leaves behind, and passes signals on
    stop_grace_period: 60s
    restart: unless-stopped
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 512m

  supervisor:
    build: .
    command: [supervisor]
    environment:
      COORDQ_URL: redis://redis:6379/0
      COORDQ_CONSENSUS:
      COORDQ_CONSENSUS_PASSWORD:
      COORDQ_SUPERVISOR_HEALTH_PORT: "8071"
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - from urllib.request import urlopen; urlopen("http://127.0.0.1:8071/healthz", timeout=2)
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 10s
    init: true
    stop_grace_period: 10s # it hands over and ends at once
    restart: unless-stopped
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 128m

  voter-1: &voter
    build: .
    profiles: [consensus]
    command: [consensus, up, --bind, "0.0.0.0:7379", --data-dir, /app/voter]
    environment:
      COORDQ_CONSENSUS:
      COORDQ_CONSENSUS_PASSWORD:
    volumes: ["voter-1:/app/voter"]
    init: true
    stop_grace_period: 15s
    restart: unless-stopped

  voter-2:
    <<: *voter
    volumes: ["voter-2:/app/voter"]

  voter-3:
    <<: *voter
    volumes: ["voter-3:/app/voter"]

volumes:
  redis-data:
  voter-1:
  voter-2:
  voter-3:
