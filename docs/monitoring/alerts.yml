# Alert rules for Prometheus. A leader may move to another machine, so they look at the cluster `without (instance, unit)`.
groups:
  - name: okapifs
    rules:
      # An agent that was killed leaves its file behind, and node_exporter goes on serving it. The rules ignore such machines.
      - record: okapifs:stale
        expr: time() - node_textfile_mtime_seconds{file=~"(.*/)?okapifs[^/]*"} > 300
      - alert: OkapiFSMetricsAreStale
        expr: okapifs:stale
        for: 2m
        annotations:
          summary: "The agent on {{ $labels.instance }} has stopped writing metrics: `systemctl status okapifs-agent` there says why"
      - alert: OkapiFSIsIll
        expr: max without (instance, unit) (okapifs_health_status unless on (instance) okapifs:stale) == 2
        for: 2m
        annotations:
          summary: "Some data cannot be read or written: `okapifs status` says what to do"
      - alert: OkapiFSNeedsAttention
        expr: max without (instance, unit) (okapifs_health_status unless on (instance) okapifs:stale) == 1
        for: 30m
        annotations:
          summary: "The cluster has been degraded for half an hour: `okapifs status` says what is missing"
      - alert: OkapiFSHasNoLeader
        expr: absent(okapifs_health_status unless on (instance) okapifs:stale)
        for: 5m
        annotations:
          summary: "No monitor is the leader, or its metrics are not collected: `okapifs status` tells which"
      - alert: OkapiFSServerIsDown
        expr: max without (instance, unit) (okapifs_server_up{server!~"lent-.*"} unless on (instance) okapifs:stale) == 0
        for: 15m
        annotations:
          summary: "{{ $labels.server }} is down: `okapifs status` says whether to start its machine or replace its disk"
      - alert: OkapiFSIsFillingUp
        expr: sum without (instance, unit, server) (okapifs_server_used_bytes unless okapifs_server_fast == 1 unless on (instance) okapifs:stale) > 0.85 * sum without (instance, unit, server) (okapifs_server_capacity_bytes unless okapifs_server_fast == 1 unless on (instance) okapifs:stale)
        for: 10m
        annotations:
          summary: "The servers are 85 % full: remove files, or add a disk (`okapifs server add`)"
      - alert: OkapiFSProgramsGetErrors
        expr: sum without (op) (increase(okapifs_fuse_errors_total[10m])) > 0
        annotations:
          summary: "Programs on {{ $labels.unit }} get I/O errors or run out of space: `okapifs status` and the mount's log say why"
