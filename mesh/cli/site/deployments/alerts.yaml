# Rules for Prometheus: `rule_files: [isthmus.yml]`. They and Grafana's dashboard need the label `site`:
#
#   scrape_configs:
#     - job_name: isthmus
#       scheme: https
#       tls_config: {ca_file: authority.pem, server_name: peer.isthmus}
#       static_configs:
#         - {targets: ["ams.example:7780"], labels: {site: ams}}
#
# That is for peers with `--http 0.0.0.0:7780`. Every site has authority.pem in the folder `identity` of its data
# directory. Leave tls_config out for a peer with `http_certificate`, and also the scheme for one on loopback.
groups:
- name: isthmus
  rules:
  - alert: IsthmusPeerDown
    expr: up{job='isthmus'} == 0 unless on (site) label_replace(isthmus_site_asleep, 'site', '$1', 'target', '(.*)')
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: 'The peer of {{ $labels.site }} does not answer. Look at its log: mesh logs, or journalctl -u isthmus'
  - alert: IsthmusSiteLost
    expr: max by (site) (isthmus_members{state='dead'}) > 0
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.site }} holds {{ $value }} sites for dead. Which: mesh status. Gone for good: mesh forget SITE'
  - alert: IsthmusSiteShutOut
    expr: isthmus_problems{cause=~'hub_down|revoked|clone|clock|alone|no_path'} > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.site }} reports {{ $labels.cause }}. Where, and what to do: mesh reach'
  - alert: IsthmusMachineNotStopped
    expr: isthmus_problems{cause='stop'} > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.site }} reports a machine that could not be stopped, and costs money. Which: mesh status'
  - alert: IsthmusJobNotServing
    expr: sum by (site) (isthmus_jobs{state=~'planning|recovering'}) > 0
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: 'A job of {{ $labels.site }} has not served for ten minutes. What it waits for: mesh explain JOB'
  - alert: IsthmusJobLoadsLong
    expr: sum by (site) (isthmus_jobs{state='loading'}) > 0
    for: 120m
    labels:
      severity: warning
    annotations:
      summary: 'A job of {{ $labels.site }} has been loading for two hours. How far it is: mesh explain JOB'
  - alert: IsthmusRingMissing
    expr: isthmus_rings{state='missing'} > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: 'A job of {{ $labels.site }} lacks a ring. Which, and why: mesh status'
  - alert: IsthmusStandbyMissing
    expr: isthmus_standbys{state='missing'} > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: 'A job of {{ $labels.site }} lacks a standby. Which, and why: mesh status'
  - alert: IsthmusSurvivalGoalUnmet
    expr: isthmus_survival_goal_met == 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: 'A job of {{ $labels.site }} would not survive the loss of a {{ $labels.survive }}. What it lacks: mesh status'
  - alert: IsthmusRecoversOften
    expr: increase(isthmus_recoveries_total[1h]) > 5
    labels:
      severity: warning
    annotations:
      summary: 'Jobs of {{ $labels.site }} recovered {{ $value }} times within an hour. What was lost: mesh events'
  - alert: IsthmusRequestsWait
    expr: min_over_time(isthmus_num_requests_waiting[5m]) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Requests for {{ $labels.model_name }} wait for room. More memory or a smaller context helps
  - alert: IsthmusRequestsFail
    expr: sum by (site) (rate(isthmus_requests_total{outcome='failed'}[5m]) or rate(isthmus_requests_total{cause='busy'}[5m])) / sum by (site) (rate(isthmus_requests_total{outcome=~'answered|failed'}[5m]) or rate(isthmus_requests_total{cause='busy'}[5m])) > 0.05
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: '{{ $value | humanizePercentage }} of the requests at {{ $labels.site }} fail or find it busy. Which, and why: mesh logs'
  - alert: IsthmusForgedMessages
    expr: increase(isthmus_gossip_refused_total{kind='forged'}[10m]) > 0
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.site }} gets gossip that its sender has not signed. Somebody may have a key: see docs/reference/security.md'
  - alert: IsthmusCertificateExpires
    expr: isthmus_certificate_expiry_timestamp_seconds - time() < 60 * 86400
    for: 1h
    labels:
      severity: warning
    annotations:
      summary: 'The certificate of {{ $labels.site }} expires within 60 days. Why it is not renewed: mesh logs'
