# Unit tests for the alerting rules. Run them with `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="macula", instance="a"}', values: "1 1 0x20" }
      - { series: 'macula_health{instance="b", check="group"}', values: "0 1x40" }
      - { series: 'macula_health{instance="c", check="disk"}', values: "0 2x20" }
      # The node restarts and rejoins within a minute.
      - { series: 'macula_ready{instance="b"}', values: "1 0 1x20" }
      - { series: 'macula_group_has_leader{instance="a", realm="home"}', values: "0x20" }
      - { series: 'macula_group_has_leader{instance="b", realm="home"}', values: "1x5 0x15" }
      # One node of this realm always sees a leader.
      - { series: 'macula_group_has_leader{instance="a", realm="work"}', values: "0x20" }
      - { series: 'macula_group_has_leader{instance="b", realm="work"}', values: "1x20" }
      - { series: 'macula_membership_members{instance="a"}', values: "10x5 4x15" }
      - { series: 'macula_membership_members{instance="b"}', values: "10x5 8x15" }
    alert_rule_test:
      - eval_time: 10m
        alertname: MaculaNodeDown
        exp_alerts:
          - exp_labels: { severity: page, job: macula, instance: a }
            exp_annotations:
              summary: "a  is down"
              description: "The process has exited, is hung or is unreachable. Check the end of its log."
      - eval_time: 10m
        alertname: MaculaNodeUnhealthy
        exp_alerts:
          - exp_labels: { severity: page, instance: c, check: disk }
            exp_annotations:
              summary: "c: health check `disk` is failing"
              description: "Run `macula_ctl health` on that machine for the cause and a suggested fix."
      - { eval_time: 10m, alertname: MaculaNodeDegraded, exp_alerts: [] }
      - eval_time: 35m
        alertname: MaculaNodeDegraded
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b, check: group }
            exp_annotations:
              summary: "b: health check `group` reports a warning"
              description: "Run `macula_ctl health` on that machine for the cause and a suggested fix."
      - { eval_time: 10m, alertname: MaculaNodeNotReady, exp_alerts: [] }
      - eval_time: 10m
        alertname: MaculaGroupWithoutLeader
        exp_alerts:
          - exp_labels: { severity: page, realm: home }
            exp_annotations:
              summary: "The group of realm home has no leader"
              description: "Elections, locks and logs are unavailable. Run `macula_ctl raft status` to find the voters that are down, and start them."
      - eval_time: 15m
        alertname: MaculaMeshSplit
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: "a sees only 4 members"
              description: "The node has lost more than half of the members it saw in the last hour. They are down, or the network is partitioned."

  - interval: 1m
    input_series:
      - { series: 'macula_rpc_calls_completed_total{instance="a", outcome="ok"}', values: "0+600x30" }
      - { series: 'macula_rpc_calls_completed_total{instance="a", outcome="deadline"}', values: "0+60x30" }
      - { series: 'macula_rpc_calls_completed_total{instance="b", outcome="ok"}', values: "0+600x30" }
      - { series: 'macula_rpc_calls_completed_total{instance="b", outcome="cancelled"}', values: "0+600x30" }
    alert_rule_test:
      - eval_time: 20m
        alertname: MaculaCallsFail
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: "More than 5 % of the calls from a are failing"
              description: "See the `outcome` label of macula_rpc_calls_completed_total for the cause."

  - interval: 1m
    input_series:
      - { series: 'macula_transport_private{instance="cloud"}', values: "0x10" }
      - { series: 'macula_transport_relays{instance="cloud"}', values: "0x10" }
      - { series: 'macula_transport_private{instance="home"}', values: "1x10" }
      - { series: 'macula_transport_relays{instance="home"}', values: "2x10" }
      - { series: 'macula_transport_private{instance="van"}', values: "1x10" }
      - { series: 'macula_transport_relays{instance="van"}', values: "1 0x9" }
    alert_rule_test:
      - { eval_time: 3m, alertname: MaculaNoRelay, exp_alerts: [] }
      - eval_time: 8m
        alertname: MaculaNoRelay
        exp_alerts:
          - exp_labels: { severity: page, instance: van }
            exp_annotations:
              summary: "van is private and has no relay"
              description: "Members in other sites cannot reach it. Check its uplink, and that a public member is running and below its relay limits."

  - interval: 1m
    input_series:
      - { series: 'macula_durable_backlog_age_seconds{instance="van", queue="outbox"}', values: "7200x30" }
      - { series: 'macula_durable_backlog_age_seconds{instance="home", queue="outbox"}', values: "60x30" }
      - { series: 'macula_durable_backlogs_full{instance="van"}', values: "0 2x29" }
      - { series: 'macula_durable_backlogs_full{instance="home"}', values: "0x30" }
      # The counter appears with its first drop.
      - { series: 'macula_durable_dropped_total{instance="van", reason="full"}', values: "_x5 3x25" }
      - { series: 'macula_durable_dropped_total{instance="home", reason="deleted"}', values: "0+5x30" }
    alert_rule_test:
      - eval_time: 10m
        alertname: MaculaBacklogOld
        exp_alerts:
          - exp_labels: { severity: ticket, instance: van, queue: outbox }
            exp_annotations:
              summary: "van: the oldest durable message in its outbox has waited 2h 0m 0s"
              description: "A subscribing node or a consumer is away. Run `macula_ctl durable list --all` to find it."
      - eval_time: 10m
        alertname: MaculaBacklogFull
        exp_alerts:
          - exp_labels: { severity: page, instance: van }
            exp_annotations:
              summary: "van cannot store messages for 2 durable subscriptions"
              description: "Acknowledged publishes fail and other messages are dropped. Run `macula_ctl health` on that machine for the cause."
      - eval_time: 10m
        alertname: MaculaDurableMessagesDropped
        exp_alerts:
          - exp_labels: { severity: page, instance: van, reason: full }
            exp_annotations:
              summary: "van has dropped durable messages: full"
              description: "Their subscribers will see a gap. Run `macula_ctl durable list --all` to find them."
      - { eval_time: 28m, alertname: MaculaDurableMessagesDropped, exp_alerts: [] }

  - interval: 1m
    input_series:
      # Server a restarts without ever having seen the van in its new run, and the home rejoins within minutes.
      - { series: 'macula_site_missing{instance="a", site="van", id="v1", state="missing"}', values: "1x20" }
      - { series: 'macula_site_missing{instance="b", site="van", id="v1", state="left"}', values: "1x20" }
      - { series: 'macula_site_missing{instance="a", site="home", id="h1", state="missing"}', values: "1 1 1 stale" }
    alert_rule_test:
      - { eval_time: 5m, alertname: MaculaSiteMissing, exp_alerts: [] }
      - eval_time: 15m
        alertname: MaculaSiteMissing
        exp_alerts:
          - exp_labels: { severity: ticket, site: van, id: v1 }
            exp_annotations:
              summary: "Site van is missing"
              description: "Run `macula_ctl sites` to see when it was last seen. If it is gone for good, run `macula_ctl sites retire v1`."
