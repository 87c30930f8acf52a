# Tests of the alerts that depend on hours of history. Run: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a backlog that fills in 20 hours warns after 5 and is critical after 15, once for all gateways
    interval: 3m
    input_series:
      - series: oncewire_subscription_backlog_fill_ratio{hub="shop",subscription="mailer",instance="a"}
        values: 0+0.0025x400
      - series: oncewire_subscription_backlog_fill_ratio{hub="shop",subscription="mailer",instance="b"}
        values: 0+0.0025x400
    promql_expr_test:
      - eval_time: 4h55m
        expr: &firing count by (alertname, hub, subscription) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 5h10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionBacklogGrowing",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 14h55m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionBacklogGrowing",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 15h10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionBacklogGrowing",hub="shop",subscription="mailer"}', value: 1 }
          - { labels: '{alertname="OncewireSubscriptionBacklogAlmostFull",hub="shop",subscription="mailer"}', value: 1 }

  - name: a backlog that fills in 200 minutes warns after 20
    interval: 1m
    input_series:
      - series: oncewire_subscription_backlog_fill_ratio{hub="shop",subscription="mailer",instance="a"}
        values: 0+0.005x200
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionBacklogGrowing",hub="shop",subscription="mailer"}', value: 1 }

  - name: a steady backlog below a quarter and a short burst do not fire
    interval: 1m
    input_series:
      - series: oncewire_subscription_backlog_fill_ratio{hub="shop",subscription="mailer",instance="a"}
        values: 0.2x60 0x60 0.5 0.4 0.3 0.1 0x60
    promql_expr_test:
      - eval_time: 60m
        expr: *firing
        exp_samples: []
      - eval_time: 125m
        expr: *firing
        exp_samples: []
      - eval_time: 130m
        expr: *firing
        exp_samples: []

  - name: the warning ends when the workers have caught up
    interval: 1m
    input_series:
      - series: oncewire_subscription_backlog_fill_ratio{hub="shop",subscription="mailer",instance="a"}
        values: 0.5-0.01x50
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionBacklogGrowing",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 30m
        expr: *firing
        exp_samples: []

  - name: skipped messages fire for 15 minutes
    interval: 1m
    input_series:
      - series: oncewire_subscription_skipped_total{hub="shop",subscription="mailer",instance="a"}
        values: 0x30 1x60
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples: []
      - eval_time: 35m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionMessagesSkipped",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 50m
        expr: *firing
        exp_samples: []

  - name: messages that are skipped before the first scrape fire
    interval: 1m
    input_series:
      - series: oncewire_subscription_skipped_total{hub="shop",subscription="mailer",instance="a"}
        values: _x30 3x30
    promql_expr_test:
      - eval_time: 35m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionMessagesSkipped",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 50m
        expr: *firing
        exp_samples: []

  - name: old counts do not fire after an outage, or on a new gateway that lags
    interval: 1m
    input_series:
      - series: oncewire_subscription_skipped_total{hub="shop",subscription="mailer",instance="a"}
        values: 7x30 _x30 7x40
      - series: oncewire_subscription_skipped_total{hub="shop",subscription="mailer",instance="b"}
        values: _x80 2 7x20
    promql_expr_test:
      - eval_time: 65m
        expr: *firing
        exp_samples: []
      - eval_time: 70m
        expr: *firing
        exp_samples: []
      - eval_time: 85m
        expr: *firing
        exp_samples: []

  - name: a message or a retry that has been due for 15 minutes fires until a worker takes it
    interval: 1m
    input_series:
      - series: oncewire_subscription_oldest_due_seconds{hub="shop",subscription="mailer",instance="a"}
        values: 0+60x30 0x10
      - series: oncewire_subscription_oldest_due_seconds{hub="shop",subscription="mailer",instance="b"}
        values: 0+60x30 0x10
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples: []
      - eval_time: 18m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionMessagesWaiting",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 32m
        expr: *firing
        exp_samples: []

  - name: the delay of a subscription does not count as waiting
    interval: 1m
    input_series:
      - series: oncewire_subscription_oldest_waiting_seconds{hub="shop",subscription="mailer",instance="a"}
        values: 0+60x90
      - series: oncewire_subscription_oldest_due_seconds{hub="shop",subscription="mailer",instance="a"}
        values: 0x60 60+60x29
      - series: oncewire_subscription_paused{hub="shop",subscription="mailer",instance="a"}
        values: 0x90
    promql_expr_test:
      - eval_time: 75m
        expr: *firing
        exp_samples: []
      - eval_time: 78m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionMessagesWaiting",hub="shop",subscription="mailer"}', value: 1 }

  - name: a pause fires after an hour, and its messages only once it has ended
    interval: 1m
    input_series:
      - series: oncewire_subscription_oldest_due_seconds{hub="shop",subscription="mailer",instance="a"}
        values: 0+60x90
      - series: oncewire_subscription_paused{hub="shop",subscription="mailer",instance="a"}
        values: 1x70 0x20
    promql_expr_test:
      - eval_time: 55m
        expr: *firing
        exp_samples: []
      - eval_time: 65m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionPaused",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 75m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionMessagesWaiting",hub="shop",subscription="mailer"}', value: 1 }

  - name: a dead letter fires for as long as it is kept
    interval: 1m
    input_series:
      - series: oncewire_subscription_dead_messages{hub="shop",subscription="mailer",instance="a"}
        values: 0x10 1x120 0x10
      - series: oncewire_subscription_dead_messages{hub="shop",subscription="mailer",instance="b"}
        values: 0x10 1x120 0x10
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionDeadLetters",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 135m
        expr: *firing
        exp_samples: []

  - name: lost messages fire until they are given up
    interval: 1m
    input_series:
      - series: oncewire_subscription_lost_messages{hub="shop",subscription="mailer",instance="a"}
        values: 0x10 3x120 0x10
      - series: oncewire_subscription_lost_messages{hub="shop",subscription="mailer",instance="b"}
        values: 0x10 3x120 0x10
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionMessagesLost",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 135m
        expr: *firing
        exp_samples: []

  - name: a stalled subscription fires until it goes on
    interval: 1m
    input_series:
      - series: oncewire_subscription_stalled{hub="shop",subscription="mailer",instance="a"}
        values: 0x10 1x120 0x10
      - series: oncewire_subscription_stalled{hub="shop",subscription="mailer",instance="b"}
        values: 0x10 1x120 0x10
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - { labels: '{alertname="OncewireSubscriptionStalled",hub="shop",subscription="mailer"}', value: 1 }
      - eval_time: 135m
        expr: *firing
        exp_samples: []

  - name: a certificate warns from 7 days before its expiry until it is renewed, and a gateway without TLS never does
    interval: 1m
    input_series:
      # It expires 7 days and 1 hour after the start, and is renewed after 2 hours.
      - series: oncewire_tls_certificate_expiry_timestamp_seconds{instance="renewed"}
        values: 608400x120 7776000x20
      - series: oncewire_tls_certificate_expiry_timestamp_seconds{instance="expired"}
        values: 1x140
      - series: oncewire_tls_certificate_expiry_timestamp_seconds{instance="plain"}
        values: 0x140
    promql_expr_test:
      - eval_time: 55m
        expr: &expiring count by (instance) (ALERTS{alertstate="firing",alertname="OncewireCertificateExpiring"})
        exp_samples:
          - { labels: '{instance="expired"}', value: 1 }
      - eval_time: 70m
        expr: *expiring
        exp_samples:
          - { labels: '{instance="expired"}', value: 1 }
          - { labels: '{instance="renewed"}', value: 1 }
      - eval_time: 130m
        expr: *expiring
        exp_samples:
          - { labels: '{instance="expired"}', value: 1 }
