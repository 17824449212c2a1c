# Cases for the alert rules, run by `promtool test rules`. The time begins at 0.
rule_files: [../docs/monitoring/alerts.yml]
tests:
  - name: a killed agent's file says that all is well
    interval: 1m
    input_series:
      - { series: 'okapifs_health_status{instance="a"}', values: '0x20' }
      - { series: 'node_textfile_mtime_seconds{instance="a",file="/var/lib/prometheus/node-exporter/okapifs.prom"}', values: '0x20' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="OkapiFSHasNoLeader"}', value: 1 }
          - { labels: '{alertname="OkapiFSMetricsAreStale"}', value: 1 }
  - name: a former leader's file says that the cluster is ill, and the new leader says that it is well
    interval: 1m
    input_series:
      - { series: 'okapifs_health_status{instance="a"}', values: '2x20' }
      - { series: 'node_textfile_mtime_seconds{instance="a",file="okapifs.prom"}', values: '0x20' }
      - { series: 'okapifs_health_status{instance="b"}', values: '0x20' }
      - { series: 'node_textfile_mtime_seconds{instance="b",file="okapifs.prom"}', values: '0+60x20' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="OkapiFSMetricsAreStale"}', value: 1 }
  - name: a current file says that the cluster is ill, beside another program's old file
    interval: 1m
    input_series:
      - { series: 'okapifs_health_status{instance="a"}', values: '2x20' }
      - { series: 'node_textfile_mtime_seconds{instance="a",file="okapifs.prom"}', values: '0+60x20' }
      - { series: 'node_textfile_mtime_seconds{instance="a",file="apt.prom"}', values: '0x20' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="OkapiFSIsIll"}', value: 1 }
