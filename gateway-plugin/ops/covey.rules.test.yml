# Tests of the alerts in covey.rules.yml, run by `make lint-metrics`. Gateway `a` has a problem, gateway `b` has none. The expected
# alerts are complete: no other alert may fire.
rule_files: [covey.rules.yml]
evaluation_interval: 15s
tests:
  - name: no alert fires in two hours without problems
    interval: 15s
    input_series:
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="converged"}', values: '1x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="converging"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="degraded"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="diverged"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="partitioned"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="unknown"}', values: '0x480'}
      - {series: 'covey_mesh_converged{job="covey", instance="a"}', values: '1x480'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x480'}
      - {series: 'up{job="covey", instance="a"}', values: '1x480'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '1x480'}
      - {series: 'covey_mesh_phase{job="covey", instance="a", phase="clean"}', values: '1x480'}
      - {series: 'covey_mesh_phase{job="covey", instance="a", phase="joining"}', values: '0x480'}
      - {series: 'covey_mesh_phase{job="covey", instance="a", phase="dirty"}', values: '0x480'}
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="a", peer="b"}', values: '0.005x480'}
      - {series: 'covey_mesh_replicated_timestamp_seconds{job="covey", instance="a", peer="b"}', values: '0+15x480'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.005"}', values: '0+99x480'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.01"}', values: '0+100x480'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x480'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="push"}', values: '0+100000x480'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="control"}', values: '0+50000x480'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="repair"}', values: '0x480'}
      - {series: 'covey_mesh_queue_dropped_total{job="covey", instance="a", queue="push"}', values: '3x480'}
      - {series: 'covey_router_ops_dropped_total{job="covey", instance="a"}', values: '0x480'}
      - {series: 'covey_mesh_ops_unpublished_total{job="covey", instance="a", reason="limit"}', values: '0x480'}
      - {series: 'covey_mesh_ops_unpublished_total{job="covey", instance="a", reason="incarnation"}', values: '0+1x480'}
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '1x480'}
      - {series: 'covey_mesh_silent_seconds{job="covey", instance="a"}', values: '0.01x480'}
      - {series: 'covey_mesh_restarts_total{job="covey", instance="a", reason="stalled"}', values: '1x480'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="a", peer="b"}', values: '0+15x480'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="a", state="good"}', values: '1x480'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="a", state="ahead"}', values: '0x480'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="a", state="behind"}', values: '0x480'}
      - {series: 'covey_mesh_peers_refused_total{job="covey", instance="a"}', values: '0x480'}
      - {series: 'covey_mesh_handshakes_refused_total{job="covey", instance="a", reason="secret"}', values: '5x480'}
      - {series: 'covey_mesh_handshakes_refused_total{job="covey", instance="a", reason="duplicate"}', values: '0+1x480'}
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="a"}', values: '0x480'}
      - {series: 'covey_mesh_name_shared{job="covey", instance="a"}', values: '0x480'}
      - {series: 'covey_gateway_errors_total{job="covey", instance="a", reason="connect"}', values: '0+1x480'}
      - {series: 'covey_gateway_errors_total{job="covey", instance="a", reason="body_incomplete"}', values: '0+50x480'}
      - {series: 'covey_gateway_decisions_total{job="covey", instance="a", outcome="hit"}', values: '0+100x480'}
      - {series: 'covey_worker_up{job="covey", instance="a", worker="w0"}', values: '1x480'}
      - {series: 'covey_cache_prompt_tokens_total{job="covey", instance="a"}', values: '0+1000x480'}
      - {series: 'covey_cache_predicted_tokens_total{job="covey", instance="a"}', values: '0+850x480'}
      - {series: 'covey_cache_reported_tokens_total{job="covey", instance="a"}', values: '0+840x480'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="exact"}', values: '3x480'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="gap"}', values: '0 1 0x478'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="stale"}', values: '0x480'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="standby", state="stale"}', values: '0x480'}
      - {series: 'covey_feed_conflicts_total{job="covey", instance="a"}', values: '0x480'}
      - {series: 'covey_feed_generations_total{job="covey", instance="a"}', values: '0+0.01x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="converged"}', values: '1x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="converging"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="degraded"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="diverged"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="partitioned"}', values: '0x480'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="unknown"}', values: '0x480'}
      - {series: 'covey_mesh_converged{job="covey", instance="b"}', values: '1x480'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x480'}
      - {series: 'up{job="covey", instance="b"}', values: '1x480'}
      - {series: 'covey_mesh_peers{job="covey", instance="b", state="linked"}', values: '1x480'}
      - {series: 'covey_mesh_phase{job="covey", instance="b", phase="clean"}', values: '1x480'}
      - {series: 'covey_mesh_phase{job="covey", instance="b", phase="joining"}', values: '0x480'}
      - {series: 'covey_mesh_phase{job="covey", instance="b", phase="dirty"}', values: '0x480'}
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="b", peer="a"}', values: '0.005x480'}
      - {series: 'covey_mesh_replicated_timestamp_seconds{job="covey", instance="b", peer="a"}', values: '0+15x480'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="b", le="0.005"}', values: '0+99x480'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="b", le="0.01"}', values: '0+100x480'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="b", le="+Inf"}', values: '0+100x480'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="b", class="push"}', values: '0+100000x480'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="b", class="control"}', values: '0+50000x480'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="b", class="repair"}', values: '0x480'}
      - {series: 'covey_mesh_queue_dropped_total{job="covey", instance="b", queue="push"}', values: '3x480'}
      - {series: 'covey_router_ops_dropped_total{job="covey", instance="b"}', values: '0x480'}
      - {series: 'covey_mesh_ops_unpublished_total{job="covey", instance="b", reason="limit"}', values: '0x480'}
      - {series: 'covey_mesh_ops_unpublished_total{job="covey", instance="b", reason="incarnation"}', values: '0+1x480'}
      - {series: 'covey_gateway_ready{job="covey", instance="b"}', values: '1x480'}
      - {series: 'covey_mesh_silent_seconds{job="covey", instance="b"}', values: '0.01x480'}
      - {series: 'covey_mesh_restarts_total{job="covey", instance="b", reason="stalled"}', values: '1x480'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="b", peer="a"}', values: '0+15x480'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="b", state="good"}', values: '1x480'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="b", state="ahead"}', values: '0x480'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="b", state="behind"}', values: '0x480'}
      - {series: 'covey_mesh_peers_refused_total{job="covey", instance="b"}', values: '0x480'}
      - {series: 'covey_mesh_handshakes_refused_total{job="covey", instance="b", reason="secret"}', values: '5x480'}
      - {series: 'covey_mesh_handshakes_refused_total{job="covey", instance="b", reason="duplicate"}', values: '0+1x480'}
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="b"}', values: '0x480'}
      - {series: 'covey_mesh_name_shared{job="covey", instance="b"}', values: '0x480'}
      - {series: 'covey_gateway_errors_total{job="covey", instance="b", reason="connect"}', values: '0+1x480'}
      - {series: 'covey_gateway_errors_total{job="covey", instance="b", reason="body_incomplete"}', values: '0+50x480'}
      - {series: 'covey_gateway_decisions_total{job="covey", instance="b", outcome="hit"}', values: '0+100x480'}
      - {series: 'covey_worker_up{job="covey", instance="b", worker="w0"}', values: '1x480'}
      - {series: 'covey_cache_prompt_tokens_total{job="covey", instance="b"}', values: '0+1000x480'}
      - {series: 'covey_cache_predicted_tokens_total{job="covey", instance="b"}', values: '0+850x480'}
      - {series: 'covey_cache_reported_tokens_total{job="covey", instance="b"}', values: '0+840x480'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="publisher", state="exact"}', values: '3x480'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="publisher", state="gap"}', values: '0 1 0x478'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="publisher", state="stale"}', values: '0x480'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="standby", state="stale"}', values: '0x480'}
      - {series: 'covey_feed_conflicts_total{job="covey", instance="b"}', values: '0x480'}
      - {series: 'covey_feed_generations_total{job="covey", instance="b"}', values: '0+0.01x480'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples: []
  - name: no alert fires if series are absent
    interval: 15s
    input_series:
      - {series: 'up{job="other", instance="x"}', values: '0x480'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples: []
  - name: diverged
    interval: 15s
    input_series:
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="diverged"}', values: '0x3 1x20'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="diverged"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="CoveyDiverged", instance="a"}', value: 1}
  - name: one digest mismatch
    interval: 15s
    input_series:
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="a"}', values: '0x8 1x200'}
      - {series: 'covey_mesh_digest_mismatches_total{job="covey", instance="b"}', values: '7x200'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyDigestMismatch", instance="a"}', value: 1}
  - name: partitioned
    interval: 15s
    input_series:
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="partitioned"}', values: '0x3 1x20'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="partitioned"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="CoveyPartitioned", instance="a"}', value: 1}
  - name: degraded
    interval: 15s
    input_series:
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="degraded"}', values: '0x3 1x40'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="degraded"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m15s
        exp_samples:
          - {labels: '{alertname="CoveyDegraded", instance="a"}', value: 1}
  - name: converging for too long
    interval: 15s
    input_series:
      - {series: 'covey_mesh_converged{job="covey", instance="a"}', values: '1x3 0x40'}
      - {series: 'covey_mesh_converged{job="covey", instance="b"}', values: '1x7 0 0 0 1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - {labels: '{alertname="CoveyNotConverged", instance="a"}', value: 1}
  - name: not converged for a reason with another alert
    interval: 15s
    input_series:
      - {series: 'covey_mesh_converged{job="covey", instance="a"}', values: '0x40'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="degraded"}', values: '1x40'}
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="converging"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyDegraded", instance="a"}', value: 1}
  - name: an unknown verdict
    interval: 15s
    input_series:
      - {series: 'covey_mesh_verdict{job="covey", instance="a", word="unknown"}', values: '0x3 1x40'}
      - {series: 'covey_mesh_verdict{job="covey", instance="b", word="unknown"}', values: '0x40'}
      - {series: 'covey_mesh_converged{job="covey", instance="a"}', values: '1x3 _x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - {labels: '{alertname="CoveyVerdictUnknown", instance="a"}', value: 1}
  - name: two separate meshes
    interval: 15s
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x40'}
      - {series: 'up{job="covey", instance="b"}', values: '1x40'}
      - {series: 'up{job="covey", instance="c"}', values: '1x40'}
      - {series: 'up{job="covey", instance="d"}', values: '1x40'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '1x40'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '1x40'}
      - {series: 'covey_mesh_enabled{job="covey", instance="c"}', values: '1x40'}
      - {series: 'covey_mesh_enabled{job="covey", instance="d"}', values: '1x40'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '3x3 1x40'}
      - {series: 'covey_mesh_peers{job="covey", instance="b", state="linked"}', values: '3x3 1x40'}
      - {series: 'covey_mesh_peers{job="covey", instance="c", state="linked"}', values: '3x3 1x40'}
      - {series: 'covey_mesh_peers{job="covey", instance="d", state="linked"}', values: '3x3 1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m15s
        exp_samples:
          - {labels: '{alertname="CoveyMeshSplit"}', value: 1}
  - name: gateways without a mesh are not a split mesh
    interval: 15s
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x40'}
      - {series: 'up{job="covey", instance="b"}', values: '1x40'}
      - {series: 'covey_mesh_enabled{job="covey", instance="a"}', values: '0x40'}
      - {series: 'covey_mesh_enabled{job="covey", instance="b"}', values: '0x40'}
      - {series: 'covey_mesh_peers{job="covey", instance="a", state="linked"}', values: '0x40'}
      - {series: 'covey_mesh_peers{job="covey", instance="b", state="linked"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
  - name: a gateway that does not finish joining
    interval: 15s
    input_series:
      - {series: 'covey_mesh_phase{job="covey", instance="a", phase="joining"}', values: '1x40'}
      - {series: 'covey_mesh_phase{job="covey", instance="b", phase="joining"}', values: '1x3 0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m30s
        exp_samples:
          - {labels: '{alertname="CoveyJoinerStuck", instance="a"}', value: 1}
  - name: dirty for too long
    interval: 15s
    input_series:
      - {series: 'covey_mesh_phase{job="covey", instance="a", phase="dirty"}', values: '1x40'}
      - {series: 'covey_mesh_phase{job="covey", instance="b", phase="dirty"}', values: '1x3 0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m30s
        exp_samples:
          - {labels: '{alertname="CoveyJoinerStuck", instance="a"}', value: 1}
  - name: lag
    interval: 15s
    input_series:
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="a", peer="b"}', values: '0x3 4x40'}
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="b", peer="a"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - {labels: '{alertname="CoveyLagHigh"}', value: 1}
  - name: slow propagation
    interval: 15s
    input_series:
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.2"}', values: '0+90x60'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.5"}', values: '0+100x60'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="CoveyPropagationSlow"}', value: 1}
  - name: permanent repair
    interval: 15s
    input_series:
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="push"}', values: '0+300000x100'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="repair"}', values: '0+60000x100'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="CoveyRepairHeavy"}', value: 1}
  - name: the repair of one new gateway
    interval: 15s
    input_series:
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="push"}', values: '0+300000x100'}
      - {series: 'covey_mesh_sent_bytes_total{job="covey", instance="a", class="repair"}', values: '0x4 9000000x96'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  - name: a queue that stays full
    interval: 15s
    input_series:
      - {series: 'covey_mesh_queue_dropped_total{job="covey", instance="a", queue="push"}', values: '0+3x100'}
      - {series: 'covey_mesh_queue_dropped_total{job="covey", instance="b", queue="push"}', values: '0x4 5x96'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="CoveyQueueDrops", instance="a"}', value: 1}
  - name: placements dropped at the queue
    interval: 15s
    input_series:
      - {series: 'covey_router_ops_dropped_total{job="covey", instance="a"}', values: '0x8 3x40'}
      - {series: 'covey_router_ops_dropped_total{job="covey", instance="b"}', values: '2x48'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyOpsDropped", instance="a"}', value: 1}
  - name: placements dropped at a limit
    interval: 15s
    input_series:
      - {series: 'covey_mesh_ops_unpublished_total{job="covey", instance="a", reason="limit"}', values: '0x8 3x40'}
      - {series: 'covey_mesh_ops_unpublished_total{job="covey", instance="b", reason="unknown_worker"}', values: '0+1x48'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyOpsDropped", instance="a"}', value: 1}
  - name: a stopped gateway
    interval: 15s
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x3 0x40'}
      - {series: 'up{job="covey", instance="b"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - {labels: '{alertname="CoveyGatewayDown", instance="a"}', value: 1}
  - name: a stopped target of another job
    interval: 15s
    input_series:
      - {series: 'up{job="node", instance="a"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
  - name: not ready
    interval: 15s
    input_series:
      - {series: 'covey_gateway_ready{job="covey", instance="a"}', values: '0x40'}
      - {series: 'covey_gateway_ready{job="covey", instance="b"}', values: '0x10 1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m30s
        exp_samples:
          - {labels: '{alertname="CoveyNotReady", instance="a"}', value: 1}
  - name: a silent mesh thread
    interval: 15s
    input_series:
      - {series: 'covey_mesh_silent_seconds{job="covey", instance="a"}', values: '0x3 5+15x40'}
      - {series: 'covey_mesh_silent_seconds{job="covey", instance="b"}', values: '0.02x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="CoveyMeshThreadSilent", instance="a"}', value: 1}
  - name: a mesh thread that panicked
    interval: 15s
    input_series:
      - {series: 'covey_mesh_restarts_total{job="covey", instance="a", reason="panicked"}', values: '0x8 1x40'}
      - {series: 'covey_mesh_restarts_total{job="covey", instance="b", reason="panicked"}', values: '4x48'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyMeshThreadRestarted", instance="a"}', value: 1}
  - name: a new replica ID without a fault
    interval: 15s
    input_series:
      - {series: 'covey_mesh_restarts_total{job="covey", instance="a", reason="stalled"}', values: '0x8 1x40'}
      - {series: 'covey_mesh_restarts_total{job="covey", instance="b", reason="new_replica_id"}', values: '0x8 1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyMeshThreadRestarted", instance="a"}', value: 1}
  - name: an unstable connection
    interval: 15s
    input_series:
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="a", peer="b"}', values: '15 30 45 60 15 30 45 60 15 30 45 60 15 30 45 60 15 30 45 60 15 30 45 60 15 30 45 60 15 30 45 60 15 30 45 60'}
      - {series: 'covey_mesh_peer_connection_age_seconds{job="covey", instance="b", peer="a"}', values: '0+15x36'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="CoveyLinksFlapping", instance="a"}', value: 1}
  - name: a clock ahead
    interval: 15s
    input_series:
      - {series: 'covey_mesh_clock_state{job="covey", instance="a", state="ahead"}', values: '0x3 1x40'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="b", state="ahead"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - {labels: '{alertname="CoveyClockAhead", instance="a"}', value: 1}
  - name: a clock behind
    interval: 15s
    input_series:
      - {series: 'covey_mesh_clock_state{job="covey", instance="a", state="behind"}', values: '0x3 1x40'}
      - {series: 'covey_mesh_clock_state{job="covey", instance="b", state="behind"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - {labels: '{alertname="CoveyClockBehind", instance="a"}', value: 1}
  - name: a gateway of another cluster
    interval: 15s
    input_series:
      - {series: 'covey_mesh_peers_refused_total{job="covey", instance="a"}', values: '0x4 1x40'}
      - {series: 'covey_mesh_peers_refused_total{job="covey", instance="b"}', values: '3x44'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="CoveyPeerRefused", instance="a"}', value: 1}
  - name: another secret
    interval: 15s
    input_series:
      - {series: 'covey_mesh_handshakes_refused_total{job="covey", instance="a", reason="secret"}', values: '0+1x80'}
      - {series: 'covey_mesh_handshakes_refused_total{job="covey", instance="b", reason="duplicate"}', values: '0+1x80'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="CoveyHandshakesRefused", instance="a"}', value: 1}
  - name: a gateway with many new replica IDs
    interval: 15s
    input_series:
      - {series: 'covey_mesh_restarts_total{job="covey", instance="a", reason="new_replica_id"}', values: '0x8 4x40'}
      - {series: 'covey_mesh_restarts_total{job="covey", instance="b", reason="new_replica_id"}', values: '0x8 1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyNewReplicaIds", instance="a"}', value: 1}
  - name: two gateways with one name
    interval: 15s
    input_series:
      - {series: 'covey_mesh_name_shared{job="covey", instance="a"}', values: '0x4 1x40'}
      - {series: 'covey_mesh_name_shared{job="covey", instance="b"}', values: '0x44'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="CoveyNameShared", instance="a"}', value: 1}
  - name: errors that clients did not cause
    interval: 15s
    input_series:
      - {series: 'covey_gateway_errors_total{job="covey", instance="a", reason="broken"}', values: '0+10x60'}
      - {series: 'covey_gateway_decisions_total{job="covey", instance="a", outcome="hit"}', values: '0+100x60'}
      - {series: 'covey_gateway_errors_total{job="covey", instance="b", reason="body_incomplete"}', values: '0+90x60'}
      - {series: 'covey_gateway_errors_total{job="covey", instance="b", reason="connect"}', values: '0+10x60'}
      - {series: 'covey_gateway_decisions_total{job="covey", instance="b", outcome="hit"}', values: '0+100x60'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="CoveyErrors", instance="a"}', value: 1}
  - name: an unreachable worker
    interval: 15s
    input_series:
      - {series: 'covey_worker_up{job="covey", instance="a", worker="w0"}', values: '1x3 0x40'}
      - {series: 'covey_worker_up{job="covey", instance="b", worker="w0"}', values: '0x6 1x40'}
      - {series: 'covey_worker_up{job="covey", instance="b", worker="w1"}', values: '0x40'}
      - {series: 'covey_worker_ineligible{job="covey", instance="b", worker="w1", reason="asleep"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m30s
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m15s
        exp_samples:
          - {labels: '{alertname="CoveyWorkerDown", instance="a"}', value: 1}
  - name: wrong predictions
    interval: 15s
    input_series:
      - {series: 'covey_cache_prompt_tokens_total{job="covey", instance="a"}', values: '0+1000x200'}
      - {series: 'covey_cache_predicted_tokens_total{job="covey", instance="a"}', values: '0+800x200'}
      - {series: 'covey_cache_reported_tokens_total{job="covey", instance="a"}', values: '0+400x200'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 32m
        exp_samples:
          - {labels: '{alertname="CoveyPredictionOff"}', value: 1}
  - name: a worker with a prediction mismatch
    interval: 15s
    input_series:
      - {series: 'covey_worker_prediction_mismatch{job="covey", instance="a", worker="w0", why="tokenization"}', values: '0x20 1x100'}
      - {series: 'covey_worker_prediction_mismatch{job="covey", instance="a", worker="w0", why="block_size"}', values: '0x120'}
    promql_expr_test:
      - expr: count by (alertname, instance, worker, why) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: count by (alertname, instance, worker, why) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="CoveyPredictionMismatch", instance="a", worker="w0", why="tokenization"}', value: 1}
  - name: a feed that is not exact
    interval: 15s
    input_series:
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="exact"}', values: '2x80'}
      - {series: 'covey_feed_state{job="covey", instance="a", role="publisher", state="stale"}', values: '0x3 1x80'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="publisher", state="gap"}', values: '0x10 1x20 0x50'}
      - {series: 'covey_feed_state{job="covey", instance="b", role="standby", state="stale"}', values: '1x80'}
    promql_expr_test:
      - expr: count by (alertname, instance, state) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, instance, state) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="CoveyFeedNotExact", instance="a", state="stale"}', value: 1}
  - name: a feed conflict
    interval: 15s
    input_series:
      - {series: 'covey_feed_conflicts_total{job="covey", instance="a"}', values: '0x8 1x40'}
      - {series: 'covey_feed_conflicts_total{job="covey", instance="b"}', values: '1x48'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CoveyFeedConflict", instance="a"}', value: 1}
  - name: feeds with many generations
    interval: 15s
    input_series:
      - {series: 'covey_feed_generations_total{job="covey", instance="a"}', values: '0x40 0+1x80'}
      - {series: 'covey_feed_generations_total{job="covey", instance="b"}', values: '0x40 3x80'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="CoveyFeedGenerations", instance="a"}', value: 1}
  - name: results of the recording rules
    interval: 15s
    input_series:
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="a", peer="b"}', values: '2x40'}
      - {series: 'covey_mesh_lag_seconds{job="covey", instance="a", peer="c"}', values: '4x40'}
      - {series: 'covey_mesh_replicated_timestamp_seconds{job="covey", instance="a", peer="b"}', values: '0+15x8 120x32'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.004"}', values: '0+50x40'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="0.006"}', values: '0+100x40'}
      - {series: 'covey_mesh_propagation_seconds_bucket{job="covey", instance="a", le="+Inf"}', values: '0+100x40'}
      - {series: 'covey_mesh_ops_received_total{job="covey", instance="a", use="applied"}', values: '0+75x40'}
      - {series: 'covey_mesh_ops_received_total{job="covey", instance="a", use="duplicate"}', values: '0+25x40'}
    promql_expr_test:
      - expr: covey:lag_seconds:max
        eval_time: 5m
        exp_samples: [{labels: 'covey:lag_seconds:max{job="covey", instance="a"}', value: 4}]
      - expr: covey:replication_age_seconds:max
        eval_time: 5m
        exp_samples: [{labels: 'covey:replication_age_seconds:max{job="covey", instance="a"}', value: 180}]
      - expr: covey:propagation_seconds:p50
        eval_time: 5m
        exp_samples: [{labels: 'covey:propagation_seconds:p50{job="covey"}', value: 0.004}]
      - expr: covey:useful_ops:ratio5m
        eval_time: 5m
        exp_samples: [{labels: 'covey:useful_ops:ratio5m{job="covey"}', value: 0.75}]
  - name: texts contain the labels
    interval: 15s
    input_series:
      - {series: 'covey_worker_up{job="covey", instance="a:9080", worker="w7"}', values: '0x40'}
    alert_rule_test:
      - alertname: CoveyWorkerDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: covey, instance: "a:9080", worker: w7, severity: warning}
            exp_annotations:
              summary: "a:9080 cannot use worker w7"
              description: "The worker cannot be reached, or it has requests and computes nothing. The gateway does not send requests to it."
              action: "If all gateways report this, check the worker. If only one does, check the network of this gateway."
