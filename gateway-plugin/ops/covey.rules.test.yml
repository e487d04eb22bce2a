# Tests for the alerts in covey.rules.yml, run by `make check`. Each expected alert must fire exactly once, and no other
# alert may fire. A series has one value per minute unless its test sets another interval.
rule_files: [covey.rules.yml]
evaluation_interval: 1m
group_eval_order: [covey-recording, covey-scaling, covey-incidents, covey-outside, covey-trends]
tests:
  - name: a healthy mesh
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x60'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x60'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x60'}
      - {series: 'up{job="covey", instance="b"}', values: '1x60'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x60'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x60'}
      - {series: 'up{job="covey", instance="c"}', values: '1x60'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x60'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x60'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '2x60'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_worker", severity="critical"}', values: '0x60'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="partition", severity="critical"}', values: '0x60'}
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '1x60'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", verdict="unknown"}', values: '0x60'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.01"}', values: '0+100x60'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x60'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="push"}', values: '0+400000x60'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="repair"}', values: '0x60'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="a", peer="b"}', values: '0+60x60'}
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="a"}', values: '0x60'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="gap"}', values: '0 1 0x58'}
      - {series: 'covey_feed_conflicts_total{job="covey", instance="a"}', values: '0x60'}
      - {series: 'covey_feed_generations_total{job="covey", instance="a"}', values: '0+0.04x60'}
      - {series: 'up{job="other", instance="x"}', values: '0x60'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: []}

  # Planned changes.
  - name: a rolling upgrade, during which one gateway is down and one is not ready all the time
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1 0x2 1x35'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x0 stale _ _ 10+60x35'}
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '1 stale _ _ 0x2 1x32'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1 stale _ _ 1x35'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '4 stale _ _ 0 3x10 4x23'}
      - {series: 'up{job="covey", instance="b"}', values: '1x3 0x2 1x32'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x3 stale _ _ 10+60x32'}
      - {series: 'covey_gateway_ready{job="covey", instance="b"}', values: '1x3 stale _ _ 0x2 1x29'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x3 stale _ _ 1x32'}
      - {series: 'covey_mesh_peers{job="covey", instance="b", state="linked"}', values: '3x3 stale _ _ 0 3x7 4x23'}
      - {series: 'up{job="covey", instance="c"}', values: '1x6 0x2 1x29'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x6 stale _ _ 10+60x29'}
      - {series: 'covey_gateway_ready{job="covey", instance="c"}', values: '1x6 stale _ _ 0x2 1x26'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x6 stale _ _ 1x29'}
      - {series: 'covey_mesh_peers{job="covey", instance="c", state="linked"}', values: '3x6 stale _ _ 0 3x4 4x23'}
      - {series: 'up{job="covey", instance="d"}', values: '1x9 0x2 1x26'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="d"}', values: '9000+60x9 stale _ _ 10+60x26'}
      - {series: 'covey_gateway_ready{job="covey", instance="d"}', values: '1x9 stale _ _ 0x2 1x23'}
      - {series: 'covey_mesh_enabled{job="covey", instance="d"}', values: '1x9 stale _ _ 1x26'}
      - {series: 'covey_mesh_peers{job="covey", instance="d", state="linked"}', values: '3x9 stale _ _ 0 3x1 4x23'}
      - {series: 'up{job="covey", instance="e"}', values: '1x12 0x2 1x23'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="e"}', values: '9000+60x12 stale _ _ 10+60x23'}
      - {series: 'covey_gateway_ready{job="covey", instance="e"}', values: '1x12 stale _ _ 0x2 1x20'}
      - {series: 'covey_mesh_enabled{job="covey", instance="e"}', values: '1x12 stale _ _ 1x23'}
      - {series: 'covey_mesh_peers{job="covey", instance="e", state="linked"}', values: '3x12 stale _ _ 0 4x23'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="versions_differ", severity="warning"}', values: '0 0 0 0 1x11 0x24'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="settings_differ", severity="warning"}', values: '0 0 0 0 1x11 0x24'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_seed", severity="warning"}', values: '0 0 0 0 1 0x35'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="lagging", severity="warning"}', values: '0x7 1 0 0 1 0 0 1 0x25'}
      - {series: 'covey_incident_active{job="covey", instance="e", kind="gateway_silent", severity="warning"}', values: '0 1 0 0 1 0 0 1 0x32'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="e", class="repair"}', values: '0+9000000x20 180000000x19'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="e", class="push"}', values: '0+400000x40'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[39m])', eval_time: 39m, exp_samples: []}
  - name: a rolling restart of pods, which are new targets
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1 1 1 stale'}
      - {series: 'up{job="covey", instance="b"}', values: '1x4 stale'}
      - {series: 'up{job="covey", instance="c"}', values: '_ 0 0 1x12'}
      - {series: 'up{job="covey", instance="d"}', values: '_ _ _ 0 0 1x10'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[15m])', eval_time: 15m, exp_samples: []}
  - name: a scale-up of workers, which gateways discover at different times
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x30'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x30'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x30'}
      - {series: 'up{job="covey", instance="b"}', values: '1x30'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x30'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x30'}
      - {series: 'up{job="covey", instance="c"}', values: '1x30'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x30'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x30'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="settings_differ", severity="warning"}', values: '0 1 1 0x27'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_down", severity="warning"}', values: '0x30'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="events_unread", severity="warning"}', values: '0x10 1 0x18'}
      - {series: 'covey_worker_up{job="covey", instance="a", worker="w9"}', values: '_ 0x9 1x19'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="stale"}', values: '0 1x9 0x19'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m, exp_samples: []}
  - name: the first workers take a quarter of an hour to start
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x20'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x20'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x20'}
      - {series: 'up{job="covey", instance="b"}', values: '1x20'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x20'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x20'}
      - {series: 'up{job="covey", instance="c"}', values: '1x20'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x20'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x20'}
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '0x15 1x4'}
      - {series: 'covey_serving_verdict{job="covey", instance="a", verdict="waiting"}', values: '1x15 0x4'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])', eval_time: 20m, exp_samples: []}

  # One cause that gateways see in different ways.
  - name: a gateway is cut off, which the majority sees as a silent gateway
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x30'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x30'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x30'}
      - {series: 'up{job="covey", instance="b"}', values: '1x30'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x30'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x30'}
      - {series: 'up{job="covey", instance="c"}', values: '1x30'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x30'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x30'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="gateway_silent", severity="warning"}', values: '1x30'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="gateway_silent", severity="warning"}', values: '1x30'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="partition", severity="critical"}', values: '1x30'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="lagging", severity="warning"}', values: '1x30'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="events_unread", severity="warning"}', values: '1x30'}
      - {series: 'covey_mesh_peers{job="covey", instance="c", state="linked"}', values: '0x30'}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyPartition", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="CoveyPartition", severity="critical"}', value: 1}]}
  - name: a dead gateway is also a dead target, and stays one after its peers have forgotten it
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x30'}
      - {series: 'up{job="covey", instance="b"}', values: '1x30'}
      - {series: 'up{job="covey", instance="c"}', values: '1 0x29'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="gateway_silent", severity="warning"}', values: '0 1x14 0x14'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="gateway_silent", severity="warning"}', values: '0 1x14 0x14'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}]}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}]}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}]}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}]}
  - name: a gateway has shut down and does not return
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x10'}
      - {series: 'up{job="covey", instance="b"}', values: '1 0x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - {expr: *firing, eval_time: 6m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}]}
  - name: another secret is refused on both sides
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x10'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="refused", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="refused", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="refused", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="no_seed", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="gateway_silent", severity="warning"}', values: '1x10'}
      - {series: 'covey_mesh_peers{job="covey", instance="c", state="linked"}', values: '0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyRefused", severity="warning"}', value: 1}]}
  - name: one gateway has no worker while others still report workers that are down
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x10'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_worker", severity="critical"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="worker_down", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="worker_down", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="requests_failing", severity="critical"}', values: '1x10'}
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyNoWorker", severity="critical"}', value: 1}]}
  - name: a stalled mesh thread is a silent gateway for the others
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x10'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="mesh_thread_stalled", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="placements_lost", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="gateway_silent", severity="warning"}', values: '1x10'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", verdict="unknown"}', values: '1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyMeshThreadStalled", severity="warning"}', value: 1}]}
  - name: clients abandon requests in an overload
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="overload", severity="critical"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="requests_failing", severity="critical"}', values: '0x5 1x9'}
      - {series: 'covey_model_requests_total{job="covey", instance="a", model="m", status="499"}', values: '0x5 600+600x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyOverload", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 8m, exp_samples: [{labels: '{alertname="CoveyRequestsFailing", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyRequestsFailing", severity="critical"}', value: 1}]}
  - name: the aborts and limits of one key are no failure of the fleet
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="requests_failing", severity="critical"}', values: '0x20'}
      - {series: 'covey_model_requests_total{job="covey", instance="a", model="m", status="200"}', values: '0+600x20'}
      - {series: 'covey_model_requests_total{job="covey", instance="a", model="m", status="429"}', values: '0+600x20'}
      - {series: 'covey_model_requests_total{job="covey", instance="a", model="m", status="499"}', values: '0+600x20'}
      - {series: 'covey_fleet_model_failed_ratio{job="covey", instance="a", model="m"}', values: '0.33x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
  - name: an overload explains wrong predictions
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="predictions_wrong", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="overload", severity="critical"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyOverload", severity="critical"}', value: 1}]}
  - name: two causes give two alerts
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="discovery_failed", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_down", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyWorkerDown", severity="warning"}', value: 1}, {labels: '{alertname="CoveyDiscoveryFailed", severity="warning"}', value: 1}]}
  - name: the outage of one model does not hide a dead worker of another
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_worker", severity="critical"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_down", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyNoWorker", severity="critical"}', value: 1}, {labels: '{alertname="CoveyWorkerDown", severity="warning"}', value: 1}]}
  - name: a cut explains the workers behind it, even at a gateway that does not know of the cut
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="partition", severity="critical"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="gateway_silent", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="c", kind="worker_down", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyPartition", severity="critical"}', value: 1}]}
  - name: a cut does not hide a dead worker on the near side
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="partition", severity="critical"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_down", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyPartition", severity="critical"}', value: 1}, {labels: '{alertname="CoveyWorkerDown", severity="warning"}', value: 1}]}
  - name: an incident of another mesh explains nothing
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_down", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey-2", instance="x", kind="no_worker", severity="critical"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyNoWorker", severity="critical"}', value: 1}, {labels: '{alertname="CoveyWorkerDown", severity="warning"}', value: 1}]}

  # The remaining incident kinds. Two gateways report each incident, and its alert fires after a delay.
  - name: requests_failing
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="requests_failing", severity="critical"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="requests_failing", severity="critical"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyRequestsFailing", severity="critical"}', value: 1}]}
  - name: overload
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="overload", severity="critical"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="overload", severity="critical"}', values: '1x5'}
      - {series: 'covey_serving_verdict{job="covey", instance="a", verdict="slow"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyOverload", severity="critical"}', value: 1}]}
  - name: slowdown
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="slowdown", severity="critical"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="slowdown", severity="critical"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveySlowdown", severity="critical"}', value: 1}]}
  - name: tenant_failing
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="tenant_failing", severity="warning"}', values: '1x1'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="tenant_failing", severity="warning"}', values: '1x1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="CoveyTenantFailing", severity="warning"}', value: 1}]}
  - name: worker_failing
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_failing", severity="warning"}', values: '1x1'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="worker_failing", severity="warning"}', values: '1x1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="CoveyWorkerFailing", severity="warning"}', value: 1}]}
  - name: pool_shrunk
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="pool_shrunk", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="pool_shrunk", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyPoolShrunk", severity="warning"}', value: 1}]}
  - name: cache_hits_lost
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="cache_hits_lost", severity="warning"}', values: '1x10'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="cache_hits_lost", severity="warning"}', values: '1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyCacheHitsLost", severity="warning"}', value: 1}]}
  - name: keys_missing
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="keys_missing", severity="critical"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="keys_missing", severity="critical"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="CoveyKeysMissing", severity="critical"}', value: 1}]}
  - name: reload_failed
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="reload_failed", severity="warning"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="reload_failed", severity="warning"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyReloadFailed", severity="warning"}', value: 1}]}
  - name: crash_loop
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="crash_loop", severity="warning"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="crash_loop", severity="warning"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyCrashLoop", severity="warning"}', value: 1}]}
  - name: worker_slow
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_slow", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="worker_slow", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyWorkerSlow", severity="warning"}', value: 1}]}
  - name: noisy_tenant
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="noisy_tenant", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="noisy_tenant", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyNoisyTenant", severity="warning"}', value: 1}]}
  - name: cache_misses
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="cache_misses", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="cache_misses", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyCacheMisses", severity="warning"}', value: 1}]}
  - name: pair_cut
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="pair_cut", severity="warning"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="pair_cut", severity="warning"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyPairCut", severity="warning"}', value: 1}]}
  - name: mesh_full
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="mesh_full", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="mesh_full", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyMeshFull", severity="warning"}', value: 1}]}
  - name: no_seed
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_seed", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="no_seed", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyNoSeed", severity="warning"}', value: 1}]}
  - name: seed_unreachable
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="seed_unreachable", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="seed_unreachable", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveySeedUnreachable", severity="warning"}', value: 1}]}
  - name: a stopped seed that is still a target fires one alert
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x10'}
      - {series: 'up{job="covey", instance="b"}', values: '1 0x9'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="seed_unreachable", severity="warning"}', values: '0 0 1x8'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}]}
  - name: discovery_failed
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="discovery_failed", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="discovery_failed", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyDiscoveryFailed", severity="warning"}', value: 1}]}
  - name: settings_differ
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="settings_differ", severity="warning"}', values: '1x30'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="settings_differ", severity="warning"}', values: '1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="CoveySettingsDiffer", severity="warning"}', value: 1}]}
  - name: worker_stalled
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_stalled", severity="warning"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="worker_stalled", severity="warning"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyWorkerStalled", severity="warning"}', value: 1}]}
  - name: worker_unauthorized
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_unauthorized", severity="warning"}', values: '1x2'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="worker_unauthorized", severity="warning"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyWorkerUnauthorized", severity="warning"}', value: 1}]}
  - name: probes_blocked
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="probes_blocked", severity="warning"}', values: '1x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyProbesBlocked", severity="warning"}', value: 1}]}
  - name: worker_disputed
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="worker_disputed", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="worker_disputed", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyWorkerDisputed", severity="warning"}', value: 1}]}
  - name: self_check_failed
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="self_check_failed", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="self_check_failed", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveySelfCheckFailed", severity="warning"}', value: 1}]}
  - name: predictions_wrong
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="predictions_wrong", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="predictions_wrong", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyPredictionsWrong", severity="warning"}', value: 1}]}
  - name: events_unread
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="events_unread", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="events_unread", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyEventsUnread", severity="warning"}', value: 1}]}
  - name: placements_lost
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="placements_lost", severity="warning"}', values: '1x1'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="placements_lost", severity="warning"}', values: '1x1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="CoveyPlacementsLost", severity="warning"}', value: 1}]}
  - name: lagging
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="lagging", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="lagging", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyLagging", severity="warning"}', value: 1}]}
  - name: secret_files
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="secret_files", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="secret_files", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveySecretFiles", severity="warning"}', value: 1}]}
  - name: state_unusable
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="state_unusable", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="state_unusable", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyStateUnusable", severity="warning"}', value: 1}]}
  - name: name_shared
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="name_shared", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="name_shared", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyNameShared", severity="warning"}', value: 1}]}
  - name: wrong_address
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="wrong_address", severity="warning"}', values: '1x5'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="wrong_address", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyWrongAddress", severity="warning"}', value: 1}]}
  - name: link_lossy
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="link_lossy", severity="warning"}', values: '1x15'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="link_lossy", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyLinkLossy", severity="warning"}', value: 1}]}
  - name: versions_differ
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="versions_differ", severity="warning"}', values: '1x360'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="versions_differ", severity="warning"}', values: '1x360'}
    promql_expr_test:
      - {expr: *firing, eval_time: 359m, exp_samples: []}
      - {expr: *firing, eval_time: 360m, exp_samples: [{labels: '{alertname="CoveyVersionsDiffer", severity="warning"}', value: 1}]}
  - name: diverged, with its digest mismatches
    interval: 1m
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="diverged", severity="critical"}', values: '0 1 0x20'}
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="a"}', values: '0 1x20'}
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="b"}', values: '0 1x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="CoveyDiverged", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyDiverged", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 20m, exp_samples: []}

  # Problems that gateways do not report as incidents.
  - name: two meshes that have never met
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x5'}
      - {series: 'up{job="covey", instance="b"}', values: '1x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x5'}
      - {series: 'up{job="covey", instance="c"}', values: '1x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x5'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '1x5'}
      - {series: 'covey_mesh_peers{job="covey", instance="b", state="linked"}', values: '1x5'}
      - {series: 'covey_mesh_peers{job="covey", instance="c", state="linked"}', values: '0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="CoveyMeshSplit", severity="critical"}', value: 1}]}
  - name: gateways without a mesh are not a split mesh
    interval: 1m
    input_series:
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '0x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x5'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '0x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '0x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000x5'}
      - {series: 'covey_mesh_peers{job="covey", instance="b", state="linked"}', values: '0x5'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[5m])', eval_time: 5m, exp_samples: []}
  - name: not ready
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x10'}
      - {series: 'up{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x10'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x10'}
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '1 0x9'}
      - {series: 'covey_gateway_ready{job="covey", instance="b"}', values: '1 0x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyNotReady", severity="warning"}', value: 1}]}
  - name: an unknown verdict
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x5'}
      - {series: 'up{job="covey", instance="b"}', values: '1x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x5'}
      - {series: 'up{job="covey", instance="c"}', values: '1x5'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x5'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x5'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", verdict="unknown"}', values: '0 1x4'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", verdict="unknown"}', values: '0 1x4'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyVerdictUnknown", severity="warning"}', value: 1}]}
  - name: slow propagation
    interval: 1m
    input_series:
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.25"}', values: '0+50x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="1"}', values: '0+100x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyPropagationSlow", severity="warning"}', value: 1}]}
  - name: the distance between zones explains a delay of half a second
    interval: 1m
    input_series:
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.2"}', values: '0+50x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.5"}', values: '0+100x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x15'}
      - {series: 'covey_mesh_zone_rtt_seconds{job="covey", instance="a", place="inside"}', values: '0.001x15'}
      - {series: 'covey_mesh_zone_rtt_seconds{job="covey", instance="a", place="between"}', values: '0.25x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
  - name: nearby zones do not explain it
    interval: 1m
    input_series:
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.2"}', values: '0+50x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.5"}', values: '0+100x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x15'}
      - {series: 'covey_mesh_zone_rtt_seconds{job="covey", instance="a", place="inside"}', values: '0.001x15'}
      - {series: 'covey_mesh_zone_rtt_seconds{job="covey", instance="a", place="between"}', values: '0.02x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyPropagationSlow", severity="warning"}', value: 1}]}
  - name: a slow link inside a zone is reported although the zones are far apart
    interval: 1m
    input_series:
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.2"}', values: '0+50x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.5"}', values: '0+100x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x15'}
      - {series: 'covey_mesh_zone_rtt_seconds{job="covey", instance="a", place="inside"}', values: '0.6x15'}
      - {series: 'covey_mesh_zone_rtt_seconds{job="covey", instance="a", place="between"}', values: '0.25x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyPropagationSlow", severity="warning"}', value: 1}]}
  - name: permanent repair
    interval: 1m
    input_series:
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="push"}', values: '0+400000x15'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="repair"}', values: '0+400000x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyRepairHeavy", severity="warning"}', value: 1}]}
  - name: an unstable connection
    interval: 1m
    input_series:
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="a", peer="b"}', values: '60 0 60 0 60 0 60 0 60 0 60 0 60 0 60 0'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="b", peer="a"}', values: '60 0 60 0 60 0 60 0 60 0 60 0 60 0 60 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyLinksFlapping", severity="warning"}', value: 1}]}
  - name: an incident explains slow propagation, repair and unstable connections
    interval: 1m
    input_series:
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.25"}', values: '0+50x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="1"}', values: '0+100x15'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x15'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="push"}', values: '0+400000x15'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="repair"}', values: '0+400000x15'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="a", peer="b"}', values: '60 0 60 0 60 0 60 0 60 0 60 0 60 0 60 0'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="b", peer="a"}', values: '60 0 60 0 60 0 60 0 60 0 60 0 60 0 60 0'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="pair_cut", severity="warning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyPairCut", severity="warning"}', value: 1}]}
  - name: many new replica IDs, which also replace connections
    interval: 1m
    input_series:
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="a", peer="b"}', values: '60 0 60 0 60 0 60 0 60 0 60 0 60 0 60 0'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="b", peer="a"}', values: '60 0 60 0 60 0 60 0 60 0 60 0 60 0 60 0'}
      - {series: 'covey_mesh_restarts_total{job="covey", instance="a", reason="new_replica_id"}', values: '0+0.5x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyNewReplicaIds", severity="warning"}', value: 1}]}
  - name: a gap in a feed that stays
    interval: 1m
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x15'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x15'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000+60x15'}
      - {series: 'up{job="covey", instance="b"}', values: '1x15'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x15'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000+60x15'}
      - {series: 'up{job="covey", instance="c"}', values: '1x15'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x15'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="c"}', values: '9000+60x15'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="gap"}', values: '0 1x14'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="publisher", state="gap"}', values: '0 1x14'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="CoveyFeedsUnstable", severity="warning"}', value: 1}]}
  - name: feeds with many generations
    interval: 1m
    input_series:
      - {series: 'covey_feed_generations_total{job="covey", instance="a"}', values: '0+1x10'}
      - {series: 'covey_feed_generations_total{job="covey", instance="b"}', values: '0+1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="CoveyFeedsUnstable", severity="warning"}', value: 1}]}
  - name: a feed conflict
    interval: 1m
    input_series:
      - {series: 'covey_feed_conflicts_total{job="covey", instance="a"}', values: '0 1x5'}
      - {series: 'covey_feed_conflicts_total{job="covey", instance="b"}', values: '0 1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="CoveyFeedConflict", severity="warning"}', value: 1}]}

  # Autoscaler queries.
  - name: gateways do not add up, and other models and meshes do not count
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000x70'}
      - {series: 'covey_gateway_uptime_seconds{job="covey-2", instance="a"}', values: '9000x70'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '9'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="b", model="m"}', values: '10'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="n"}', values: '50'}
      - {series: 'covey_fleet_model_needed_workers{job="covey-2", instance="a", model="m"}', values: '50'}
      - {series: 'covey_fleet_model_requests_per_second{job="covey", instance="a", model="m"}', values: '30'}
    promql_expr_test:
      - {expr: &desired 'covey:desired_workers:max{job="covey", model="m"}', eval_time: 0m, exp_samples: [{labels: *desired, value: 12}]}
  - name: each zone has its own size, and an empty zone starts a worker for its first request
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000x70'}
      - {series: 'covey_fleet_zone_needed_workers{job="covey", instance="a", model="m", zone="eu"}', values: '9x20'}
      - {series: 'covey_fleet_zone_needed_workers{job="covey", instance="b", model="m", zone="eu"}', values: '10x20'}
      - {series: 'covey_fleet_zone_needed_workers{job="covey", instance="a", model="m", zone="us"}', values: '0 stale _ 2.4'}
      - {series: 'covey_fleet_zone_waiting_requests{job="covey", instance="a", model="m", zone="us"}', values: '0 3 0 0'}
      - {series: 'covey_fleet_zone_requests_per_second{job="covey", instance="a", model="m", zone="us"}', values: '0 0 0.1 20'}
    promql_expr_test:
      - {expr: &eu 'covey:zone_desired_workers:max{job="covey", model="m", zone="eu"}', eval_time: 0m, exp_samples: [{labels: *eu, value: 12}]}
      - {expr: &us 'covey:zone_desired_workers:max{job="covey", model="m", zone="us"}', eval_time: 0m, exp_samples: [{labels: *us, value: 0}]}
      - {expr: *us, eval_time: 1m, exp_samples: [{labels: *us, value: 1}]}
      - {expr: *us, eval_time: 2m, exp_samples: [{labels: *us, value: 1}]}
      - {expr: *us, eval_time: 3m, exp_samples: [{labels: *us, value: 3}]}
  - name: the queue length in the autoscaling guide counts both queues once
    interval: 1m
    input_series:
      - {series: 'covey_fleet_model_waiting_requests{job="covey", instance="a", model="m", place="gateways"}', values: '215'}
      - {series: 'covey_fleet_model_waiting_requests{job="covey", instance="b", model="m", place="gateways"}', values: '210'}
      - {series: 'covey_fleet_model_waiting_requests{job="covey", instance="a", model="m", place="engines"}', values: '5'}
      - {series: 'covey_fleet_model_waiting_requests{job="covey", instance="b", model="m", place="engines"}', values: '5'}
    promql_expr_test:
      - {expr: 'sum(max by (place) (covey_fleet_model_waiting_requests{job="covey", model="m"}))', eval_time: 0m, exp_samples: [{labels: '{}', value: 220}]}
  - name: the margin is added before rounding up
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '0.001 0.8 0.9 5 5.001 100'}
    promql_expr_test:
      - {expr: *desired, eval_time: 0m, exp_samples: [{labels: *desired, value: 1}]}
      - {expr: *desired, eval_time: 1m, exp_samples: [{labels: *desired, value: 1}]}
      - {expr: *desired, eval_time: 2m, exp_samples: [{labels: *desired, value: 2}]}
      - {expr: *desired, eval_time: 3m, exp_samples: [{labels: *desired, value: 6}]}
      - {expr: *desired, eval_time: 4m, exp_samples: [{labels: *desired, value: 7}]}
      - {expr: *desired, eval_time: 5m, exp_samples: [{labels: *desired, value: 120}]}
  - name: a restarted gateway counts only after a minute
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="b"}', values: '9000 stale 5 65'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '5x3'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="b", model="m"}', values: '5 stale 40 10'}
    promql_expr_test:
      - {expr: *desired, eval_time: 1m, exp_samples: [{labels: *desired, value: 6}]}
      - {expr: *desired, eval_time: 2m, exp_samples: [{labels: *desired, value: 6}]}
      - {expr: *desired, eval_time: 3m, exp_samples: [{labels: *desired, value: 12}]}
  - name: a restart of all gateways keeps the workers
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000 stale 5 65'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '5 stale 0 4'}
      - {series: 'covey_model_workers{job="covey", instance="a", model="m", state="eligible"}', values: '6 stale 0 6'}
    promql_expr_test:
      - {expr: *desired, eval_time: 1m, exp_samples: [{labels: *desired, value: 6}]}
      - {expr: *desired, eval_time: 2m, exp_samples: [{labels: *desired, value: 6}]}
      - {expr: *desired, eval_time: 3m, exp_samples: [{labels: *desired, value: 5}]}
  - name: light traffic keeps one worker, and an idle pool none
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '0x3 stale'}
      - {series: 'covey_fleet_model_requests_per_second{job="covey", instance="a", model="m"}', values: '0.1 0x69'}
      - {series: 'covey_model_workers{job="covey", instance="a", model="m", state="eligible"}', values: '1x3 0x66'}
    promql_expr_test:
      - {expr: *desired, eval_time: 0m, exp_samples: [{labels: *desired, value: 1}]}
      - {expr: *desired, eval_time: 3m, exp_samples: [{labels: *desired, value: 0}]}
      - {expr: *desired, eval_time: 4m, exp_samples: [{labels: *desired, value: 0}]}
      - {expr: *desired, eval_time: 70m, exp_samples: [{labels: *desired, value: 0}]}
  - name: requests that wait at any gateway start the first worker
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_model_cold_start_requests{job="covey", instance="a", model="m"}', values: '0x2'}
      - {series: 'covey_model_cold_start_requests{job="covey", instance="b", model="m"}', values: '0 30 0'}
      - {series: 'covey_model_workers{job="covey", instance="a", model="m", state="eligible"}', values: '0 0 1'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '_ _ 2'}
    promql_expr_test:
      - {expr: *desired, eval_time: 0m, exp_samples: [{labels: *desired, value: 0}]}
      - {expr: *desired, eval_time: 1m, exp_samples: [{labels: *desired, value: 1}]}
      - {expr: *desired, eval_time: 2m, exp_samples: [{labels: *desired, value: 3}]}
  - name: a crash of all workers does not shrink the pool
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_fleet_model_needed_workers{job="covey", instance="a", model="m"}', values: '5 stale'}
      - {series: 'covey_model_workers{job="covey", instance="a", model="m", state="eligible"}', values: '6 0x30'}
      - {series: 'covey_model_cold_start_requests{job="covey", instance="a", model="m"}', values: '0 9x30'}
    promql_expr_test:
      - {expr: *desired, eval_time: 1m, exp_samples: [{labels: *desired, value: 6}]}
      - {expr: *desired, eval_time: 30m, exp_samples: [{labels: *desired, value: 6}]}
  - name: a missing estimate is not zero
    interval: 1m
    input_series:
      - {series: 'covey_gateway_uptime_seconds{job="covey", instance="a"}', values: '9000x70'}
      - {series: 'covey_model_workers{job="covey", instance="a", model="m", state="eligible"}', values: '6'}
      - {series: 'covey_model_cold_start_requests{job="covey", instance="a", model="m"}', values: '0'}
    promql_expr_test:
      - {expr: *desired, eval_time: 0m, exp_samples: []}

  - name: results of the recording rules
    interval: 15s
    input_series:
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="a", peer="b"}', values: '2x40'}
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="a", peer="c"}', values: '4x40'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.004"}', values: '0+50x40'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.006"}', values: '0+100x40'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x40'}
      - {series: 'covey_mesh_ops_received_total{job="covey", instance="a", use="applied"}', values: '0+75x40'}
      - {series: 'covey_mesh_ops_received_total{job="covey", instance="a", use="duplicate"}', values: '0+25x40'}
    promql_expr_test:
      - expr: covey:lag_seconds:max
        eval_time: 5m
        exp_samples: [{labels: 'covey:lag_seconds:max{job="covey", instance="a"}', value: 4}]
      - expr: covey:propagation_seconds:p50
        eval_time: 5m
        exp_samples: [{labels: 'covey:propagation_seconds:p50{job="covey"}', value: 0.004}]
      - expr: covey:useful_ops:ratio5m
        eval_time: 5m
        exp_samples: [{labels: 'covey:useful_ops:ratio5m{job="covey"}', value: 0.75}]
