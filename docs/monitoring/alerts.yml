# Alert rules for Prometheus. A leader may move to another machine, so they look at the cluster `without (instance, unit)`.
groups:
  - name: okapifs
    rules:
      - alert: OkapiFSIsIll
        expr: max without (instance, unit) (okapifs_health_status) == 2
        for: 2m
        annotations:
          summary: "Something cannot be read or written: `okapifs status` says what to do"
      - alert: OkapiFSNeedsAttention
        expr: max without (instance, unit) (okapifs_health_status) == 1
        for: 30m
        annotations:
          summary: "It has not mended itself for half an hour: `okapifs status` says what is missing"
      - alert: OkapiFSHasNoLeader
        expr: absent(okapifs_health_status)
        for: 5m
        annotations:
          summary: "No monitor leads, or nobody collects its figures: `okapifs status` tells which"
      - alert: OkapiFSServerIsDown
        expr: max without (instance, unit) (okapifs_server_up{server!~"lent-.*"}) == 0
        for: 15m
        annotations:
          summary: "{{ $labels.server }} is down: start its machine, or `okapifs server remove {{ $labels.server }}` once its data are elsewhere"
      - alert: OkapiFSIsFillingUp
        expr: sum without (instance, unit, server) (okapifs_server_used_bytes) > 0.85 * sum without (instance, unit, server) (okapifs_server_capacity_bytes)
        for: 10m
        annotations:
          summary: "The servers are 85 % full: remove files, or add a disk (`okapifs server add`)"
      - alert: OkapiFSProgramsGetErrors
        expr: sum without (op) (increase(okapifs_fuse_errors_total[10m])) > 0
        annotations:
          summary: "Programs on {{ $labels.unit }} get input/output errors or find no room: `okapifs status` and the mount's log say why"
