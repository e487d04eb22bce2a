# Tests that a total outage raises a critical alert within 30 s. Each outage begins just after the scrape at 10 s.
# These tests need a shorter evaluation interval than the others, which are in covey.rules.test.yml.
rule_files: [covey.rules.yml]
evaluation_interval: 5s
tests:
  - name: all workers and one gateway die
    interval: 10s
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1x60'}
      - {series: 'up{job="covey", instance="b"}', values: '1x60'}
      - {series: 'up{job="covey", instance="c"}', values: '1 1 0x58'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_worker", severity="critical"}', values: '0 0 1x58'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="no_worker", severity="critical"}', values: '0 0 1x58'}
      - {series: 'covey_incident_active{job="covey", instance="a", kind="gateway_silent", severity="warning"}', values: '0 0 1x58'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="gateway_silent", severity="warning"}', values: '0 0 1x58'}
      - {series: 'covey_serving_verdict{job="covey", instance="a", verdict="outage"}', values: '0 0 1x58'}
      - {series: 'covey_serving_verdict{job="covey", instance="b", verdict="outage"}', values: '0 0 1x58'}
      - {series: 'covey_incident_start_timestamp_seconds{job="covey", instance="a", kind="no_worker", where="w0, w1"}', values: '_ _ 11x58'}
      - {series: 'covey_incident_start_timestamp_seconds{job="covey", instance="b", kind="no_worker", where="w0, w1"}', values: '_ _ 11x58'}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 30s, exp_samples: []}
      - {expr: *firing, eval_time: 40s, exp_samples: [{labels: '{alertname="CoveyNoWorker", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="CoveyGatewaySilent", severity="warning"}', value: 1}, {labels: '{alertname="CoveyNoWorker", severity="critical"}', value: 1}]}
    alert_rule_test:
      - alertname: CoveyNoWorker
        eval_time: 40s
        exp_alerts:
          - exp_labels: {job: covey, kind: no_worker, severity: critical}
            exp_annotations:
              summary: "covey: no worker is left for a model"
              description: "Every request for this model fails."
              action: "Start the engines again. If they are running, check the network and worker discovery. `covey status` shows the cause."
              runbook: "gateway-plugin/docs/runbook.md#no_worker"
              where: "w0, w1"
              since: "1970-01-01 00:00:11 +0000 UTC"
  - name: healthy workers fail all requests
    interval: 10s
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="requests_failing", severity="critical"}', values: '0 0 1x9'}
      - {series: 'covey_serving_verdict{job="covey", instance="a", verdict="outage"}', values: '0 0 1x9'}
      - {series: 'covey_incident_active{job="covey", instance="b", kind="requests_failing", severity="critical"}', values: '0 0 1x9'}
      - {series: 'covey_serving_verdict{job="covey", instance="b", verdict="outage"}', values: '0 0 1x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - {expr: *firing, eval_time: 40s, exp_samples: [{labels: '{alertname="CoveyRequestsFailing", severity="critical"}', value: 1}]}
  - name: all gateways die
    interval: 10s
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1 1 0x58'}
      - {series: 'up{job="covey", instance="b"}', values: '1 1 0x58'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - {expr: *firing, eval_time: 40s, exp_samples: [{labels: '{alertname="CoveyAllGatewaysDown", severity="critical"}', value: 1}]}
      - {expr: *firing, eval_time: 9m, exp_samples: [{labels: '{alertname="CoveyAllGatewaysDown", severity="critical"}', value: 1}]}
  - name: all targets disappear
    interval: 10s
    input_series:
      - {series: 'up{job="covey", instance="a"}', values: '1 1 stale'}
      - {series: 'up{job="covey", instance="b"}', values: '1 1 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - {expr: *firing, eval_time: 40s, exp_samples: [{labels: '{alertname="CoveyAllGatewaysDown", severity="critical"}', value: 1}]}
  - name: one scrape without workers is no outage
    interval: 10s
    input_series:
      - {series: 'covey_incident_active{job="covey", instance="a", kind="no_worker", severity="critical"}', values: '0 0 1 0x9'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2m])', eval_time: 2m, exp_samples: []}
