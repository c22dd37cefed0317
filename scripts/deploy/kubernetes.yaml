# coordq on Kubernetes: workers that drain, two supervisors, and KEDA to decide how many workers.
#
#   kubectl create namespace coordq
#   kubectl -n coordq create secret generic coordq --from-literal=url=redis://:password@redis:6379
#   kubectl -n coordq apply -f kubernetes.yaml
#
# Replace the image with your own, which docs/production/deploying.md shows how to build. Its USER
# must be a number other than 0. The pods meet the Pod Security Standard `restricted`.
#
# Redis is yours: it must not evict (maxmemory-policy noeviction) and should write an append-only
# file. The last object needs KEDA 2.17 or newer.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: coordq-worker
  labels: { app: coordq-worker }
spec:
  # no replicas: KEDA decides; without KEDA write how many
  selector:
    matchLabels: { app: coordq-worker }
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  template:
    metadata:
      labels: { app: coordq-worker }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "8070" }
    spec:
      # longer than the drain timeout plus the 8 s that releasing unfinished tasks may take
      terminationGracePeriodSeconds: 3615
      containers:
        - name: worker
          image: coordq:0.6.0
          args: ["worker", "/app/workers"]
          env:
            - name: COORDQ_URL
              valueFrom:
                secretKeyRef: { name: coordq, key: url }
            - name: COORDQ_WORKER_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # the failure domain: it tells a lost node from the crash of one pod
            - name: COORDQ_WORKER_ZONE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - { name: COORDQ_WORKER_PROCESSES, value: "2" }
            # longer than your longest task, because KEDA may remove a pod that is busy
            - { name: COORDQ_WORKER_DRAIN_TIMEOUT, value: "3600" }
            # replaces a child whose event loop is blocked, before the probe restarts the whole pod
            - { name: COORDQ_WORKER_STALL_POLICY, value: "kill" }
            - { name: COORDQ_WORKER_HEALTH_PORT, value: "8070" }
            - { name: COORDQ_WORKER_HEALTH_HOST, value: "0.0.0.0" }
          ports:
            - { name: health, containerPort: 8070 }
          # not /readyz, which would restart the pod while Redis is away
          startupProbe:
            httpGet: { path: /healthz, port: health }
            periodSeconds: 2
            failureThreshold: 30
          # not ready: it drains, no child serves, or Redis is away
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            periodSeconds: 5
          # fails when an event loop is blocked or a child keeps dying, but not when Redis is away
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: 250m, memory: 128Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            runAsNonRoot: true
            seccompProfile: { type: RuntimeDefault }
            capabilities: { drop: ["ALL"] }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: coordq-supervisor
  labels: { app: coordq-supervisor }
spec:
  # one leads, the other takes over within seconds
  replicas: 2
  selector:
    matchLabels: { app: coordq-supervisor }
  template:
    metadata:
      labels: { app: coordq-supervisor }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "8071" }
    spec:
      # TERM hands over at once
      terminationGracePeriodSeconds: 10
      # on different nodes
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: coordq-supervisor }
      containers:
        - name: supervisor
          image: coordq:0.6.0
          args: ["supervisor", "--health-port", "8071", "--health-host", "0.0.0.0"]
          env:
            - name: COORDQ_URL
              valueFrom:
                secretKeyRef: { name: coordq, key: url }
            - name: COORDQ_SUPERVISOR_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: COORDQ_SUPERVISOR_ZONE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
          ports:
            - { name: health, containerPort: 8071 }
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            runAsNonRoot: true
            seccompProfile: { type: RuntimeDefault }
            capabilities: { drop: ["ALL"] }
---
# KEDA reads the backlog here; either supervisor answers.
apiVersion: v1
kind: Service
metadata:
  name: coordq-supervisor
spec:
  selector: { app: coordq-supervisor }
  ports:
    - { name: health, port: 8071, targetPort: health }
---
# `load` counts running tasks, tasks that could start now, and messages for listeners. A pod has 32
# slots, in two processes. Aim at three quarters of them: under a rate limit only a few tasks can
# start at a time, so the load never rises far above the slots that there are.
# With queues of their own, write one ScaledObject for each Deployment, and ?queue=mail,news behind
# the URL.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: coordq-worker
spec:
  scaleTargetRef:
    name: coordq-worker
  minReplicaCount: 1
  maxReplicaCount: 20
  # while Redis or the supervisors are away, keep the workers that there are, and at least four
  fallback:
    failureThreshold: 3
    replicas: 4
    behavior: currentReplicasIfHigher
  triggers:
    - type: metrics-api
      metadata:
        url: "http://coordq-supervisor.coordq.svc:8071/backlog"
        valueLocation: "load"
        targetValue: "24"
