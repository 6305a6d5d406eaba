# Alert rules for Meridian. docs/monitoring.md explains how to install them.
# `cargo xtask suite alerts` causes the fault behind each one, and checks that it fires.
groups:
  - name: meridian-machines
    rules:
      # The machines of sites, and the witnesses, that no hub is in contact with. The warnings that follow from that stay silent.
      - record: meridian:machine_down
        expr: |
          max by (installation, region, node) (
            label_replace(label_replace(
              max by (installation, peer_region, peer_node) (meridian_machine_up),
            "region", "$1", "peer_region", "(.*)"), "node", "$1", "peer_node", "(.*)")
          ) == 0

      - alert: MeridianMachineDown
        expr: meridian:machine_down
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.region }}/{{ $labels.node }} does not respond"
          description: "`meridian status` on another machine shows the consequences, and the command that ends them"
          runbook_url: docs/runbook.md#machines-down

  - name: meridian-home
    rules:
      - alert: MeridianNoHome
        expr: max by (installation) (meridian_site_is_home) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No site is the home"
          runbook_url: docs/runbook.md#home-down

      - alert: MeridianMultipleHomes
        expr: count by (installation) (max by (installation, region) (meridian_site_is_home) == 1) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} sites act as the home"
          runbook_url: docs/runbook.md#meridianmultiplehomes

      - alert: MeridianHomeUnavailable
        expr: max by (installation, region) (meridian_home_available) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node in {{ $labels.region }} can reach the home"
          runbook_url: docs/runbook.md#home-unavailable

      - alert: MeridianHomeLeaseExpired
        expr: meridian_home_lease_remaining_seconds == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "The home {{ $labels.region }} has no lease and acknowledges nothing"
          runbook_url: docs/runbook.md#lease-expired

      - alert: MeridianNoElectedHub
        expr: max by (installation, region) (meridian_hub_elected) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Site {{ $labels.region }} has no elected hub"
          runbook_url: docs/runbook.md#election-failed

      - alert: MeridianEtcdMemberUnhealthy
        expr: max by (installation, region) (meridian_etcd_members{state="unhealthy"}) > 0 unless on (installation, region) meridian:machine_down
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "etcd members used by {{ $labels.region }} are unhealthy"
          runbook_url: docs/runbook.md#member-unhealthy

  - name: meridian-failover
    rules:
      - alert: MeridianFailoverHappened
        expr: max by (installation, region) (increase(meridian_failovers_total[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "The home has failed over to {{ $labels.region }}"
          runbook_url: docs/runbook.md#meridianfailoverhappened

      - alert: MeridianDirectWrites
        expr: meridian_direct_writes > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Clients bypass Meridian and write directly to the etcd of {{ $labels.region }}"
          runbook_url: docs/runbook.md#direct-writes

      - alert: MeridianNoUsableStandby
        expr: |
          count by (installation) (meridian_failover_loss_seconds)
          unless on (installation) meridian_failover_loss_seconds <= 30
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No standby can take over with less than 30 seconds of loss"
          runbook_url: docs/runbook.md#cannot-take-over

      - alert: MeridianStandbyBehind
        expr: meridian_failover_loss_seconds > 30 or meridian_mirror_lag_seconds > 30
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The standby in {{ $labels.region }} cannot take over, or may lack more than 30 seconds of writes"
          runbook_url: docs/runbook.md#standby-behind

      - alert: MeridianMirrorStopped
        expr: meridian_mirror_needs_operator == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The mirror on {{ $labels.region }}/{{ $labels.node }} needs an operator"
          runbook_url: docs/runbook.md#mirror-stopped

      - alert: MeridianStandbyDiffers
        expr: meridian_mirror_verified_differences > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} keys of the standby in {{ $labels.region }} differ from the home"
          runbook_url: docs/runbook.md#verification-failed

      - alert: MeridianArbiterUnreachable
        expr: meridian_arbiter_reachable == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Site {{ $labels.region }} cannot reach the arbiter"
          runbook_url: docs/runbook.md#arbiter-unavailable

      - alert: MeridianNoStandbyInSync
        expr: meridian_standby_in_sync == 0 and meridian_site_is_home == 1 unless on (installation) meridian:machine_down
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "No standby may take over from {{ $labels.region }} automatically"
          runbook_url: docs/runbook.md#no-standby-in-sync

      - alert: MeridianFailoverPaused
        expr: max by (installation) (meridian_failover_paused_seconds) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Automatic failover and repair are still paused"
          runbook_url: docs/runbook.md#failover-paused

      - alert: MeridianSynchronousModeSuspended
        expr: meridian_synchronous_mode_active == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The home {{ $labels.region }} acknowledges writes that no standby has"
          runbook_url: docs/runbook.md#synchronous-mode-suspended

  - name: meridian-clients
    rules:
      - alert: MeridianClientErrors
        expr: |
          sum by (installation, region, protocol) (rate(meridian_client_requests_total{method!="Ping", outcome=~"server_error|canceled"}[5m]))
          / sum by (installation, region, protocol) (rate(meridian_client_requests_total{method!="Ping"}[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.protocol }} requests fail in {{ $labels.region }}"
          runbook_url: docs/runbook.md#meridianclienterrors

      - alert: MeridianClientLatencyHigh
        expr: histogram_quantile(0.99, sum by (installation, region, protocol, method, le) (rate(meridian_client_request_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.protocol }} {{ $labels.method }} is slow in {{ $labels.region }}"
          runbook_url: docs/runbook.md#meridianclientlatencyhigh

      - alert: MeridianClientLimitReached
        expr: rate(meridian_client_limit_rejections_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Clients of {{ $labels.region }}/{{ $labels.node }} exceed the limit of {{ $labels.limit }}"
          runbook_url: docs/runbook.md#meridianclientlimitreached

      - alert: MeridianConsulSessionsBlocked
        expr: meridian_consul_session_expiry_blocked > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Consul sessions in {{ $labels.region }} do not expire, because all of its earlier gateways are missing"
          runbook_url: docs/runbook.md#meridianconsulsessionsblocked

      - alert: MeridianZooKeeperConnectionsRejected
        expr: rate(meridian_zookeeper_handshakes_rejected_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "ZooKeeper clients cannot connect to {{ $labels.region }}/{{ $labels.node }}"
          runbook_url: docs/runbook.md#meridianzookeeperconnectionsrejected

      - alert: MeridianZooKeeperUnexpectedWrite
        expr: max by (installation) (increase(meridian_zookeeper_unexpected_writes_total[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Something other than a gateway changed ZooKeeper's keys"
          runbook_url: docs/runbook.md#meridianzookeeperunexpectedwrite

  - name: meridian-nodes
    rules:
      - alert: MeridianNodeDown
        expr: |
          up{job=~".*meridian.*"} == 0 unless on (instance)
          (last_over_time(meridian_build_info[1d]) and on (installation, region, node) meridian:machine_down)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook_url: docs/runbook.md#meridiannodedown

      - alert: MeridianNodeNotReady
        expr: meridian_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.region }}/{{ $labels.node }} is not ready"
          runbook_url: docs/runbook.md#not-ready

      - alert: MeridianReplicaStale
        expr: meridian_replica_staleness_seconds > 10
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The replica of {{ $labels.region }}/{{ $labels.node }} is more than 10 seconds old"
          runbook_url: docs/runbook.md#meridianreplicastale

      - alert: MeridianNodeDegraded
        expr: meridian_local_problems > 0 or (meridian_problems > 0 unless on (installation) meridian:machine_down)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.region }}/{{ $labels.node }} reports a problem"
          runbook_url: docs/runbook.md#meridiannodedegraded

      - alert: MeridianMemoryLow
        expr: meridian_replica_size_bytes / meridian_memory_limit_bytes > 0.4
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The keys take {{ $value | humanizePercentage }} of the memory of {{ $labels.region }}/{{ $labels.node }}"
          runbook_url: docs/runbook.md#memory-low

      - alert: MeridianDiskSlow
        expr: meridian_disk_sync_seconds > 0.1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "An fsync on {{ $labels.region }}/{{ $labels.node }} takes {{ $value | humanizeDuration }}"
          runbook_url: docs/runbook.md#disk-slow

      - alert: MeridianCertificateExpiring
        expr: meridian_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.region }}/{{ $labels.node }} expires within 14 days"
          runbook_url: docs/runbook.md#certificate-expiring

      - alert: MeridianTopologyRecordRejected
        expr: max by (installation, reason) (increase(meridian_topology_rejected_total[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Nodes ignored a topology record ({{ $labels.reason }})"
          runbook_url: docs/runbook.md#meridiantopologyrecordrejected

      - alert: MeridianAuditRecordsDropped
        expr: increase(meridian_audit_dropped_total[30m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The audit log of {{ $labels.region }}/{{ $labels.node }} lacks records"
          runbook_url: docs/runbook.md#audit-records-dropped

      - alert: MeridianArchiveBehind
        expr: max by (installation) (meridian_archive_lag_seconds) > 30 or max by (installation) (meridian_archive_window_seconds) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The newest writes cannot be restored from the archive"
          runbook_url: docs/runbook.md#archive-behind

      - alert: MeridianArchiveGap
        expr: time() - max by (installation) (meridian_archive_last_gap_timestamp_seconds) < 3600 or max by (installation) (meridian_archive_damaged) == 1
        for: 15s
        labels:
          severity: warning
        annotations:
          summary: "The archive has a new gap, has lost objects, or cannot be used"
          runbook_url: docs/runbook.md#archive-gap

      - alert: MeridianArchiveTestFailed
        expr: time() - max by (installation) (meridian_archive_tested_timestamp_seconds) > 2 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The archive's last test restore has failed, or is more than two days old"
          runbook_url: docs/runbook.md#archive-test-failed
