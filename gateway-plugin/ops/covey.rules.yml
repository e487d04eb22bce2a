# Recording and alert rules for a mesh of Covey gateways. Each mesh has one scrape job with all its gateways as targets.
#
#   scrape_configs:
#     - job_name: covey
#       static_configs: [{targets: ["gw-a:9080", "gw-b:9080"]}]   # --admin-listen of each gateway; names must be in admin.hosts
#   rule_files: [covey.rules.yml]
#
# `make lint-metrics` checks this file with promtool and runs covey.rules.test.yml. `critical` alerts require immediate action,
# `warning` alerts can wait for the next morning. The name of the job must start with `covey`.
groups:
  - name: covey-recording
    rules:
      # Lag between gateways: the largest value of each gateway, and the 99th percentile of all pairs.
      - record: covey:lag_seconds:max
        expr: max by (job, instance) (covey_mesh_lag_seconds)
      - record: covey:lag_seconds:p99
        expr: quantile by (job) (0.99, covey_mesh_lag_seconds)
      # The same from absolute times. It also grows if the mesh thread of the gateway stalls.
      - record: covey:replication_age_seconds:max
        expr: max by (job, instance) (time() - covey_mesh_replicated_timestamp_seconds)
      - record: covey:propagation_seconds:p50
        expr: histogram_quantile(0.5, sum by (job, le) (rate(covey_mesh_propagation_seconds_bucket[5m])))
      - record: covey:propagation_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, le) (rate(covey_mesh_propagation_seconds_bucket[5m])))
      - record: covey:lookup_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, le) (rate(covey_gateway_lookup_seconds_bucket[5m])))
      - record: covey:time_to_first_token_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, model, le) (rate(covey_model_time_to_first_token_seconds_bucket[5m])))
      # Shares of prompt tokens that were predicted and reported as cached.
      - record: covey:predicted_share:ratio5m
        expr: >-
          sum by (job) (rate(covey_cache_predicted_tokens_total[5m]))
          / sum by (job) (rate(covey_cache_prompt_tokens_total[5m]))
      - record: covey:reported_share:ratio5m
        expr: >-
          sum by (job) (rate(covey_cache_reported_tokens_total[5m]))
          / sum by (job) (rate(covey_cache_prompt_tokens_total[5m]))
      # Share of received ops that were not known before.
      - record: covey:useful_ops:ratio5m
        expr: >-
          sum by (job) (rate(covey_mesh_ops_received_total{use="applied"}[5m]))
          / sum by (job) (rate(covey_mesh_ops_received_total[5m]))
      - record: covey:sent_bytes:rate5m
        expr: sum by (job, class) (rate(covey_mesh_sent_bytes_total[5m]))
      # Share of requests that failed, without errors that the client caused.
      - record: covey:errors:ratio5m
        expr: >-
          sum by (job, instance) (rate(covey_gateway_errors_total{reason!~"body_incomplete|busy|connect"}[5m]))
          / sum by (job, instance) (rate(covey_gateway_decisions_total[5m]))

  - name: covey-state
    rules:
      - alert: CoveyDiverged
        expr: covey_mesh_verdict{word="diverged"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: clean replicas have applied the same ops, but differ"
          description: "This is a defect. Requests are still answered, but gateways with different replicas select different workers."
          action: "Run `covey diff` for two gateways, keep its output and the logs of both, and report the defect. Repair runs automatically. If the verdict stays, restart the gateways one after the other."
      - alert: CoveyDigestMismatch
        expr: increase(covey_mesh_digest_mismatches_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found a peer with the same ops and another digest"
          description: "This happened in the last ten minutes. A repair follows immediately, so the verdict may be converged again."
          action: "This is a defect: keep the logs of both gateways and report it."
      - alert: CoveyPartitioned
        expr: covey_mesh_verdict{word="partitioned"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a running gateway, or at least half of all gateways"
          description: "Each side continues with its own coverage. If a conversation changes sides, its prompt is computed again."
          action: "Find the peers with covey_mesh_peer_linked 0. Check the network between the UDP addresses of --mesh-listen: firewall, security group, changed addresses. When the gateways reach each other, they converge automatically."
      - alert: CoveyDegraded
        expr: covey_mesh_verdict{word="degraded"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a gateway is missing, a clock is wrong, or a worker needs attention"
          description: "The mesh works with reduced quality."
          action: "`covey status --admin {{ $labels.instance }}` names the reason. If a gateway has stopped without SIGTERM, start it again. A gateway that does not return is removed from the list after 15 minutes."
      - alert: CoveyNotConverged
        expr: >-
          covey_mesh_converged == 0
          unless on (job, instance) (covey_mesh_verdict{word=~"diverged|partitioned|degraded"} == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been converging for a minute"
          description: "All gateways are connected, but one of them is joining or is missing ops."
          action: "covey_mesh_lag_seconds and covey_mesh_peer_lag_seconds show which gateway is behind. covey_mesh_repairs_ended_total shows whether repairs fail, and the reason."
      - alert: CoveyVerdictUnknown
        expr: covey_mesh_verdict{word="unknown"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot determine the state of the mesh"
          description: "Its mesh thread does not respond, or a connected peer does not reply."
          action: "If covey_mesh_silent_seconds is high, see CoveyMeshThreadSilent. Otherwise, check CPU and log of the peer with the oldest covey_mesh_last_seen_timestamp_seconds."
      - alert: CoveyMeshSplit
        expr: >-
          count by (job) (up{job=~"covey.*"} == 1 and on (job, instance) covey_mesh_enabled == 1)
          > on (job) 1 + min by (job) (covey_mesh_peers{state="linked"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} gateways run, but some are not connected to all others"
          description: "Groups of gateways without any connection each report that they have converged."
          action: "Find the gateways with a low covey_mesh_peers{state=\"linked\"}. Compare their settings mesh.cluster, mesh.seeds and mesh.secret_file with the others. covey_mesh_peers_refused_total and covey_mesh_handshakes_refused_total show the reason."
      - alert: CoveyJoinerStuck
        expr: covey_mesh_phase{phase=~"joining|dirty"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been {{ $labels.phase }} for two minutes"
          description: "Its replica is incomplete, so it routes by load, or by a part of the coverage."
          action: "Its log has the aborted repair sessions, and covey_mesh_repairs_ended_total the reason. If there is no progress, restart the gateway: it then fetches a new replica."

  - name: covey-speed
    rules:
      - alert: CoveyLagHigh
        expr: covey:lag_seconds:p99 > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: gateways are missing ops for {{ $value | humanizeDuration }}"
          description: "This is the 99th percentile over all pairs of gateways. Most requests are still routed correctly."
          action: "If one gateway is behind all others, it has too little CPU or network capacity (process_cpu_seconds_total, covey_mesh_peer_packets_lost_total). If all are behind, there are more ops than they can apply."
      - alert: CoveyPropagationSlow
        expr: covey:propagation_seconds:p99 > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a placement takes {{ $value | humanizeDuration }} to reach the other gateways (p99)"
          description: "Within one site, a few milliseconds are normal."
          action: "If covey_mesh_peer_quic_rtt_seconds is high, too, the network is slow. Otherwise, the gateways have too little CPU, or frames wait in queues (covey_mesh_peer_queued_bytes)."
      - alert: CoveyRepairHeavy
        expr: >-
          sum by (job) (rate(covey_mesh_sent_bytes_total{class="repair"}[5m])) > 1000
          and sum by (job) (rate(covey_mesh_sent_bytes_total{class="repair"}[5m]))
          > 0.1 * sum by (job) (rate(covey_mesh_sent_bytes_total{class="push"}[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: repair sends {{ $value | humanize }}B per second, more than a tenth of normal traffic"
          description: "Repair is for new gateways and for lost connections. Permanent repair means that connections are lost again and again."
          action: "covey_mesh_repairs_started_total shows the reason: trimmed means that ops were needed that logs do not contain any more, mismatch is a defect, bootstrap means that gateways restart repeatedly."
      - alert: CoveyQueueDrops
        expr: sum by (job, instance, queue) (rate(covey_mesh_queue_dropped_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped messages from its queue {{ $labels.queue }} for ten minutes"
          description: "Peers request the dropped ops later. This costs time, but nothing is lost."
          action: "Find the peer with a high covey_mesh_peer_queued_bytes or an unstable connection. The queue `commands` is full if the mesh thread is too slow for the requests of this gateway."
      - alert: CoveyOpsDropped
        expr: >-
          increase(covey_router_ops_dropped_total[5m]) > 0
          or on (job, instance) increase(covey_mesh_ops_unpublished_total{reason="limit"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost placements of its own requests"
          description: "No gateway will know that these prompts are cached. No request fails."
          action: "The queue to the mesh thread was full because the machine has too little CPU, or the replica has reached a limit of workers or keyspaces."

  - name: covey-health
    rules:
      - alert: CoveyGatewayDown
        expr: up{job=~"covey.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not respond to Prometheus"
          description: "The process has stopped, or its admin port cannot be reached."
          action: "Start the gateway again. To remove a gateway permanently, stop it with SIGTERM and delete it from the targets."
      - alert: CoveyNotReady
        expr: covey_gateway_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not been ready for five minutes"
          description: "Load balancers that use /readyz do not send clients to it."
          action: "`curl http://{{ $labels.instance }}/readyz` shows the reason."
      - alert: CoveyMeshThreadSilent
        expr: covey_mesh_silent_seconds > 3
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the mesh thread has not responded for {{ $value | humanizeDuration }}"
          description: "Requests are routed by load alone. The watchdog should have restarted the thread after two seconds."
          action: "Check whether the process is suspended or has no CPU time. If not, this is a defect: keep the log, report it, and restart the gateway."
      - alert: CoveyMeshThreadRestarted
        expr: increase(covey_mesh_restarts_total{reason=~"panicked|stalled"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the mesh thread {{ $labels.reason }} and was restarted"
          description: "No request failed. The gateway has fetched a new replica from its peers."
          action: "The log has the reason. A panic is a defect: report it. The thread stalls if the machine has no CPU time, or if the virtual machine was suspended."
      - alert: CoveyLinksFlapping
        expr: resets(covey_mesh_peer_connection_age_seconds[1h]) > 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the connection to {{ $labels.peer }} was replaced {{ $value }} times in an hour"
          description: "After each replacement, the gateways compare their complete state and repeat ops that were in flight."
          action: "Check the path for packet loss (covey_mesh_peer_packets_lost_total) and for NAT devices that drop UDP flows. Check whether the peer restarts."
      - alert: CoveyClockAhead
        expr: covey_mesh_clock_state{state="ahead"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: its clock is ahead of the mesh, so it publishes nothing"
          description: "Other gateways do not receive its placements."
          action: "Correct the time synchronization of the machine. covey_mesh_clock_ahead_seconds shows the offset; up to 0.25 s is allowed."
      - alert: CoveyClockBehind
        expr: covey_mesh_clock_state{state="behind"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: its clock is behind the mesh"
          description: "It applies ops of other gateways only when its clock has reached their time."
          action: "Correct the time synchronization of the machine. covey_mesh_clock_ahead_seconds shows the offset; up to 0.25 s is allowed."
      - alert: CoveyPeerRefused
        expr: increase(covey_mesh_peers_refused_total[10m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses a gateway of another cluster"
          description: "The other gateway has the secret of this mesh, but another setting mesh.cluster. It works without this mesh."
          action: "The log has the name of the gateway. Set the same mesh.cluster on all gateways of a mesh."
      - alert: CoveyHandshakesRefused
        expr: sum by (job, instance, reason) (rate(covey_mesh_handshakes_refused_total{reason=~"secret|clock|mismatch|protocol"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused handshakes for ten minutes: {{ $labels.reason }}"
          description: "A client of the mesh port is not accepted."
          action: "The log has its address. secret: it has another secret file or does not belong to the mesh. clock: the date of a machine is wrong. mismatch: it has another hash key or version."
      - alert: CoveyNewReplicaIds
        expr: increase(covey_mesh_restarts_total{reason="new_replica_id"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} took a new replica ID {{ $value | humanize }} times in an hour"
          description: "The gateway keeps its replica and its requests. Each time, all connections are established again."
          action: "The log has the reason: the clock was set back, or the virtual machine was cloned or restored from a snapshot while the gateway ran."
      - alert: CoveyNameShared
        expr: covey_mesh_name_shared == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: another live gateway has the same name"
          description: "Both work, but dashboards, logs and metrics do not distinguish them."
          action: "Give each gateway its own --mesh-name. The default is the host name."
      - alert: CoveyErrors
        expr: covey:errors:ratio5m > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of requests fail"
          description: "These are errors that clients received and did not cause. Requests that succeeded on another worker do not count."
          action: "The label reason of covey_gateway_errors_total shows the cause. broken and silent: a worker failed. no_worker: no worker can be reached. overloaded and resources: a limit of the gateway is reached."
      - alert: CoveyWorkerDown
        # An engine that was put to sleep needs no attention.
        expr: covey_worker_up == 0 unless ignoring (reason) covey_worker_ineligible{reason="asleep"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use worker {{ $labels.worker }}"
          description: "The worker cannot be reached, or it has requests and computes nothing. The gateway does not send requests to it."
          action: "If all gateways report this, check the worker. If only one does, check the network of this gateway."
      - alert: CoveyPredictionOff
        expr: abs(covey:predicted_share:ratio5m - covey:reported_share:ratio5m) > 0.15
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the predicted and reported shares of cached tokens differ by {{ $value | humanizePercentage }}"
          description: "Workers cache fewer or more prompts than the mesh assumes, so requests are sent to the wrong ones."
          action: "Check whether the setting engines.capacity_tokens is equal to the capacity of the engines, whether prefix caching is on, and whether other clients use the workers directly."
      - alert: CoveyPredictionMismatch
        expr: covey_worker_prediction_mismatch == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: predictions for worker {{ $labels.worker }} are wrong: {{ $labels.why }}"
          description: "This is the probable cause, from the last requests of the worker."
          action: "`covey doctor HOST:9080` shows the evidence and the setting to correct."

  - name: covey-feeds
    rules:
      - alert: CoveyFeedNotExact
        expr: covey_feed_state{role="publisher", state!="exact"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the caches of {{ $value }} workers have not been known exactly for ten minutes: {{ $labels.state }}"
          description: "Requests are answered. For these workers, predictions also use placements."
          action: "`curl http://{{ $labels.instance }}/feeds` lists the workers. stale: check the event port and whether the engine publishes events. gap: check the replay port. bootstrapping: the engine had blocks before its events were read; this ends when its cache is cleared."
      - alert: CoveyFeedConflict
        expr: increase(covey_feed_conflicts_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a peer has another state for the same position of a feed"
          description: "Two gateways derived different ops from the same events. The publisher starts a new generation."
          action: "This is a defect unless the gateways run different versions of Covey: keep the logs of both gateways that read the worker, and report it."
      - alert: CoveyFeedGenerations
        expr: increase(covey_feed_generations_total[30m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: feeds were restarted {{ $value | humanize }} times in half an hour"
          description: "Events of engines are lost repeatedly. After each loss, the blocks of the worker are unknown at first."
          action: "The log has the names of the workers. Increase the replay buffer and the high-water mark of the engine, or check for packet loss and lack of CPU between engine and gateway."
