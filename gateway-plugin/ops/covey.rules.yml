# Recording and alert rules for a mesh of Covey gateways. Each mesh has one scrape job with all its gateways as targets.
#
#   scrape_configs:
#     - job_name: covey                                           # the name must start with `covey`
#       scrape_interval: 10s
#       static_configs: [{targets: ["gw-a:9180", "gw-b:9180"]}]   # `metrics_listen` of each gateway
#   rule_files: [covey.rules.yml]
#
# Each root cause fires one alert per job, so no alert has an `instance` label. One cause can show up as several kinds of
# incidents, so each alert's `unless` clause lists the kinds that suppress it. `critical` alerts require immediate action, `warning`
# alerts can wait for the next morning. `make check` checks this file with promtool and runs covey.rules.test.yml.
groups:
  - name: covey-recording
    rules:
      # Replication lag: the maximum per gateway, and the 99th percentile over all gateway pairs.
      - record: covey:lag_seconds:max
        expr: max by (job, instance) (covey_mesh_lag_seconds)
      - record: covey:lag_seconds:p99
        expr: quantile by (job) (0.99, covey_mesh_lag_seconds)
      - record: covey:propagation_seconds:p50
        expr: histogram_quantile(0.5, sum by (job, le) (rate(covey_mesh_propagation_seconds_bucket[5m])))
      - record: covey:propagation_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, le) (rate(covey_mesh_propagation_seconds_bucket[5m])))
      - record: covey:lookup_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, le) (rate(covey_gateway_lookup_seconds_bucket[5m])))
      - record: covey:ttft_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, model, le) (rate(covey_model_ttft_seconds_bucket[5m])))
      # The cache hit rate, as predicted by the gateways and as reported by the workers.
      - record: covey:predicted_cache_hit:ratio5m
        expr: >-
          sum by (job) (rate(covey_cache_predicted_tokens_total[5m]))
          / sum by (job) (rate(covey_cache_prompt_tokens_total[5m]))
      - record: covey:reported_cache_hit:ratio5m
        expr: >-
          sum by (job) (rate(covey_cache_reported_tokens_total[5m]))
          / sum by (job) (rate(covey_cache_prompt_tokens_total[5m]))
      # The fraction of received ops that were not duplicates.
      - record: covey:useful_ops:ratio5m
        expr: >-
          sum by (job) (rate(covey_mesh_ops_received_total{use="applied"}[5m]))
          / sum by (job) (rate(covey_mesh_ops_received_total[5m]))
      - record: covey:sent_bytes:rate5m
        expr: sum by (job, class) (rate(covey_mesh_sent_bytes_total[5m]))

  # Signals for autoscaling the workers: gateway-plugin/docs/autoscaling.md.
  - name: covey-scaling
    interval: 5s
    rules:
      # Each gateway reports the whole mesh. Skip new gateways, which have not seen a full minute of traffic.
      - record: covey:needed_workers:max
        expr: max by (job, model) (covey_fleet_model_needed_workers and on (job, instance) covey_gateway_uptime_seconds > 60)
      # The first term that has a value wins:
      # 1. The estimate plus a 20 % margin. The last estimate is kept for an hour, so that an outage does not shrink the pool.
      # 2. One worker if there is any traffic. An empty pool has no estimate, and the estimate for light traffic can be 0.
      # 3. Zero workers if the pool is idle or already empty. In all other cases, the number is unknown.
      - record: covey:desired_workers:max
        expr: >-
          ceil(1.2 * last_over_time(covey:needed_workers:max[1h])) > 0
          or group by (job, model) (covey_model_cold_start_requests > 0 or max_over_time(covey_fleet_model_requests_per_second[1m]) > 0)
          or covey:needed_workers:max
          or max by (job, model) (covey_model_workers{state="eligible"} and on (job, instance) covey_gateway_uptime_seconds > 60) == 0
      # The same two rules for the requests that arrive in each zone, wherever they are served.
      - record: covey:zone_needed_workers:max
        expr: max by (job, model, zone) (covey_fleet_zone_needed_workers and on (job, instance) covey_gateway_uptime_seconds > 60)
      - record: covey:zone_desired_workers:max
        expr: >-
          ceil(1.2 * last_over_time(covey:zone_needed_workers:max[1h])) > 0
          or group by (job, model, zone) (covey_fleet_zone_waiting_requests > 0 or covey_fleet_zone_requests_per_second > 0)
          or covey:zone_needed_workers:max

  # One alert for each kind of incident. The dashboard and `covey status` show the same incidents with their details.
  - name: covey-incidents
    # An outage fires within one scrape interval plus this interval plus the alert's `for` duration.
    interval: 5s
    rules:
      # The incidents that any gateway reports. Recording them in this group gives the alerts the current evaluation's value.
      - record: covey:incidents:max
        expr: max by (job, kind) (covey_incident_active) > 0
      # Incidents that keep replicas from converging. They explain lag, repair traffic and wrong predictions.
      - record: covey:mesh_incidents:max
        expr: max by (job) (covey:incidents:max{kind=~"partition|refused|mesh_thread_stalled|gateway_silent|pair_cut|mesh_full|no_seed|settings_differ"})
      # When a model loses all its workers, gateways stop listing them individually. Any workers still listed serve another model.
      - record: covey:incidents_beside_outage:max
        expr: max by (job, kind) (covey_incident_active > 0 and on (job, instance) covey_incident_active{kind="no_worker"} > 0)
      # A gateway that sees a cut stops listing the workers behind it. Any workers that it still lists have a fault of their own.
      - record: covey:incidents_beside_cut:max
        expr: max by (job, kind) (covey_incident_active > 0 and on (job, instance) covey_incident_active{kind=~"partition|gateway_silent|pair_cut"} > 0)
      - alert: CoveyNoWorker
        expr: covey:incidents:max{kind="no_worker"}
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: no worker is left for a model"
          description: "Every request for this model fails."
          action: "Start the engines again. If they are running, check the network and worker discovery. `covey status` shows the cause."
          runbook: "gateway-plugin/docs/runbook.md#no_worker"
          # The location that most gateways report. As a label, it would create a separate alert for each differing report.
          where: &where >-
            {{ with printf "topk(1, count by (where) (covey_incident_start_timestamp_seconds{job=%q, kind=%q}))" $labels.job $labels.kind | query -}}
            {{ . | first | label "where" }}{{ end }}
          since: &since >-
            {{ with printf "min(covey_incident_start_timestamp_seconds{job=%q, kind=%q})" $labels.job $labels.kind | query -}}
            {{ . | first | value | humanizeTimestamp }}{{ end }}
      - alert: CoveyRequestsFailing
        # The incident counts abandoned requests, but not one tenant's aborts or rate limits. Status codes cannot tell these apart.
        # Unless all requests fail, the alert waits an extra minute.
        expr: >-
          covey:incidents:max{kind="requests_failing"}
          and on (job) (covey_serving_verdict{verdict="outage"} == 1 or covey:incidents:max{kind="requests_failing"} offset 1m)
          unless on (job) covey:incidents:max{kind="no_worker"}
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: requests are failing"
          description: "At least 5 % of the requests for a model end with a server error, time out before the first token, or have begun to get a 4xx status or an empty answer."
          action: "`covey status` shows the cause. If it reports an overload, add workers. Otherwise, read the gateway and worker logs."
          runbook: "gateway-plugin/docs/runbook.md#requests_failing"
          where: *where
          since: *since
      - alert: CoveySlowdown
        expr: >-
          covey:incidents:max{kind="slowdown"}
          unless on (job) covey:incidents:max{kind=~"no_worker|requests_failing"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: a model's workers have become much slower"
          description: "The latency is at least three times what it was at a similar load."
          action: "Roll back what has changed. `covey status` lists the restarts and reloads that came before."
          runbook: "gateway-plugin/docs/runbook.md#slowdown"
          where: *where
          since: *since
      - alert: CoveyOverload
        expr: >-
          covey:incidents:max{kind="overload"}
          unless on (job) covey:incidents:max{kind=~"no_worker|requests_failing|slowdown"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: a model's workers are overloaded"
          description: "Requests are queued for too long, or miss the SLO twice as often as it allows."
          action: "Add workers, or lower the load, unless `covey status` blames unexpected cache misses. It also shows how many workers the traffic needs. An autoscaler sees the whole queue only in covey_fleet_model_waiting_requests."
          runbook: "gateway-plugin/docs/runbook.md#overload"
          where: *where
          since: *since
      - alert: CoveyKeysMissing
        expr: covey:incidents:max{kind="keys_missing"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: a gateway lacks the API keys that its zone requires"
          description: "If the gateway has joined without keys, it serves nobody. If it was running before the keys were introduced, it still serves anyone."
          action: "`covey status` names the gateway. Give it the same keys as the others, or opt out with allow_unauthenticated."
          runbook: "gateway-plugin/docs/runbook.md#keys_missing"
          where: *where
          since: *since
      - alert: CoveyTenantFailing
        expr: >-
          covey:incidents:max{kind="tenant_failing"}
          unless on (job) covey:incidents:max{kind=~"no_worker|requests_failing"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a tenant's requests have begun to fail"
          description: "At least 5 % of the tenant's requests fail, although they used to succeed. Other tenants are served."
          action: "Check the tenant's key, models and limits. `covey status` shows the most common error."
          runbook: "gateway-plugin/docs/runbook.md#tenant_failing"
          where: *where
          since: *since
      - alert: CoveyWorkerFailing
        expr: covey:incidents:max{kind="worker_failing"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: workers fail far more requests than their pool"
          description: "The requests are retried elsewhere if possible, so the pool has less capacity."
          action: "Compare the engine's flags, version and log with those of a healthy worker."
          runbook: "gateway-plugin/docs/runbook.md#worker_failing"
          where: *where
          since: *since
      - alert: CoveyPoolShrunk
        expr: covey:incidents:max{kind="pool_shrunk"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a busy pool has lost at least half of its workers to another model"
          description: "The remaining workers carry all of the traffic, while the other model has hardly any."
          action: "Check the engines' --served-model-name. `covey workers list` shows each worker's models."
          runbook: "gateway-plugin/docs/runbook.md#pool_shrunk"
          where: *where
          since: *since
      - alert: CoveyCrashLoop
        expr: covey:incidents:max{kind="crash_loop"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: workers keep restarting"
          description: "Each restart breaks running streams and empties a cache."
          action: "Read the log of the engine's previous run. `covey workers disable` keeps the worker out."
          runbook: "gateway-plugin/docs/runbook.md#crash_loop"
          where: *where
          since: *since
      - alert: CoveyWorkerSlow
        expr: covey:incidents:max{kind="worker_slow"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: workers are several times slower than the rest of their pool"
          description: "Requests there take longer, although these workers have no more work than the others."
          action: "Check the GPU for throttling and other processes, and the engine's settings. `covey workers drain` takes a worker out."
          runbook: "gateway-plugin/docs/runbook.md#worker_slow"
          where: *where
          since: *since
      - alert: CoveyNoisyTenant
        expr: covey:incidents:max{kind="noisy_tenant"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: one tenant is flooding a model's workers"
          description: "Its requests are queued. Other tenants are served first, but may still miss the SLO."
          action: "If this load is unintended, rate-limit the tenant with `max_requests` or `tokens_per_minute`. Otherwise, add workers."
          runbook: "gateway-plugin/docs/runbook.md#noisy_tenant"
          where: *where
          since: *since
      - alert: CoveyCacheMisses
        expr: covey:incidents:max{kind="cache_misses"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: repeated prompts miss the cache"
          description: "At least 30 % of a model's or a tenant's prompt tokens are being recomputed."
          action: "`covey status` shows the cause. If conversations are evicted, turn on admission_control if it is off, or add workers or cache memory. If prompts have an unstable prefix, move the timestamp or ID to their end."
          runbook: "gateway-plugin/docs/runbook.md#cache_misses"
          where: *where
          since: *since
      - alert: CoveyCacheHitsLost
        expr: covey:incidents:max{kind="cache_hits_lost"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: engines have far fewer cache hits than predicted"
          description: "Repeated prompts are recomputed, so the time to first token rises."
          action: "`covey status` shows whether the caches are full. If not, check the chat template, data_parallel, prefix caching and the stated cache size."
          runbook: "gateway-plugin/docs/runbook.md#cache_hits_lost"
          where: *where
          since: *since
      - alert: CoveyReloadFailed
        expr: covey:incidents:max{kind="reload_failed"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway could not reload its settings"
          description: "The previous settings stay in effect, so revoked API keys still work."
          action: "Correct the error in the gateway's log, and reload again."
          runbook: "gateway-plugin/docs/runbook.md#reload_failed"
          where: *where
          since: *since
      - alert: CoveyDiverged
        # Repair can end the incident between two scrapes, but the counter remains.
        expr: >-
          covey:incidents:max{kind="diverged"}
          or max by (job, kind) (label_replace(increase(covey_mesh_digest_mismatches_total[10m]) > 0, "kind", "diverged", "", ""))
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: replicas have applied the same ops, but differ"
          description: "No requests fail, but gateways can select different workers. Repair starts by itself."
          action: "This is a bug: report it with the output of `covey diff` and both logs. If repair does not end it, restart one of the gateways."
          runbook: "gateway-plugin/docs/runbook.md#diverged"
          where: *where
          since: *since
      - alert: CoveyPartition
        expr: covey:incidents:max{kind="partition"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: the mesh is partitioned"
          description: "Each side serves requests with its own coverage. Gateways that have stopped together look the same."
          action: "Check whether all gateways run. Then check firewalls and routes between their mesh addresses (UDP)."
          runbook: "gateway-plugin/docs/runbook.md#partition"
          where: *where
          since: *since
      - alert: CoveyGatewaySilent
        # Peers do not report a gateway that has shut down, and forget a dead one. Prometheus still has it as a target.
        # Each target must be down for three minutes by itself: during a rolling restart, some target is down all the time.
        expr: >-
          (
            covey:incidents:max{kind="gateway_silent"}
            or max by (job, kind) (label_replace(
              up{job=~"covey.*"} == 0 and up offset 3m == 0 and max_over_time(up[3m]) == 0,
              "kind", "gateway_silent", "", ""
            ))
          )
          and on (job) up == 1
          unless on (job) covey:incidents:max{kind=~"partition|refused|mesh_thread_stalled"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway has stopped, is stalled, or is cut off"
          description: "Requests sent there may hang or fail. Requests to other gateways are not affected."
          action: "Check the process, its CPU and its network; `up` shows whether it responds to Prometheus. To remove a gateway, stop it with SIGTERM, and delete it from the seeds and the targets."
          runbook: "gateway-plugin/docs/runbook.md#gateway_silent"
          where: *where
          since: *since
      - alert: CoveyPairCut
        expr: >-
          covey:incidents:max{kind="pair_cut"}
          unless on (job) covey:incidents:max{kind=~"partition|refused|mesh_thread_stalled|gateway_silent"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: two running gateways cannot reach each other"
          description: "No requests fail. A conversation that moves between gateways may miss the cache."
          action: "Check firewalls and routes between their mesh addresses (UDP)."
          runbook: "gateway-plugin/docs/runbook.md#pair_cut"
          where: *where
          since: *since
      - alert: CoveyRefused
        expr: >-
          covey:incidents:max{kind="refused"}
          unless on (job) covey:incidents:max{kind="partition"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: gateways are refusing each other's connections"
          description: "No requests fail. A conversation that moves between gateways may miss the cache."
          action: "`covey status` shows the cause. Give all gateways the same mesh secret, cluster name and hash key, a common wire version, and the right date."
          runbook: "gateway-plugin/docs/runbook.md#refused"
          where: *where
          since: *since
      - alert: CoveyMeshFull
        expr: covey:incidents:max{kind="mesh_full"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway cannot join, because the mesh is full"
          description: "No requests fail. The gateway routes as in a partition, so conversations may miss the cache."
          action: "Run fewer gateways, or lower the surge of rolling updates. The gateway joins automatically when another one leaves."
          runbook: "gateway-plugin/docs/runbook.md#mesh_full"
          where: *where
          since: *since
      - alert: CoveyNoSeed
        expr: >-
          covey:incidents:max{kind="no_seed"}
          unless on (job) covey:incidents:max{kind=~"partition|refused|gateway_silent|pair_cut"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway has found no other gateway"
          description: "No requests fail. A conversation that moves between gateways may miss the cache."
          action: "Check `--mesh-seeds`, whether the seed gateways are running, and whether their UDP ports can be reached."
          runbook: "gateway-plugin/docs/runbook.md#no_seed"
          where: *where
          since: *since
      - alert: CoveySeedUnreachable
        # If Prometheus scrapes the gateway at that address, it has already noticed that the gateway is down or alone.
        expr: >-
          covey:incidents:max{kind="seed_unreachable"}
          unless on (job) covey:incidents:max{kind=~"partition|gateway_silent|pair_cut"}
          unless on (job) ALERTS{alertname=~"CoveyGatewaySilent|CoveyMeshSplit"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: no gateway answers at an address that the seeds list"
          description: "No requests fail. A gateway that runs there may be cut off without knowing it."
          action: "If a gateway should run there, start it, and allow inbound UDP traffic to that address. Otherwise, remove the address from `--mesh-seeds` or from DNS."
          runbook: "gateway-plugin/docs/runbook.md#seed_unreachable"
          where: *where
          since: *since
      - alert: CoveyDiscoveryFailed
        expr: >-
          covey:incidents:max{kind="discovery_failed"}
          unless on (job) covey:incidents:max{kind="no_worker"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: worker discovery is failing"
          description: "A lookup fails, or finds addresses outside engines.allowed_networks. New workers receive no traffic."
          action: "`covey status` shows the error or the refused addresses. Check the service name, the DNS or Kubernetes API server, and the gateway's RBAC permissions."
          runbook: "gateway-plugin/docs/runbook.md#discovery_failed"
          where: *where
          since: *since
      - alert: CoveySettingsDiffer
        # A changed value takes some time to reach all gateways.
        expr: >-
          covey:incidents:max{kind="settings_differ"}
          unless on (job) covey:incidents:max{kind="discovery_failed"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a setting differs between gateways"
          description: "A conversation that moves between gateways may miss the cache. If the API keys differ, a client may be served by one gateway and rejected by another."
          action: "`covey status` shows the setting and its values. Set the same value on all gateways."
          runbook: "gateway-plugin/docs/runbook.md#settings_differ"
          where: *where
          since: *since
      - alert: CoveyMeshThreadStalled
        expr: covey:incidents:max{kind="mesh_thread_stalled"}
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway's mesh thread is unresponsive or was restarted"
          description: "No requests fail. The gateway routes by load until it has a replica again."
          action: "Check whether its machine lacked CPU time or was suspended. A panic is a bug: report it with the log."
          runbook: "gateway-plugin/docs/runbook.md#mesh_thread_stalled"
          where: *where
          since: *since
      - alert: CoveyWorkerDown
        # A gateway that has started during a cut does not know of it, and takes the workers behind it for dead.
        expr: >-
          (
            covey:incidents:max{kind="worker_down"}
            unless on (job) covey:incidents:max{kind=~"partition|gateway_silent|pair_cut"}
            or covey:incidents_beside_cut:max{kind="worker_down"}
          )
          unless on (job) covey:incidents:max{kind=~"no_worker|requests_failing"}
          or covey:incidents_beside_outage:max{kind="worker_down"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: workers are down"
          description: "Requests go to the other workers, which recompute their prompts."
          action: "Check the engine's process and log. If only some gateways see this, check their network."
          runbook: "gateway-plugin/docs/runbook.md#worker_down"
          where: *where
          since: *since
      - alert: CoveyWorkerStalled
        expr: >-
          covey:incidents:max{kind="worker_stalled"}
          unless on (job) covey:incidents:max{kind=~"no_worker|requests_failing"}
          or covey:incidents_beside_outage:max{kind="worker_stalled"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: workers have requests but are making no progress"
          description: "Requests on these workers hang. New ones go to the other workers."
          action: "Check the engine's log and GPU, and restart it."
          runbook: "gateway-plugin/docs/runbook.md#worker_stalled"
          where: *where
          since: *since
      - alert: CoveyWorkerUnauthorized
        expr: covey:incidents:max{kind="worker_unauthorized"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: workers are rejecting the gateways' API key"
          description: "Requests go to the other workers. They fail only if none accepts the key."
          action: "Put the engines' API key in `engines.api_key_file`."
          runbook: "gateway-plugin/docs/runbook.md#worker_unauthorized"
          where: *where
          since: *since
      - alert: CoveyProbesBlocked
        expr: covey:incidents:max{kind="probes_blocked"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: some gateways cannot probe workers that others can"
          description: "The other gateways have taken over the probes. A gateway whose health checks are blocked avoids the worker."
          action: "Check the proxies and access rules between the affected gateways and the workers."
          runbook: "gateway-plugin/docs/runbook.md#probes_blocked"
          where: *where
          since: *since
      - alert: CoveyWorkerDisputed
        expr: covey:incidents:max{kind="worker_disputed"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: several engines answer under one worker ID"
          description: "No requests fail, but the coverage of these workers is repeatedly discarded."
          action: "If the URL is a load balancer, use `discover` instead. Otherwise, give each ID the same address on all gateways, and use it in only one zone."
          runbook: "gateway-plugin/docs/runbook.md#worker_disputed"
          where: *where
          since: *since
      - alert: CoveySelfCheckFailed
        expr: covey:incidents:max{kind="self_check_failed"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: KV events do not match the gateway's tokens"
          description: "No requests fail. Routing falls back to request history, which does not show evictions."
          action: "`covey doctor` shows the evidence and the setting to correct."
          runbook: "gateway-plugin/docs/runbook.md#self_check_failed"
          where: *where
          since: *since
      - alert: CoveyPredictionsWrong
        expr: >-
          covey:incidents:max{kind="predictions_wrong"}
          unless on (job) (covey:mesh_incidents:max or covey:incidents:max{kind=~"self_check_failed|worker_disputed|overload|cache_hits_lost"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: cache hits are mispredicted"
          description: "No requests fail, but some go to workers that do not have their prompt cached."
          action: "`covey doctor` shows the evidence and the setting to correct."
          runbook: "gateway-plugin/docs/runbook.md#predictions_wrong"
          where: *where
          since: *since
      - alert: CoveyEventsUnread
        expr: >-
          covey:incidents:max{kind="events_unread"}
          unless on (job) (covey:mesh_incidents:max or covey:incidents:max{kind=~"no_worker|worker_down"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: no gateway receives the KV events of some workers"
          description: "No requests fail. Evictions at these workers are only estimated."
          action: "Check the workers' `events` setting, and whether the gateways can reach that port."
          runbook: "gateway-plugin/docs/runbook.md#events_unread"
          where: *where
          since: *since
      - alert: CoveyPlacementsLost
        expr: >-
          covey:incidents:max{kind="placements_lost"}
          unless on (job) covey:incidents:max{kind="mesh_thread_stalled"}
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway dropped coverage updates for its requests"
          description: "No requests fail, but no gateway knows that these prompts are cached."
          action: "Give the gateway more CPU. Also check its log, in case the replica has reached a size limit."
          runbook: "gateway-plugin/docs/runbook.md#placements_lost"
          where: *where
          since: *since
      - alert: CoveyLagging
        expr: >-
          covey:incidents:max{kind="lagging"}
          unless on (job) covey:mesh_incidents:max
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the replicas do not converge, although all gateways are connected"
          description: "No requests fail. A conversation that moves between gateways may miss the cache."
          action: "Check the gateway's CPU, network and log. If there is no progress, restart it: it then fetches a new replica."
          runbook: "gateway-plugin/docs/runbook.md#lagging"
          where: *where
          since: *since
      - alert: CoveySecretFiles
        expr: covey:incidents:max{kind="secret_files"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a file with a mesh secret or the hash key needs attention"
          description: "No requests fail. A gateway that restarts may not start, or may be refused by the others."
          action: "`covey status` shows the problem and its remedy. Do not restart gateways before it is corrected."
          runbook: "gateway-plugin/docs/runbook.md#secret_files"
          where: *where
          since: *since
      - alert: CoveyStateUnusable
        expr: covey:incidents:max{kind="state_unusable"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway cannot save its state, or cannot use a saved file"
          description: "No requests fail. A restart of all gateways loses coverage and drains."
          action: "Run covey status, which shows the error or the file. Check the free space and the permissions of state_dir."
          runbook: "gateway-plugin/docs/runbook.md#state_unusable"
          where: *where
          since: *since
      - alert: CoveyNameShared
        expr: covey:incidents:max{kind="name_shared"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: two live gateways have the same name"
          description: "No requests fail. The dashboard shows only one of the two."
          action: "Give each gateway its own `--mesh-name`."
          runbook: "gateway-plugin/docs/runbook.md#name_shared"
          where: *where
          since: *since
      - alert: CoveyWrongAddress
        expr: covey:incidents:max{kind="wrong_address"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway's advertised address is duplicated or unreachable"
          description: "No requests fail. The gateway is connected only to the peers that it can dial itself."
          action: "Correct or remove its `--mesh-advertise`, and allow UDP traffic to that address."
          runbook: "gateway-plugin/docs/runbook.md#wrong_address"
          where: *where
          since: *since
      - alert: CoveyLinkLossy
        expr: covey:incidents:max{kind="link_lossy"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a link between gateways keeps losing packets"
          description: "No requests fail. Updates arrive late, so a quick follow-up may miss the cache."
          action: "covey_mesh_peer_packet_loss_ratio shows the link. Check the route between its gateways (UDP), and their CPU."
          runbook: "gateway-plugin/docs/runbook.md#link_lossy"
          where: *where
          since: *since
      - alert: CoveyVersionsDiffer
        expr: covey:incidents:max{kind="versions_differ"}
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: gateways have run different versions for six hours"
          description: "No requests fail."
          action: "Complete the upgrade, or roll it back."
          runbook: "gateway-plugin/docs/runbook.md#versions_differ"
          where: *where
          since: *since

  # Problems that no gateway can report.
  - name: covey-outside
    interval: 5s
    rules:
      - alert: CoveyAllGatewaysDown
        # Service discovery removes the targets of deleted pods, so earlier targets count, too.
        expr: >-
          count by (job) (last_over_time(up{job=~"covey.*"}[15m]))
          unless on (job) up == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: no gateway responds to Prometheus"
          description: "If the gateways have stopped, every request fails."
          action: "Start the gateways again. If they are running, check the network between Prometheus and the gateways."
          runbook: "gateway-plugin/docs/runbook.md#coveyallgatewaysdown"

  # Problems that only appear over several minutes, or when comparing targets. Conditions are evaluated per gateway before they
  # are aggregated, so that the restarts of successive gateways do not add up.
  - name: covey-trends
    rules:
      - record: covey:gateways_started:count10m
        expr: count by (job) (covey_gateway_uptime_seconds < 600)
      - alert: CoveyMeshSplit
        expr: >-
          count by (job) (covey_mesh_enabled == 1 and covey_gateway_uptime_seconds > 300)
          > 1 + min by (job) (covey_mesh_peers{state="linked"} and on (job, instance) (covey_mesh_enabled == 1 and covey_gateway_uptime_seconds > 300))
          unless on (job) covey:mesh_incidents:max
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} gateways are running, but they form separate meshes"
          description: "The groups have never met, so each reports that it has converged."
          action: "Find the gateways with a low covey_mesh_peers{state=\"linked\"}, and give them the same `--mesh-seeds` as the others. If they are seeds themselves, allow inbound UDP traffic to them."
          runbook: "gateway-plugin/docs/runbook.md#coveymeshsplit"
      - alert: CoveyNotReady
        # Gateways are not ready while their first workers start.
        expr: >-
          count by (job) (max_over_time(covey_gateway_ready[5m]) == 0 and covey_gateway_uptime_seconds > 300)
          unless on (job) (covey:mesh_incidents:max or covey:incidents:max{kind=~"no_worker|requests_failing|keys_missing|worker_down|discovery_failed|lagging"})
          unless on (job) covey_serving_verdict{verdict="waiting"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} gateways have not been ready for five minutes"
          description: "Load balancers that use /readyz do not send clients to them."
          action: "covey_gateway_ready shows the gateways, and their /readyz the reason."
          runbook: "gateway-plugin/docs/runbook.md#coveynotready"
      - alert: CoveyVerdictUnknown
        expr: >-
          count by (job) (
            min_over_time(covey_mesh_verdict{verdict="unknown"}[2m]) == 1 and on (job, instance) covey_gateway_uptime_seconds > 300
          )
          unless on (job) covey:mesh_incidents:max
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} gateways cannot determine the state of the mesh"
          description: "They report no incidents, so other alerts can be missing."
          action: "covey_mesh_verdict shows the gateways. Check their CPU and their logs."
          runbook: "gateway-plugin/docs/runbook.md#coveyverdictunknown"
      - alert: CoveyPropagationSlow
        # Between zones, replacing a lost packet may take two more round trips. That is no excuse while a link inside a zone is slow.
        expr: >-
          covey:propagation_seconds:p99 > 0.25
          unless on (job) (
            covey:propagation_seconds:p99 <= 0.25 + 2 * clamp_max(max by (job) (covey_mesh_zone_rtt_seconds{place="between"}), 0.5)
            unless on (job) covey_mesh_zone_rtt_seconds{place="inside"} > 0.25
          )
          unless on (job) (max_over_time(covey:mesh_incidents:max[5m]) or covey:incidents:max{kind="lagging"} or covey:gateways_started:count10m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a placement takes {{ $value | humanizeDuration }} to reach the other gateways (p99)"
          description: "Within one site, a few milliseconds are normal. Between zones, half a round trip is."
          action: "If covey_mesh_peer_quic_rtt_seconds is high, too, the network is slow. Otherwise, the gateways have too little CPU, or frames wait in queues (covey_mesh_peer_queued_bytes)."
          runbook: "gateway-plugin/docs/runbook.md#coveypropagationslow"
      - alert: CoveyRepairHeavy
        expr: >-
          sum by (job) (rate(covey_mesh_sent_bytes_total{class="repair"}[5m])) > 1000
          and sum by (job) (rate(covey_mesh_sent_bytes_total{class="repair"}[5m]))
          > 0.1 * sum by (job) (rate(covey_mesh_sent_bytes_total{class="push"}[5m]))
          unless on (job) (max_over_time(covey:mesh_incidents:max[5m]) or covey:incidents:max{kind="lagging"} or covey:gateways_started:count10m)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: repair sends {{ $value | humanize }}B per second, more than a tenth of normal traffic"
          description: "Repair is for new gateways and for lost connections. Continuous repair means that ops are repeatedly being lost."
          action: "covey_mesh_repairs_started_total shows the reason: trimmed means that the required ops were no longer in the logs."
          runbook: "gateway-plugin/docs/runbook.md#coveyrepairheavy"
      - alert: CoveyLinksFlapping
        expr: >-
          max by (job) (resets(covey_mesh_peer_connection_age_seconds[1h])) > 6
          unless on (job) (max_over_time(covey:mesh_incidents:max[1h]) or increase(covey_mesh_restarts_total{reason="new_replica_id"}[1h]) > 2)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a connection between gateways was replaced {{ $value }} times in an hour"
          description: "After each replacement, the gateways compare their complete state and repeat ops that were in flight."
          action: "covey_mesh_peer_connection_age_seconds shows the pair. Check whether one of them restarts, and the path for packet loss and for NAT devices that drop UDP flows."
          runbook: "gateway-plugin/docs/runbook.md#coveylinksflapping"
      - alert: CoveyNewReplicaIds
        expr: >-
          max by (job) (increase(covey_mesh_restarts_total{reason="new_replica_id"}[1h])) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a gateway took a new replica ID {{ $value | humanize }} times in an hour"
          description: "The gateway keeps its replica and its requests. Each time, all connections are established again."
          action: "covey_mesh_restarts_total shows the gateway. Its log has the reason: the virtual machine was cloned or restored, or it ran alone with a fast clock."
          runbook: "gateway-plugin/docs/runbook.md#coveynewreplicaids"
      - alert: CoveyFeedsUnstable
        expr: >-
          count by (job) (
            min_over_time(covey_feed_state{role="publisher", state="gap"}[10m]) > 0 and on (job, instance) covey_gateway_uptime_seconds > 600
            or increase(covey_feed_generations_total[30m]) > 5
          )
          unless on (job) max_over_time(covey:incidents:max{kind=~"no_worker|worker_down|worker_disputed|events_unread"}[30m])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: KV events are repeatedly lost or cannot be replayed"
          description: "No requests fail. For these workers, predictions also use placements."
          action: "/feeds on the admin port lists the workers. Check their replay port. Increase the engine's replay buffer and high-water mark."
          runbook: "gateway-plugin/docs/runbook.md#coveyfeedsunstable"
      - alert: CoveyFeedConflict
        expr: >-
          count by (job) (increase(covey_feed_conflicts_total[1h]) > 0)
          unless on (job) max_over_time(covey:incidents:max{kind=~"versions_differ|settings_differ|worker_disputed"}[1h])
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: two gateways derived different ops from the same KV events"
          description: "The publisher starts a new generation of the feed."
          action: "This is a bug: keep the logs of the gateways that read the worker (covey_feed_conflicts_total), and report it."
          runbook: "gateway-plugin/docs/runbook.md#coveyfeedconflict"
