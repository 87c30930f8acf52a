# Alert rules for Prometheus. tests/operations triggers each one against a real Prometheus.
groups:
  - name: oncewire
    rules:
      - alert: OncewireDown
        expr: up{job="oncewire"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The gateway is not responding
          description: Check the process and its log, and that Prometheus can reach admin_listen.

      - alert: OncewireHubDamaged
        expr: oncewire_hub_damaged == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Hub {{ $labels.hub }} is damaged
          description: Its clients get 503, although the health check may pass. Stop the gateway, and see what oncewire log repair --dry-run would keep.

      - alert: OncewireDamageFound
        expr: oncewire_storage_damage_total > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The gateway has found damaged bytes in its files
          description: Its hubs go on. The log names the files. Check the disk, and make a backup.

      - alert: OncewireAuditImbalance
        expr: oncewire_audit_imbalance > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The delivery audit of hub {{ $labels.hub }} does not balance
          description: Messages may have been lost or duplicated. Save GET /api/hubs/HUB/audit, the gateway's log and a backup, and report the bug.

      - alert: OncewireAppendsFailing
        expr: sum without (reason) (increase(oncewire_appends_failed_total[5m])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Writes to a hub's log are failing
          description: Publishers get errors. The gateway's log says why. Check the disk, or NATS.

      - alert: OncewireStorageFull
        expr: oncewire_storage_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Storage is full, and trimming the logs does not free enough
          description: Publishes and new sessions are refused. Add space, or close the sessions with the largest outboxes.

      - alert: OncewireAppendsSlow
        expr: histogram_quantile(0.99, rate(oncewire_append_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Over 1 % of writes to hub logs take more than half a second
          description: Every publish waits for its write. Check the disk or NATS, and CPU load.

      - alert: OncewireLagging
        expr: oncewire_lag_seconds and oncewire_lagging == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The gateway is {{ $value | humanizeDuration }} behind in writing or in reading
          description: Its publishes wait, and its messages are late. Check its volume, or its CPU and its link to NATS.

      - alert: OncewireDiskAlmostFull
        expr: oncewire_disk_available_bytes / oncewire_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Less than 10 % of the data disk is free
          description: Free or add disk space. When the disk is full, publishes and new sessions are refused.

      - alert: OncewireMemoryAlmostFull
        expr: sum without (kind) (oncewire_memory_charged_bytes) / oncewire_memory_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Over 80 % of message_memory_bytes_max is used
          description: At the limit, the sessions that use the most memory are evicted. Find the slow clients, or raise the limit.

      - alert: OncewireDescriptorsAlmostExhausted
        expr: process_open_fds{job="oncewire"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Over 80 % of the file descriptors are used
          description: Each client uses one. Add memory or raise the open file limit, whichever is the lower limit, or add a gateway.

      - alert: OncewireSessionsDropped
        expr: increase(oncewire_sessions_ended_total{reason=~"outbox_full|evicted"}[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Sessions were ended with undelivered messages ({{ $labels.reason }})
          description: Their clients were too slow, or disconnected for too long. The gateway's log names the limit.

      - alert: OncewireClientsRefused
        expr: >-
          increase(oncewire_upgrades_refused_total{reason=~"connections_max|at_capacity|hubs_max"}[5m]) > 0
          or increase(oncewire_rest_requests_refused_total{reason="hubs_max"}[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: New clients or hubs are being refused because a limit is reached ({{ $labels.reason }})
          description: The gateway's log names the limit. Raise it, or add a gateway.

      - alert: OncewireSessionsRolledBack
        # Not increase(): the count rises right after a start, often before the first scrape.
        expr: oncewire_sessions_rolled_back_total > 0 unless oncewire_sessions_rolled_back_total == oncewire_sessions_rolled_back_total offset 15m
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Clients have seen messages that the log does not have
          description: If the storage was restored from a backup, acknowledged messages are lost. Otherwise a client is faulty.

      - alert: OncewireAckIdsReused
        expr: increase(oncewire_acks_total{result="payload_mismatch"}[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A client uses one ack id or message id for different requests
          description: Those requests are not executed. This is a bug in the client.

      # All gateways of a cluster report the same values for a subscription, so these alerts drop the instance.
      - alert: OncewireSubscriptionBacklogGrowing
        # A quarter of the limit is used, or a twentieth and the rest will be within six hours.
        expr: |
          max without (instance) (oncewire_subscription_backlog_fill_ratio) > 0.25
            or max without (instance) (oncewire_subscription_backlog_fill_ratio) > 0.05
              and max without (instance) (predict_linear(oncewire_subscription_backlog_fill_ratio[30m], 6 * 3600)) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Subscription {{ $labels.subscription }} of hub {{ $labels.hub }} has used {{ $value | humanizePercentage }} of its backlog limit
          description: At the limit, publishes to its groups are refused. Start its workers, replay or purge its dead letters, or delete it.

      - alert: OncewireSubscriptionBacklogAlmostFull
        expr: max without (instance) (oncewire_subscription_backlog_fill_ratio) > 0.75
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Subscription {{ $labels.subscription }} of hub {{ $labels.hub }} has used {{ $value | humanizePercentage }} of its backlog limit
          description: At the limit, publishes to its groups are refused. Start its workers, replay or purge its dead letters, or raise its limit.

      - alert: OncewireSubscriptionMessagesSkipped
        # Not increase(): it misses the first messages of a new series, and takes a gateway that replays its log for a reset.
        expr: |
          max without (instance) (oncewire_subscription_skipped_total) > 0
            unless max without (instance) (oncewire_subscription_skipped_total)
              == max without (instance) (last_over_time(oncewire_subscription_skipped_total[1d] offset 15m))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Subscription {{ $labels.subscription }} of hub {{ $labels.hub }} has dropped messages that no worker completed
          description: They were dead letters for retentionSeconds, or someone purged them. The audit log has each purge.

      - alert: OncewireSubscriptionMessagesWaiting
        # Set this to the longest time that your jobs and their retries may wait once they are due. A pause has its own alert.
        expr: |
          max without (instance) (oncewire_subscription_oldest_due_seconds) > 900
            unless max without (instance) (oncewire_subscription_paused) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A message of subscription {{ $labels.subscription }} of hub {{ $labels.hub }} has been due for {{ $value | humanizeDuration }}
          description: Its workers are gone or too slow, or it is held behind a job that keeps failing. Check oncewire subscription show.

      - alert: OncewireSubscriptionPaused
        # Set this to the longest pause that you plan.
        expr: max without (instance) (oncewire_subscription_paused) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Subscription {{ $labels.subscription }} of hub {{ $labels.hub }} is still paused
          description: Its backlog grows, and its messages die after retentionSeconds. Run oncewire subscription resume.

      - alert: OncewireSubscriptionDeadLetters
        expr: max without (instance) (oncewire_subscription_dead_messages) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Subscription {{ $labels.subscription }} of hub {{ $labels.hub }} has dead letters
          description: oncewire subscription messages NAME --state dead gives the reasons. Fix the cause, then replay or purge them.

      - alert: OncewireSubscriptionMessagesLost
        expr: max without (instance) (oncewire_subscription_lost_messages) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Messages of subscription {{ $labels.subscription }} of hub {{ $labels.hub }} are missing or damaged in the store
          description: Later messages wait behind them. Restore a backup, or give them up with oncewire subscription purge NAME --state lost.

      - alert: OncewireSubscriptionStalled
        expr: max without (instance) (oncewire_subscription_stalled) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Subscription {{ $labels.subscription }} of hub {{ $labels.hub }} starts no further message
          description: Too many of its messages are delayed or dead, or held behind the group that oncewire subscription show names. Fix the cause, then replay or purge dead letters, or purge that group.

      - alert: OncewireHandlersFailing
        expr: |
          sum without (reason) (rate(oncewire_events_failed_total{reason!="no_handler"}[5m]))
            > 0.05 * sum without (event, result) (rate(oncewire_handler_call_duration_seconds_count[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Over 5 % of event handler calls are failing
          description: The gateway's log names the handler and the failure.

      - alert: OncewireConnectsWaiting
        expr: oncewire_connects_waiting > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Clients come faster than a connect handler answers
          description: The gateway's log names the handler. Give it more workers, or make it faster. If it has idle workers, raise connect_calls_max.

      - alert: OncewireRestFailing
        expr: |
          sum without (operation, status) (rate(oncewire_rest_requests_total{status=~"5.."}[5m]))
            > 0.05 * sum without (operation, status) (rate(oncewire_rest_requests_total[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Over 5 % of REST requests get a server error
          description: Check for a damaged hub, failed writes or exhausted memory.

      - alert: OncewireReloadRefused
        expr: oncewire_reload_refused > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The gateway refuses a changed configuration, secret or TLS file
          description: It goes on with the old one, takes no new key or handler, and a start would fail or serve a certificate that is out of date. Its log has the reason, after "can't reload".

      - alert: OncewireCertificateExpiring
        # Set this below the time that is left when you renew. The gauge is 0 on a gateway without TLS.
        expr: (oncewire_tls_certificate_expiry_timestamp_seconds > 0) - time() < 7 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The TLS certificate expires within 7 days, or has expired
          description: Clients can't connect once it has expired. Renew tls_cert with its intermediate, or restart a gateway that has tls_self_signed.

      - alert: OncewireIssuerUnreachable
        expr: increase(oncewire_issuer_key_fetches_total{result="failure"}[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The signing keys of an identity provider can't be fetched
          description: Cached keys stay valid for 24 hours, or until a restart. The gateway's log names the provider.

      - alert: OncewireIsolated
        expr: oncewire_isolated == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The gateway is cut off from its cluster
          description: Run oncewire cluster status. Check NATS and the network to it.

      - alert: OncewireNodeGone
        expr: increase(oncewire_nodes_declared_gone_total[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The gateway declared another gateway gone ({{ $labels.reason }})
          description: Its clients resume on other gateways. Find out why it crashed or hung.

      - alert: OncewireClockSkew
        expr: abs(oncewire_clock_skew_seconds) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock differs from the NATS clock by more than 2 s
          description: Run NTP on all gateways and NATS servers. Beyond 10 s, the health check fails.
