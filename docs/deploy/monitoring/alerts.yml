# Prometheus alerts for marble, with one job for each cluster. Severity "page": act now. "ticket": within days.
groups:
- name: marble
  rules:
  # Availability.
  - alert: NoLeader
    expr: marble_leader_id == 0
    for: 10s
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} knows no leader: nothing can be written there"
      action: "marble doctor HOST:PORT says why"
  - alert: PartitionsOffline
    expr: marble_partitions_offline > 0
    for: 15s
    labels: {severity: page}
    annotations:
      summary: "{{ $value }} partitions are offline: parts of tables cannot be read or written"
      action: "marble status URL names them and the nodes that are missing; start one of these"
  - alert: NotReady
    expr: marble_ready == 0
    for: 15s
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} cannot serve clients"
      action: "/readyz of the node says why"
  - alert: WritesRefused
    expr: rate(marble_proposals_refused_total[2m]) > 0
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} refuses writes because too many are pending"
      action: "look at its disk, and at what else runs there"
  # Redundancy.
  - alert: NodeDown
    expr: up{job="marble"} == 0
    for: 15s
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} does not answer"
      action: "start it again; if its disk failed, replace the node"
  - alert: NoToleranceLeft
    expr: >-
      max by (job) (marble_voters) > 2 and
      max by (job) (marble_voters) - sum by (job) (marble_ready) >= floor((max by (job) (marble_voters) - 1) / 2)
    for: 15s
    labels: {severity: page}
    annotations:
      summary: "if one more node of {{ $labels.job }} fails, nothing can be written"
      action: "bring back the nodes that marble status URL shows as missing"
  - alert: PartitionsUnderReplicated
    expr: marble_partitions_under_replicated > 0
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $value }} partitions have fewer replicas than planned"
      action: "start the missing nodes; remove one that is gone for good, and others take its place"
  - alert: WipedNode
    expr: increase(marble_transport_incarnations_refused_total[5m]) > 0
    labels: {severity: page}
    annotations:
      summary: "a node came back with another data directory, and {{ $labels.instance }} refuses it"
      action: "start it under a new id, and replace the old one: marble members URL --add NEW=HOST:PORT --remove OLD"
  - alert: DamagedFiles
    expr: increase(marble_files_found_damaged_total[1h]) > 0
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} found corrupt table files"
      action: "it repairs them from its peers; test its disk"
  - alert: BackupOld
    expr: time() - max by (job) (marble_backup_last_success_timestamp_seconds) > 2 * 86400
    labels: {severity: ticket}
    annotations:
      summary: "the last backup of {{ $labels.job }} was made {{ $value | humanizeDuration }} ago"
      action: "make one with marble backup, and see why the regular ones fail"
  # Capacity and expiry.
  - alert: DiskFillsIn4h
    expr: predict_linear(marble_disk_free_bytes[30m], 4 * 3600) < 0
    for: 5m
    labels: {severity: page}
    annotations:
      summary: "the disk of {{ $labels.instance }} is full in less than 4 hours"
      action: "free some space, or enlarge the volume"
  - alert: CertificateEnded
    expr: marble_certificate_end_seconds < time()
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.certificate }} certificate of {{ $labels.instance }} has expired: new clients cannot connect"
      action: "put a new one into the file that [node.tls] names; it is read without a restart"
  - alert: CertificateEndsSoon
    expr: marble_certificate_end_seconds - time() < 14 * 86400
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      action: "put a new one into the file that [node.tls] names; it is read without a restart"
  - alert: CredentialsNotRead
    expr: increase(marble_security_reload_failures_total[10m]) > 0
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} cannot read its new certificates or tokens, and keeps the old ones"
      action: "/healthz of the node names the file"
  - alert: ClockBehind
    expr: marble_clock_skew_seconds > 1
    for: 1m
    labels: {severity: ticket}
    annotations:
      summary: "the clock of {{ $labels.instance }} is {{ $value }} s behind"
      action: "run an NTP client there"
  # Performance and anomalies.
  - alert: NodesApart
    expr: count by (job) (marble_peer_connected == 0) unless on (job) (up{job="marble"} == 0)
    for: 1m
    labels: {severity: ticket}
    annotations:
      summary: "all nodes of {{ $labels.job }} answer, and some do not reach each other"
      action: "marble doctor HOST:PORT says whether one refuses the other; else look at the network between them"
  - alert: NotHealthy
    # Components with their own alerts are left out, or a node that is down would fire once for every other node.
    expr: marble_healthy{component!~"transport.*|partitions|certificates"} == 0
    for: 1m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.component }} of {{ $labels.instance }} is unhealthy"
      action: "/healthz of the node says what is wrong"
  - alert: LeaderFlaps
    expr: increase(marble_leader_changes_total[10m]) > 3
    labels: {severity: ticket}
    annotations:
      summary: "the leader changed {{ $value }} times in 10 minutes"
      action: "look at the network between the nodes, and at their disks"
  - alert: SlowSync
    expr: histogram_quantile(0.99, rate(marble_log_sync_seconds_bucket[2m])) > 0.1
    for: 30s
    labels: {severity: ticket}
    annotations:
      summary: "syncs of the log take {{ $value }} s at {{ $labels.instance }}, and each write waits for one"
      action: "look at its disk"
  - alert: QueueFillsUp
    expr: marble_queue_quota_used_ratio > 0.8
    labels: {severity: ticket}
    annotations:
      summary: "unread rows fill {{ $value | humanizePercentage }} of a queue's quota at {{ $labels.instance }}"
      action: "find the consumer that lags in the table NAME.consumers; restart it, or drop it"
  - alert: QueueOverflowed
    expr: increase(marble_queue_overflows_total[10m]) > 0
    labels: {severity: page}
    annotations:
      summary: "a queue at {{ $labels.instance }} exceeded its quota, and purged unread rows"
      action: "the node's log names the queue and the consumers that missed rows"
  - alert: UnknownCallers
    expr: rate(marble_transport_unauthenticated_total[2m]) > 0.1
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} keeps receiving calls with invalid credentials"
      action: "its log says what was wrong: often a client with an old token"
  - alert: MixedVersions
    expr: count by (job) (count by (job, version, build) (marble_build_info)) > 1
    for: 6h
    labels: {severity: ticket}
    annotations:
      summary: "the nodes of {{ $labels.job }} run {{ $value }} builds"
      action: "finish the upgrade; marble status URL shows which node runs what"
