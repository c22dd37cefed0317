# Tests of alerts.yml: promtool test rules alerts_test.yml
# In each test the fleet "bad" is beyond the threshold, and the fleet "good" is within it.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: CoordqLatencyHigh (message)
    interval: 1m
    input_series:
      - { series: 'coordq_message_wait_duration_seconds_bucket{namespace="bad",le="1.0"}', values: 0+90x20 }
      - { series: 'coordq_message_wait_duration_seconds_bucket{namespace="good",le="1.0"}', values: 0+99x20 }
      - { series: 'coordq_message_wait_duration_seconds_bucket{namespace="bad",le="2.5"}', values: 0+100x20 }
      - { series: 'coordq_message_wait_duration_seconds_bucket{namespace="good",le="2.5"}', values: 0+100x20 }
      - { series: 'coordq_message_wait_duration_seconds_bucket{namespace="bad",le="+Inf"}', values: 0+100x20 }
      - { series: 'coordq_message_wait_duration_seconds_bucket{namespace="good",le="+Inf"}', values: 0+100x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: CoordqLatencyHigh
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, operation: message }
            exp_annotations:
              summary: More than 5 % of messages wait more than 1 s for their listener.
              runbook: docs/production/troubleshooting.md#coordination-is-slow

  - name: CoordqLatencyHigh (routing)
    interval: 1m
    input_series:
      - { series: 'coordq_routing_duration_seconds_bucket{namespace="bad",le="1.0"}', values: 0+90x20 }
      - { series: 'coordq_routing_duration_seconds_bucket{namespace="good",le="1.0"}', values: 0+99x20 }
      - { series: 'coordq_routing_duration_seconds_bucket{namespace="bad",le="2.5"}', values: 0+100x20 }
      - { series: 'coordq_routing_duration_seconds_bucket{namespace="good",le="2.5"}', values: 0+100x20 }
      - { series: 'coordq_routing_duration_seconds_bucket{namespace="bad",le="+Inf"}', values: 0+100x20 }
      - { series: 'coordq_routing_duration_seconds_bucket{namespace="good",le="+Inf"}', values: 0+100x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: CoordqLatencyHigh
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, operation: routing }
            exp_annotations:
              summary: More than 5 % of routing decisions take more than 1 s.
              runbook: docs/production/troubleshooting.md#coordination-is-slow

  - name: CoordqLatencyHigh (commit)
    interval: 1m
    input_series:
      - { series: 'coordq_consensus_commit_duration_seconds_bucket{namespace="bad",le="1.0"}', values: 0+90x20 }
      - { series: 'coordq_consensus_commit_duration_seconds_bucket{namespace="good",le="1.0"}', values: 0+99x20 }
      - { series: 'coordq_consensus_commit_duration_seconds_bucket{namespace="bad",le="2.5"}', values: 0+100x20 }
      - { series: 'coordq_consensus_commit_duration_seconds_bucket{namespace="good",le="2.5"}', values: 0+100x20 }
      - { series: 'coordq_consensus_commit_duration_seconds_bucket{namespace="bad",le="+Inf"}', values: 0+100x20 }
      - { series: 'coordq_consensus_commit_duration_seconds_bucket{namespace="good",le="+Inf"}', values: 0+100x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: CoordqLatencyHigh
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, operation: commit }
            exp_annotations:
              summary: More than 5 % of commits to the consensus store take more than 1 s.
              runbook: docs/production/troubleshooting.md#coordination-is-slow

  - name: CoordqRoutingCacheHitsLow
    interval: 1m
    input_series:
      - { series: 'coordq_routing_decisions_total{namespace="bad",cache="hit"}', values: 0+29x40 }
      - { series: 'coordq_routing_decisions_total{namespace="good",cache="hit"}', values: 0+31x40 }
      - { series: 'coordq_routing_decisions_total{namespace="bad",cache="miss"}', values: 0+71x40 }
      - { series: 'coordq_routing_decisions_total{namespace="good",cache="miss"}', values: 0+69x40 }
      - { series: 'coordq_routing_decisions_total{namespace="bad",cache="bypass"}', values: 0+0x40 }
      - { series: 'coordq_routing_decisions_total{namespace="good",cache="bypass"}', values: 0+500x40 }
    alert_rule_test:
      - eval_time: 30m
        alertname: CoordqRoutingCacheHitsLow
        exp_alerts:
          - exp_labels: { namespace: bad, severity: info }
            exp_annotations:
              summary: Fewer than 30 % of routing decisions come from the cache.
              runbook: docs/production/troubleshooting.md#the-routing-cache-is-rarely-hit

  - name: CoordqChannelFull
    interval: 1m
    input_series:
      - { series: 'coordq_channel_full{namespace="bad",channel="orders.new"}', values: 1x3 0 1x3 0x9 }
      - { series: 'coordq_channel_full{namespace="bad",channel="stock.low"}', values: 0x18 }
      - { series: 'coordq_channel_full{namespace="good",channel="orders.new"}', values: 0x4 1 1 0x11 }
    alert_rule_test:
      - eval_time: 8m
        alertname: CoordqChannelFull
        exp_alerts:
          - exp_labels: { namespace: bad, channel: orders.new, severity: warning }
            exp_annotations:
              summary: The channel orders.new is full, so its publishers wait or are refused.
              runbook: docs/production/troubleshooting.md#a-topic-is-full
      - eval_time: 12m
        alertname: CoordqChannelFull
        exp_alerts: []

  - name: CoordqBreakersOpenOften
    interval: 1m
    input_series:
      - { series: 'coordq_breaker_changes_total{namespace="bad",state="open",instance="first-leader"}', values: 0+1x6 stale }
      - { series: 'coordq_breaker_changes_total{namespace="good",state="open",instance="first-leader"}', values: 0+1x6 stale }
      - { series: 'coordq_breaker_changes_total{namespace="bad",state="open",instance="next-leader"}', values: _x7 7+1x5 12x60 }
      - { series: 'coordq_breaker_changes_total{namespace="good",state="open",instance="next-leader"}', values: _x7 7+1x2 9x60 }
    alert_rule_test:
      - eval_time: 55m
        alertname: CoordqBreakersOpenOften
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: Circuit breakers have opened more than 10 times in an hour.
              runbook: docs/production/troubleshooting.md#failures-spread-from-agent-to-agent

  - name: CoordqPlanConvergenceSlow
    interval: 1m
    input_series:
      - { series: 'coordq_plan_convergence_duration_seconds_bucket{namespace="bad",le="5.0"}', values: 0+90x20 }
      - { series: 'coordq_plan_convergence_duration_seconds_bucket{namespace="good",le="5.0"}', values: 0+99x20 }
      - { series: 'coordq_plan_convergence_duration_seconds_bucket{namespace="bad",le="10.0"}', values: 0+100x20 }
      - { series: 'coordq_plan_convergence_duration_seconds_bucket{namespace="good",le="10.0"}', values: 0+100x20 }
      - { series: 'coordq_plan_convergence_duration_seconds_bucket{namespace="bad",le="+Inf"}', values: 0+100x20 }
      - { series: 'coordq_plan_convergence_duration_seconds_bucket{namespace="good",le="+Inf"}', values: 0+100x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: CoordqPlanConvergenceSlow
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: More than 5 % of edits of shared plans take more than 5 s to reach other replicas.
              runbook: docs/production/troubleshooting.md#replicas-of-a-plan-differ

  - name: CoordqPlanConflictsFrequent
    interval: 1m
    input_series:
      - { series: 'coordq_plan_conflicts_total{namespace="bad",kind="concurrent-write"}', values: 0+60x10 }
      - { series: 'coordq_plan_conflicts_total{namespace="good",kind="concurrent-write"}', values: 0+45x10 }
      - { series: 'coordq_plan_conflicts_total{namespace="bad",kind="stale-read"}', values: 0+50x10 }
      - { series: 'coordq_plan_conflicts_total{namespace="good",kind="stale-read"}', values: 0+45x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqPlanConflictsFrequent
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: Shared plans have more than 100 conflicts a minute.
              runbook: docs/production/troubleshooting.md#a-plan-has-many-conflicts

  - name: CoordqByzantineJudgeDetected
    interval: 1m
    input_series:
      - { series: 'coordq_judge_misconduct_total{namespace="bad",group="default",judge="eve",kind="equivocation"}', values: 0x70 1x5 2x10 }
      - { series: 'coordq_judge_misconduct_total{namespace="good",group="default",judge="eve",kind="equivocation"}', values: 0x70 1x16 }
    alert_rule_test:
      - eval_time: 80m
        alertname: CoordqByzantineJudgeDetected
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical, group: default }
            exp_annotations:
              summary: Judges of the group default were caught lying more than once in an hour.
              runbook: docs/production/troubleshooting.md#an-agent-lies

  - name: CoordqJudgeDisagreesOften
    interval: 1m
    input_series:
      - { series: 'coordq_judge_votes_total{namespace="bad",group="default",judge="eve",vote="agreed"}', values: 0+59x10 }
      - { series: 'coordq_judge_votes_total{namespace="good",group="default",judge="eve",vote="agreed"}', values: 0+61x10 }
      - { series: 'coordq_judge_votes_total{namespace="bad",group="default",judge="eve",vote="disagreed"}', values: 0+41x10 }
      - { series: 'coordq_judge_votes_total{namespace="good",group="default",judge="eve",vote="disagreed"}', values: 0+39x10 }
      - { series: 'coordq_judge_votes_total{namespace="bad",group="default",judge="eve",vote="missed"}', values: 0+0x10 }
      - { series: 'coordq_judge_votes_total{namespace="good",group="default",judge="eve",vote="missed"}', values: 0+90x10 }
    alert_rule_test:
      - eval_time: 10m
        alertname: CoordqJudgeDisagreesOften
        exp_alerts:
          - exp_labels: { namespace: bad, severity: info, group: default, judge: eve }
            exp_annotations:
              summary: Judge eve agrees with fewer than 60 % of the decisions. It is not excluded.
              runbook: docs/production/troubleshooting.md#a-judge-often-disagrees

  - name: CoordqReadyTasksOld
    interval: 1m
    input_series:
      - { series: 'coordq_oldest_ready_task_age_seconds{namespace="bad",queue="mail"}', values: 0+60x15 }
      - { series: 'coordq_oldest_ready_task_age_seconds{namespace="good",queue="mail"}', values: 290x15 }
    alert_rule_test:
      - eval_time: 12m
        alertname: CoordqReadyTasksOld
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, queue: mail }
            exp_annotations:
              summary: A task of the queue mail has been ready for more than 5 minutes.
              runbook: docs/production/troubleshooting.md#tasks-wait-too-long

  - name: CoordqDeadLettersGrowing (task)
    interval: 1m
    input_series:
      - { series: 'coordq_tasks_ended_total{namespace="bad",queue="mail",state="failed"}', values: 0+1x30 }
      - { series: 'coordq_tasks_ended_total{namespace="good",queue="mail",state="failed"}', values: 0 500x30 }
    alert_rule_test:
      - eval_time: 20m
        alertname: CoordqDeadLettersGrowing
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, kind: task, queue: mail }
            exp_annotations:
              summary: Tasks of the queue mail keep becoming dead letters.
              runbook: docs/production/troubleshooting.md#dead-letters-pile-up

  - name: CoordqDeadLettersGrowing (message)
    interval: 1m
    input_series:
      - { series: 'coordq_dead_letters{namespace="bad",kind="message"}', values: 0+1x30 }
      - { series: 'coordq_dead_letters{namespace="good",kind="message"}', values: 0 500x30 }
    alert_rule_test:
      - eval_time: 20m
        alertname: CoordqDeadLettersGrowing
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, kind: message }
            exp_annotations:
              summary: Messages keep becoming dead letters.
              runbook: docs/production/troubleshooting.md#dead-letters-pile-up

  - name: CoordqDeadLettersBurst
    interval: 1m
    input_series:
      - { series: 'coordq_tasks_ended_total{namespace="bad",queue="mail",state="failed"}', values: 0x15 500x15 }
      - { series: 'coordq_tasks_ended_total{namespace="good",queue="mail",state="failed"}', values: 0x15 50x15 }
    alert_rule_test:
      - eval_time: 20m
        alertname: CoordqDeadLettersBurst
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning, queue: mail }
            exp_annotations:
              summary: More than 100 tasks of the queue mail became dead letters in ten minutes.
              runbook: docs/production/troubleshooting.md#dead-letters-pile-up

  - name: CoordqTasksHeld
    interval: 1m
    input_series:
      - { series: 'coordq_held_tasks{namespace="bad"}', values: 1x10 }
      - { series: 'coordq_held_tasks{namespace="good"}', values: 0x5 50x4 }
    alert_rule_test:
      - eval_time: 9m
        alertname: CoordqTasksHeld
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: Tasks are held, because the code of the workers does not fit their journals.
              runbook: docs/production/troubleshooting.md#tasks-are-held-after-a-deploy

  - name: CoordqFleetDown
    interval: 1m
    input_series:
      - { series: 'coordq_build_info{namespace="bad",role="worker"}', values: 1 1 stale }
      - { series: 'coordq_build_info{namespace="good",role="worker"}', values: 1x60 }
      - { series: 'coordq_has_leader{namespace="bad"}', values: 1 1 stale }
      - { series: 'coordq_has_leader{namespace="good"}', values: 1 1 stale }
    alert_rule_test:
      - eval_time: 55m
        alertname: CoordqFleetDown
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: No worker or supervisor of the fleet can be scraped any more.
              runbook: docs/production/troubleshooting.md#there-are-no-metrics

  - name: CoordqNoLeader
    interval: 1m
    input_series:
      - { series: 'coordq_build_info{namespace="bad",role="worker"}', values: 1x10 }
      - { series: 'coordq_build_info{namespace="good",role="worker"}', values: 1x10 }
      - { series: 'coordq_has_leader{namespace="bad"}', values: 1 1 stale }
      - { series: 'coordq_has_leader{namespace="good"}', values: 1x10 }
      - { series: 'coordq_redis_up{namespace="bad",instance="a"}', values: 1x10 }
      - { series: 'coordq_redis_up{namespace="bad",instance="b"}', values: 0x10 }
      - { series: 'coordq_build_info{namespace="outage",role="worker"}', values: 1x10 }
      - { series: 'coordq_redis_up{namespace="outage",instance="a"}', values: 0x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqNoLeader
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: No supervisor leads the fleet.
              runbook: docs/production/troubleshooting.md#there-is-no-leader

  - name: CoordqNoWorkers
    interval: 1m
    input_series:
      - { series: 'coordq_workers{namespace="bad",state="running"}', values: 0x10 }
      - { series: 'coordq_workers{namespace="good",state="running"}', values: 0x10 }
      - { series: 'coordq_workers{namespace="busy",state="running"}', values: 2x10 }
      - { series: 'coordq_tasks{namespace="busy",queue="mail",state="ready"}', values: 1x10 }
      - { series: 'coordq_tasks{namespace="bad",queue="mail",state="ready"}', values: 1x10 }
      - { series: 'coordq_tasks{namespace="good",queue="mail",state="ready"}', values: 0x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqNoWorkers
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: Tasks are ready, and no worker is running.
              runbook: docs/production/troubleshooting.md#there-are-no-workers

  - name: CoordqSchedulesLate
    interval: 1m
    input_series:
      - { series: 'coordq_schedule_delay_seconds{namespace="bad"}', values: 0+60x10 }
      - { series: 'coordq_schedule_delay_seconds{namespace="good"}', values: 1x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqSchedulesLate
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: A schedule has been due for more than a minute.
              runbook: docs/production/troubleshooting.md#schedules-are-late

  - name: CoordqSchedulesSkipped
    interval: 1m
    input_series:
      - { series: 'coordq_events_total{namespace="bad",event="schedule-skipped"}', values: 0+1x30 }
      - { series: 'coordq_events_total{namespace="good",event="schedule-skipped"}', values: 0x10 1x20 }
    alert_rule_test:
      - eval_time: 20m
        alertname: CoordqSchedulesSkipped
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: Runs of a schedule keep being skipped.
              runbook: docs/production/troubleshooting.md#runs-of-a-schedule-are-skipped

  - name: CoordqEtcdNotCompacted
    interval: 1m
    input_series:
      - { series: 'coordq_etcd_compaction_missing{namespace="bad",instance="supervisor"}', values: 1x130 }
      - { series: 'coordq_etcd_compaction_missing{namespace="bad",instance="worker"}', values: 0x130 }
      - { series: 'coordq_etcd_compaction_missing{namespace="good"}', values: 1x70 0x60 }
    alert_rule_test:
      - eval_time: 65m
        alertname: CoordqEtcdNotCompacted
      - eval_time: 125m
        alertname: CoordqEtcdNotCompacted
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: etcd has never compacted its history, and will fill up.
              runbook: docs/production/troubleshooting.md#etcd-is-filling-up

  - name: CoordqEtcdNearlyFull
    interval: 1m
    input_series:
      - { series: 'coordq_etcd_quota_used_ratio{namespace="bad"}', values: 0.81x10 }
      - { series: 'coordq_etcd_quota_used_ratio{namespace="good"}', values: 0.79x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqEtcdNearlyFull
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: etcd uses more than 80 % of its quota.
              runbook: docs/production/troubleshooting.md#etcd-is-filling-up

  - name: CoordqRedisNearlyFull
    interval: 1m
    input_series:
      - { series: 'coordq_redis_memory_used_bytes{namespace="bad",shard="0"}', values: 91x10 }
      - { series: 'coordq_redis_memory_used_bytes{namespace="good",shard="0"}', values: 91x10 }
      - { series: 'coordq_redis_memory_part_bytes{namespace="bad",shard="0",kind="backlog",name="mail"}', values: 80x10 }
      - { series: 'coordq_redis_memory_part_bytes{namespace="bad",shard="0",kind="other"}', values: 11x10 }
      - { series: 'coordq_redis_memory_max_bytes{namespace="bad",shard="0"}', values: 100x10 }
      - { series: 'coordq_redis_memory_max_bytes{namespace="good",shard="0"}', values: 0x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqRedisNearlyFull
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical, shard: "0" }
            exp_annotations:
              summary: "Redis uses more than 90 % of its maxmemory. The largest part: backlog of mail."
              runbook: docs/production/troubleshooting.md#redis-is-nearly-full

  - name: CoordqRedisUnreachable
    interval: 1m
    input_series:
      - { series: 'coordq_redis_up{namespace="bad"}', values: 1 0x10 }
      - { series: 'coordq_redis_up{namespace="good"}', values: 1 0 1x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqRedisUnreachable
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: 1 processes cannot reach Redis.
              runbook: docs/production/troubleshooting.md#redis-is-unreachable

  - name: CoordqNoReplica
    interval: 1m
    input_series:
      - { series: 'coordq_durability{namespace="bad"}', values: 1x15 }
      - { series: 'coordq_redis_replicas{namespace="bad"}', values: 0x15 }
      - { series: 'coordq_durability{namespace="good"}', values: 1x15 }
      - { series: 'coordq_redis_replicas{namespace="good"}', values: 1x15 }
      - { series: 'coordq_durability{namespace="off"}', values: 0x15 }
      - { series: 'coordq_redis_replicas{namespace="off"}', values: 0x15 }
    alert_rule_test:
      - eval_time: 2m
        alertname: CoordqNoReplica
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: No replica of Redis confirms calls, so they fail and no task starts.
              runbook: docs/production/troubleshooting.md#calls-wait-for-replicas

  - name: CoordqOneReplica
    interval: 1m
    input_series:
      - { series: 'coordq_durability{namespace="bad"}', values: 1x15 }
      - { series: 'coordq_redis_replicas{namespace="bad"}', values: 1x15 }
      - { series: 'coordq_durability{namespace="good"}', values: 1x15 }
      - { series: 'coordq_redis_replicas{namespace="good"}', values: 2x15 }
      - { series: 'coordq_durability{namespace="off"}', values: 0x15 }
      - { series: 'coordq_redis_replicas{namespace="off"}', values: 1x15 }
    alert_rule_test:
      - eval_time: 11m
        alertname: CoordqOneReplica
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: A primary has only one replica. If either fails, all work stops.
              runbook: docs/production/troubleshooting.md#calls-wait-for-replicas

  - name: CoordqUnreplicated
    interval: 1m
    input_series:
      - { series: 'coordq_durability{namespace="bad"}', values: 0x15 }
      - { series: 'coordq_redis_awaited_replicas{namespace="bad"}', values: 1x2 0x12 }
      - { series: 'coordq_durability{namespace="good"}', values: 0x15 }
      - { series: 'coordq_redis_awaited_replicas{namespace="good"}', values: 2x2 1x12 }
      - { series: 'coordq_durability{namespace="single"}', values: 0x15 }
      - { series: 'coordq_redis_awaited_replicas{namespace="single"}', values: 0x15 }
      - { series: 'coordq_durability{namespace="on"}', values: 1x15 }
      - { series: 'coordq_redis_awaited_replicas{namespace="on"}', values: 1x2 0x12 }
    alert_rule_test:
      - eval_time: 11m
        alertname: CoordqUnreplicated
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: Calls no longer wait for a replica of Redis, so a failover can lose writes.
              runbook: docs/production/troubleshooting.md#calls-no-longer-wait-for-replicas

  - name: CoordqDataLoss
    interval: 1m
    input_series:
      - { series: 'coordq_last_data_loss_timestamp_seconds{namespace="bad",kind="certain"}', values: 0 60x70 }
      - { series: 'coordq_last_data_loss_timestamp_seconds{namespace="good",kind="certain"}', values: 0x71 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqDataLoss
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: Redis has lost writes. `coordq doctor` names the period.
              runbook: docs/production/troubleshooting.md#redis-has-lost-data
      - eval_time: 65m
        alertname: CoordqDataLoss
        exp_alerts: []

  - name: CoordqPossibleDataLoss
    interval: 1m
    input_series:
      - { series: 'coordq_last_data_loss_timestamp_seconds{namespace="bad",kind="possible"}', values: 0 60x70 }
      - { series: 'coordq_last_data_loss_timestamp_seconds{namespace="good",kind="possible"}', values: 0x71 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqPossibleDataLoss
        exp_alerts:
          - exp_labels: { namespace: bad, severity: warning }
            exp_annotations:
              summary: "Redis may have lost data: it was restarted or replaced, or is set to evict keys."
              runbook: docs/production/troubleshooting.md#redis-has-lost-data
      - eval_time: 65m
        alertname: CoordqPossibleDataLoss
        exp_alerts: []

  - name: CoordqReadOnly
    interval: 1m
    input_series:
      - { series: 'coordq_read_only{namespace="bad",instance="minority"}', values: 0 1x10 }
      - { series: 'coordq_read_only{namespace="bad",instance="majority"}', values: 0x11 }
      - { series: 'coordq_read_only{namespace="good"}', values: 0x4 1 0x5 }
    alert_rule_test:
      - eval_time: 5m
        alertname: CoordqReadOnly
        exp_alerts:
          - exp_labels: { namespace: bad, severity: critical }
            exp_annotations:
              summary: The fleet is read-only, so no task is enqueued or started.
              runbook: docs/production/troubleshooting.md#the-fleet-is-read-only
