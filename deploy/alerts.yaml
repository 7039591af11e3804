# Alert rules for Prometheus. They expect the scrape job `quorate`, with an interval of at most 30 s.
# `promtool test rules alerts.test.yaml` tests them.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it before another voter fails."

      # A new cluster waits for max_ttl (30 s), so a shorter time would report each first start.
      - alert: QuorateNoLocks
        expr: quorate_can_lock == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} gets no locks. `quorate check` on that host names the cause."

      - alert: QuorateWitnessFails
        expr: quorate_witness_fails == 1
        labels: { severity: critical }
        annotations:
          summary: "The witness fails for {{ $labels.instance }}. Repair it, or all locks can be lost."

      - alert: QuorateWitnessCopied
        expr: quorate_witness_copied == 1
        labels: { severity: critical }
        annotations:
          summary: "Another process uses a copy of the record of {{ $labels.instance }}. `quorate check` has its address."

      - alert: QuorateWitnessFull
        expr: quorate_witness_full == 1
        labels: { severity: warning }
        annotations:
          summary: "Some jobs of {{ $labels.instance }} do not fit into the witness. Use fewer or shorter keys."

      # After failures, a replica waits for up to a minute before it becomes the standby.
      - alert: QuorateNoStandby
        expr: quorate_lacks_standby == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} sees two replicas and no standby. A crash of the coordinator costs all locks."

      # A zone can hold the majority for a while during a rollout, or after another zone has returned.
      - alert: QuorateZoneRisk
        expr: quorate_zone_risk == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The cluster of {{ $labels.instance }} may not survive the loss of a zone. `quorate check` says why."

      - alert: QuorateSurplusVoters
        expr: quorate_surplus_voters > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} sees too many voters. Stop the surplus, or a lock can get two holders."

      - alert: QuorateClusterWasSplit
        expr: increase(quorate_conflicts_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has met a second coordinator. A lock may have had two holders."

      - alert: QuorateLocksLost
        expr: increase(quorate_locks_lost_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Work on {{ $labels.instance }} has lost its lock. The log has the key and the reason."

      # One late renewal concerns all shards of a replica, so the rule counts minutes.
      - alert: QuorateRenewalsLate
        expr: count_over_time((increase(quorate_locks_at_risk_total[90s]) > 0)[15m:1m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} often renews its locks late. Look for load and packet loss."

      - alert: QuorateMemberUnreachable
        expr: quorate_members_unreachable > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a living replica, so requests for it fail. The log has its address."

      - alert: QuorateApplicationBlocked
        expr: quorate_application_blocked == 1
        labels: { severity: critical }
        annotations:
          summary: "Code on {{ $labels.instance }} has blocked its thread for 10 s, so its locks are not being renewed. The log has the key."

      # The gauge clears whenever the watchdog's task gets its turn, so the rule bridges gaps of a few minutes.
      - alert: QuorateApplicationOverloaded
        expr: max_over_time(quorate_application_overloaded[3m]) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks on {{ $labels.instance }} keep waiting 10 s for their turn. Reduce its load, or add replicas."

      # A slow receiver keeps catching up and falling behind again, and each gap loses messages.
      - alert: QuorateReceiversSkipped
        expr: max_over_time(quorate_receivers_skipped[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A slow replica has missed broadcasts from {{ $labels.instance }}. The log has its name and the topic."

      - alert: QuorateShardsSuspended
        expr: quorate_shards_suspended > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The entities of {{ $labels.topic }} on {{ $labels.instance }} sleep, because no lease is renewed."

      - alert: QuorateEntitiesDropped
        expr: increase(quorate_entities_dropped_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Entities of {{ $labels.topic }} on {{ $labels.instance }} were dropped without a save. The log has the reason."

      - alert: QuorateEntitiesStuck
        expr: quorate_entities_stuck > 0
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Entities of {{ $labels.topic }} on {{ $labels.instance }} take no requests. `quorate entities` has their keys."

      - alert: QuorateAlarmsOverdue
        expr: max by (job, topic) (quorate_alarm_delay) > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "An alarm of {{ $labels.topic }} is overdue. Its instance does not change its row, or its key has no owner."

      - alert: QuorateAlarmQueryFails
        expr: rate(quorate_alarm_queries_failed_total[2m]) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "The query for the alarms of {{ $labels.topic }} fails on {{ $labels.instance }}. The log has the error."

      - alert: QuorateEntitiesOverloaded
        expr: rate(quorate_entity_requests_refused_total[2m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Entities of {{ $labels.topic }} on {{ $labels.instance }} refuse requests. `quorate entities` has the busiest keys."

      # 26 hours fit a nightly job. Copy the rule for jobs with another period, and select them with key=~"..".
      - alert: QuorateJobHasNotSucceeded
        expr: time() - max by (job, key) (quorate_job_last_success_timestamp_seconds) > 26 * 3600
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.key }} has not succeeded in time. `quorate jobs` shows how its last run has ended."

      - alert: QuorateJobHangs
        expr: quorate_runs_late > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A run on {{ $labels.instance }} has not ended, and a later run is due. The log has the key."
