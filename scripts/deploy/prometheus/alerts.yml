# Alert rules for coordq. Test changes with: promtool test rules alerts_test.yml
#
# Each `runbook` names a section of docs/production/troubleshooting.md.
# If one Prometheus watches several fleets, give their targets different `namespace` labels.
# The fleet's metrics move from one supervisor to the next, so rules take their `max` first.
groups:
  - name: coordq-coordination
    rules:
      - alert: CoordqLatencyHigh
        expr: |-
          histogram_quantile(0.95, sum by (namespace, le) (rate(coordq_message_wait_duration_seconds_bucket[5m]))) > 1
        for: 5m
        labels: { severity: warning, operation: message }
        annotations:
          summary: "More than 5 % of messages wait more than 1 s for their listener."
          runbook: docs/production/troubleshooting.md#coordination-is-slow

      - alert: CoordqLatencyHigh
        expr: |-
          histogram_quantile(0.95, sum by (namespace, le) (rate(coordq_routing_duration_seconds_bucket[5m]))) > 1
        for: 5m
        labels: { severity: warning, operation: routing }
        annotations:
          summary: "More than 5 % of routing decisions take more than 1 s."
          runbook: docs/production/troubleshooting.md#coordination-is-slow

      - alert: CoordqLatencyHigh
        expr: |-
          histogram_quantile(0.95, sum by (namespace, le) (rate(coordq_consensus_commit_duration_seconds_bucket[5m]))) > 1
        for: 5m
        labels: { severity: warning, operation: commit }
        annotations:
          summary: "More than 5 % of commits to the consensus store take more than 1 s."
          runbook: docs/production/troubleshooting.md#coordination-is-slow

      - alert: CoordqEtcdNotCompacted
        expr: |-
          max by (namespace) (coordq_etcd_compaction_missing) == 1
        for: 2h # a new etcd compacts for the first time after its retention
        labels: { severity: warning }
        annotations:
          summary: "etcd has never compacted its history, and will fill up."
          runbook: docs/production/troubleshooting.md#etcd-is-filling-up

      - alert: CoordqEtcdNearlyFull
        expr: |-
          max by (namespace) (coordq_etcd_quota_used_ratio) > 0.8
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "etcd uses more than 80 % of its quota."
          runbook: docs/production/troubleshooting.md#etcd-is-filling-up

      - alert: CoordqRoutingCacheHitsLow
        expr: |-
          sum by (namespace) (increase(coordq_routing_decisions_total{cache="hit"}[15m]))
            / (sum by (namespace) (increase(coordq_routing_decisions_total{cache!="bypass"}[15m])) >= 100)
            < 0.3
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Fewer than 30 % of routing decisions come from the cache."
          runbook: docs/production/troubleshooting.md#the-routing-cache-is-rarely-hit

      - alert: CoordqBreakersOpenOften
        expr: |-
          increase(max by (namespace) (coordq_breaker_changes_total{state="open"})[1h:]) > 10
        labels: { severity: warning }
        annotations:
          summary: "Circuit breakers have opened more than 10 times in an hour."
          runbook: docs/production/troubleshooting.md#failures-spread-from-agent-to-agent

      - alert: CoordqPlanConvergenceSlow
        expr: |-
          histogram_quantile(0.95, sum by (namespace, le) (rate(coordq_plan_convergence_duration_seconds_bucket[5m]))) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "More than 5 % of edits of shared plans take more than 5 s to reach other replicas."
          runbook: docs/production/troubleshooting.md#replicas-of-a-plan-differ

      - alert: CoordqPlanConflictsFrequent
        expr: |-
          60 * sum by (namespace) (rate(max by (namespace, kind) (coordq_plan_conflicts_total)[2m:]))
            > 100
        labels: { severity: warning }
        annotations:
          summary: "Shared plans have more than 100 conflicts a minute."
          runbook: docs/production/troubleshooting.md#a-plan-has-many-conflicts

      - alert: CoordqByzantineJudgeDetected
        expr: |-
          sum by (namespace, group) (
            increase(max by (namespace, group, judge, kind) (coordq_judge_misconduct_total)[1h:])
          ) > 1.5 # two or more; increase() extrapolates, so one can count as a little more than 1
        labels: { severity: critical }
        annotations:
          summary: "Judges of the group {{ $labels.group }} were caught lying more than once in an hour."
          runbook: docs/production/troubleshooting.md#an-agent-lies

      - alert: CoordqJudgeDisagreesOften
        expr: |-
          increase(max by (namespace, group, judge) (coordq_judge_votes_total{vote="agreed"})[1h:])
            / (
              sum without (vote) (
                increase(max by (namespace, group, judge, vote) (coordq_judge_votes_total{vote!="missed"})[1h:])
              ) >= 10
            )
            < 0.6
        labels: { severity: info }
        annotations:
          summary: "Judge {{ $labels.judge }} agrees with fewer than 60 % of the decisions. It is not excluded."
          runbook: docs/production/troubleshooting.md#a-judge-often-disagrees

  - name: coordq-queues
    rules:
      - alert: CoordqReadyTasksOld
        expr: |-
          max by (namespace, queue) (coordq_oldest_ready_task_age_seconds) > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A task of the queue {{ $labels.queue }} has been ready for more than 5 minutes."
          runbook: docs/production/troubleshooting.md#tasks-wait-too-long

      - alert: CoordqChannelFull
        # A slow group makes some room now and then, which must not start the five minutes again.
        expr: |-
          max by (namespace, channel) (max_over_time(coordq_channel_full[2m])) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The channel {{ $labels.channel }} is full, so its publishers wait or are refused."
          runbook: docs/production/troubleshooting.md#a-topic-is-full

      - alert: CoordqDeadLettersGrowing
        expr: |-
          increase(max by (namespace, queue) (coordq_tasks_ended_total{state="failed"})[10m:]) > 0
        for: 15m
        labels: { severity: warning, kind: task }
        annotations:
          summary: "Tasks of the queue {{ $labels.queue }} keep becoming dead letters."
          runbook: docs/production/troubleshooting.md#dead-letters-pile-up

      - alert: CoordqDeadLettersGrowing
        expr: |-
          delta(max by (namespace) (coordq_dead_letters{kind="message"})[10m:]) > 0
        for: 15m
        labels: { severity: warning, kind: message }
        annotations:
          summary: "Messages keep becoming dead letters."
          runbook: docs/production/troubleshooting.md#dead-letters-pile-up

      - alert: CoordqDeadLettersBurst
        expr: |-
          increase(max by (namespace, queue) (coordq_tasks_ended_total{state="failed"})[10m:]) > 100
        labels: { severity: warning }
        annotations:
          summary: "More than 100 tasks of the queue {{ $labels.queue }} became dead letters in ten minutes."
          runbook: docs/production/troubleshooting.md#dead-letters-pile-up

      # During a rolling deploy, workers of the old release finish held tasks within seconds.
      - alert: CoordqTasksHeld
        expr: max by (namespace) (coordq_held_tasks) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks are held, because the code of the workers does not fit their journals."
          runbook: docs/production/troubleshooting.md#tasks-are-held-after-a-deploy

      # All other rules are silent without metrics. This one is raised for a day.
      - alert: CoordqFleetDown
        expr: |-
          group by (namespace) (last_over_time(coordq_has_leader[1d]))
            unless group by (namespace) (coordq_build_info)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No worker or supervisor of the fleet can be scraped any more."
          runbook: docs/production/troubleshooting.md#there-are-no-metrics

      # While no process reaches Redis, CoordqRedisUnreachable names the cause.
      - alert: CoordqNoLeader
        expr: |-
          group by (namespace) (coordq_build_info)
            unless max by (namespace) (coordq_has_leader) == 1
            unless max by (namespace) (coordq_redis_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No supervisor leads the fleet."
          runbook: docs/production/troubleshooting.md#there-is-no-leader

      - alert: CoordqNoReplica
        expr: |-
          min by (namespace) (coordq_redis_replicas and coordq_durability == 1) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No replica of Redis confirms calls, so they fail and no task starts."
          runbook: docs/production/troubleshooting.md#calls-wait-for-replicas

      - alert: CoordqOneReplica
        expr: |-
          min by (namespace) (coordq_redis_replicas and coordq_durability == 1) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A primary has only one replica. If either fails, all work stops."
          runbook: docs/production/troubleshooting.md#calls-wait-for-replicas

      - alert: CoordqUnreplicated
        expr: |-
          max by (namespace) (coordq_redis_awaited_replicas and coordq_durability == 0) == 0
          and max by (namespace) (max_over_time(coordq_redis_awaited_replicas[1d])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Calls no longer wait for a replica of Redis, so a failover can lose writes."
          runbook: docs/production/troubleshooting.md#calls-no-longer-wait-for-replicas

      - alert: CoordqDataLoss
        expr: |-
          time() - max by (namespace) (coordq_last_data_loss_timestamp_seconds{kind="certain"} > 0) < 3600
        labels: { severity: critical }
        annotations:
          summary: "Redis has lost writes. `coordq doctor` names the period."
          runbook: docs/production/troubleshooting.md#redis-has-lost-data

      - alert: CoordqPossibleDataLoss
        expr: |-
          time() - max by (namespace) (coordq_last_data_loss_timestamp_seconds{kind="possible"} > 0) < 3600
        labels: { severity: warning }
        annotations:
          summary: "Redis may have lost data: it was restarted or replaced, or is set to evict keys."
          runbook: docs/production/troubleshooting.md#redis-has-lost-data

      - alert: CoordqReadOnly
        expr: |-
          max by (namespace) (coordq_read_only) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The fleet is read-only, so no task is enqueued or started."
          runbook: docs/production/troubleshooting.md#the-fleet-is-read-only

      - alert: CoordqNoWorkers
        expr: |-
          max by (namespace) (coordq_workers{state="running"}) == 0
            and max by (namespace) (coordq_tasks{state="ready"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Tasks are ready, and no worker is running."
          runbook: docs/production/troubleshooting.md#there-are-no-workers

      - alert: CoordqSchedulesLate
        expr: |-
          max by (namespace) (coordq_schedule_delay_seconds) > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A schedule has been due for more than a minute."
          runbook: docs/production/troubleshooting.md#schedules-are-late

      - alert: CoordqSchedulesSkipped
        expr: |-
          increase(max by (namespace) (coordq_events_total{event="schedule-skipped"})[10m:]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Runs of a schedule keep being skipped."
          runbook: docs/production/troubleshooting.md#runs-of-a-schedule-are-skipped

      - alert: CoordqRedisNearlyFull
        expr: |-
          max by (namespace, shard) (coordq_redis_memory_used_bytes / (coordq_redis_memory_max_bytes > 0))
            > 0.9
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: >-
            Redis uses more than 90 % of its maxmemory.
            {{- range printf "topk(1, coordq_redis_memory_part_bytes{namespace=%q, shard=%q})"
            $labels.namespace $labels.shard | query }}
            The largest part: {{ .Labels.kind }}{{ with .Labels.name }} of {{ . }}{{ end }}.
            {{- end }}
          runbook: docs/production/troubleshooting.md#redis-is-nearly-full

      - alert: CoordqRedisUnreachable
        expr: |-
          count by (namespace) (coordq_redis_up == 0) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} processes cannot reach Redis."
          runbook: docs/production/troubleshooting.md#redis-is-unreachable
