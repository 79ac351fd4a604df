# Prometheus alerting rules for Macula. `severity: page` needs immediate attention, and `severity: ticket` can
# wait until working hours. The nodes' scrape job must be named `macula`.
groups:
  - name: macula
    rules:
      - alert: MaculaNodeDown
        expr: up{job="macula"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }}  is down"
          description: "The process has exited, is hung or is unreachable. Check the end of its log."

      - alert: MaculaNodeUnhealthy
        expr: macula_health == 2
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }}: health check `{{ $labels.check }}` is failing"
          description: "Run `macula_ctl health` on that machine for the cause and a suggested fix."

      - alert: MaculaNodeDegraded
        expr: macula_health == 1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }}: health check `{{ $labels.check }}` reports a warning"
          description: "Run `macula_ctl health` on that machine for the cause and a suggested fix."

      - alert: MaculaNodeNotReady
        expr: macula_ready == 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "The node has not joined its mesh, or has left it. Run `macula_ctl check` to find the cause."

      - alert: MaculaMeshSplit
        expr: macula_membership_members < 0.5 * max_over_time(macula_membership_members[1h])
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} sees only {{ $value }} members"
          description: "The node has lost more than half of the members it saw in the last hour. They are down, or the network is partitioned."

      - alert: MaculaSiteMissing
        expr: max by (site, id) (macula_site_missing) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Site {{ $labels.site }} is missing"
          description: "Run `macula_ctl sites` to see when it was last seen. If it is gone for good, run `macula_ctl sites retire {{ $labels.id }}`."

      - alert: MaculaGroupWithoutLeader
        expr: max by (realm) (macula_group_has_leader) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The group of realm {{ $labels.realm }} has no leader"
          description: "Elections, locks and logs are unavailable. Run `macula_ctl raft status` to find the voters that are down, and start them."

      - alert: MaculaGroupAtRisk
        expr: max by (realm) (macula_group_voters_silent) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} voters of realm {{ $labels.realm }} are not responding"
          description: "The group becomes unavailable if it loses its majority. Run `macula_ctl raft status` to list these voters."

      - alert: MaculaDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(macula_group_store_sync_seconds_bucket[10m]))) > 0.5
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }}: 99th percentile disk sync latency is {{ $value | humanizeDuration }}"
          description: "Logs, locks and elections wait for the disks of a majority of the voters, so slow disks delay them."

      - alert: MaculaMessagesDropped
        expr: sum by (instance, reason) (rate(macula_pubsub_dropped_total[5m])) > 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is dropping {{ $value | humanize }} messages per second: {{ $labels.reason }}"
          description: "SubscriberFull: run `macula_ctl subscriptions` to find the slow subscriber. PeerFull and PeerFailed: the network or the remote node is too slow."

      - alert: MaculaBacklogOld
        expr: macula_durable_backlog_age_seconds > 3600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }}: the oldest durable message in its {{ $labels.queue }} has waited {{ $value | humanizeDuration }}"
          description: "A subscribing node or a consumer is away. Run `macula_ctl durable list --all` to find it."

      - alert: MaculaBacklogFull
        expr: macula_durable_backlogs_full > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot store messages for {{ $value }} durable subscriptions"
          description: "Acknowledged publishes fail and other messages are dropped. Run `macula_ctl health` on that machine for the cause."

      - alert: MaculaDurableMessagesDropped
        expr: |
          increase(macula_durable_dropped_total{reason!="deleted"}[15m]) > 0
            or (macula_durable_dropped_total{reason!="deleted"} > 0 unless macula_durable_dropped_total offset 15m)
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has dropped durable messages: {{ $labels.reason }}"
          description: "Their subscribers will see a gap. Run `macula_ctl durable list --all` to find them."

      - alert: MaculaCallsFail
        expr: |
          sum by (instance) (rate(macula_rpc_calls_completed_total{outcome!~"ok|cancelled"}[5m]))
            > 0.05 * sum by (instance) (rate(macula_rpc_calls_completed_total[5m]))
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "More than 5 % of the calls from {{ $labels.instance }} are failing"
          description: "See the `outcome` label of macula_rpc_calls_completed_total for the cause."

      - alert: MaculaHandlerPanics
        expr: increase(macula_rpc_handler_panics_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "A procedure handler on {{ $labels.instance }} panicked"
          description: "See the node's log for the panic message."

      - alert: MaculaTaskRestarts
        expr: sum by (instance, task) (increase(macula_supervisor_task_failures_total[15m])) > 3
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }}: the task `{{ $labels.task }}` keeps failing"
          description: "The task is restarted after each failure, until it exceeds the restart limit. See the node's log for the cause."

      - alert: MaculaNoRelay
        expr: macula_transport_private == 1 and macula_transport_relays == 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is private and has no relay"
          description: "Members in other sites cannot reach it. Check its uplink, and that a public member is running and below its relay limits."

      - alert: MaculaClockWrong
        expr: abs(macula_dht_clock_behind_seconds) > 60
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Clock skew affects certificates, retained values and directory records. Enable synchronisation with `timedatectl set-ntp true`."
