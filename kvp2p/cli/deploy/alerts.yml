# Alert rules for kvp2p. They expect one job of Prometheus for each cluster, with a name that begins
# with kvp2p. `critical` needs a person now. `warning` can wait for the next working day.
# A job may also have only edges, as in a shop.
# The thresholds and waiting times are guesses: change them to fit your cluster.

groups:
  - name: kvp2p-cluster
    rules:
      # This also fires if no member answers any more. It does not fire in a job without members,
      # or if only Prometheus cannot reach the leader. It asks `takes_writes`, because a leader that
      # has lost its majority still reports `leads`. An election usually takes 2 to 4 s.
      - alert: Kvp2pNoLeader
        expr: |
          count by (job) (up{job=~"kvp2p.*"})
          and on (job) last_over_time(kvp2p_node_takes_writes[7d])
          unless on (job) kvp2p_node_takes_writes == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader that takes writes"
          description: >-
            Writes are refused. Nodes that run still answer reads. `kvp2p status` gives the
            reason: nodes are down, have no links, or have full disks.
            Only if a majority of the voters are lost for good, run
            `kvp2p leader force NODE`. If `status` finds no fault, Prometheus reaches no node:
            check its token and certificate.

      - alert: Kvp2pNoSpareVoter
        expr: |
          kvp2p_node_spare_voters == 0
          and kvp2p_node_voters > 2
          and kvp2p_node_leads == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Writes to {{ $labels.job }} stop if one more voter is lost"
          description: >-
            `kvp2p status` names the voter that is missing or cannot acknowledge writes. Start it,
            or check its link and its disk. If its machine is lost, add a
            new node, and remove the lost one with `kvp2p member remove NODE`. Do not restart
            other nodes meanwhile.

      - alert: Kvp2pLeaderChangesOften
        expr: max by (job) (changes(kvp2p_node_term[30m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} has changed more than 5 times in 30 minutes"
          description: >-
            Writes wait at each change. Look for restarts, a slow disk or lost links in the logs
            of the voters. On a slow network, raise `election_timeout_ms` on all nodes.

      - alert: Kvp2pDataDiffers
        expr: kvp2p_node_diverged == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} and a peer have the same writes, but other state hashes"
          description: >-
            One of the two stores is damaged. A node repairs itself when a majority of the members
            have equal data, and `kvp2p status` shows whether it can. If not, run
            `kvp2p scrub --dir DIR` on both machines, and replace the damaged node by a new one.

      - alert: Kvp2pNodeRunsTwice
        expr: max by (job) (kvp2p_node_copied_nodes) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Two machines run the same node of {{ $labels.job }}"
          description: >-
            A node directory was copied, or a backup was restored beside the original.
            `kvp2p status` names both addresses. Stop one of the two.

      - alert: Kvp2pEdgesStuck
        expr: max by (job) (kvp2p_cluster_copied_edges + kvp2p_cluster_edges_beyond_fork) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Edges of {{ $labels.job }} need an administrator"
          description: >-
            The directory of an edge was copied, or edges claim writes that the cluster lacks.
            `kvp2p status` names them, and says what to do.

      - alert: Kvp2pEdgesWithWrongKey
        expr: max by (job) (kvp2p_cluster_edges_with_wrong_key) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Edges of {{ $labels.job }} report an old or unknown signing key"
          description: >-
            A removed member may feed them false data. `kvp2p status` names them, and says what
            to do.

      # Silent edges cause no alert, because shops close at night.
      - alert: Kvp2pEdgesBehind
        expr: max by (job) (kvp2p_cluster_edges_staying_behind) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Edges of {{ $labels.job }} answer, but stay behind"
          description: >-
            `kvp2p edge list` shows which ones, and why. Most often a disk is full, or a line is
            too slow.

      # An edge that is cut off cannot report. Only its own metrics show its outbox then.
      - alert: Kvp2pQueuedWritesOld
        expr: |
          max by (job) (kvp2p_cluster_outbox_age_seconds) > 900
          or kvp2p_edge_outbox_age_seconds > 900
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Queued writes of {{ $labels.job }} have waited for over 15 minutes"
          description: >-
            They are on one disk only. `kvp2p edge list` shows the edges that have reported some,
            and `kvp2p status` at an edge says why they wait.

      # The gauges are 0 for a moment whenever one write passes.
      - alert: Kvp2pQueueWaits
        expr: |
          max by (job, reason) (max_over_time(kvp2p_cluster_blocked_outboxes[1m])) > 0
          or max_over_time(kvp2p_edge_outbox_blocked[1m]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Queued writes of {{ $labels.job }} wait because of {{ $labels.reason }}"
          description: >-
            All later writes of these edges wait, too. `kvp2p edge list` names the edges and the
            cause. At a member, raise the quota or the share, or undelete the namespace. The queues
            then go on by themselves. `kvp2p namespace delete ID --forever` rejects them instead.

      - alert: Kvp2pQueuedWritesFailed
        expr: |
          max by (job) (kvp2p_cluster_outbox_failed_writes) > 0
          or kvp2p_edge_outbox_failed_writes > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Queued writes of {{ $labels.job }} are rejected or unknown"
          description: >-
            `kvp2p edge list` shows the edges, each with its last reason. There, `kvp2p outbox list`
            shows the writes. Retry or drop them.

      - alert: Kvp2pOutboxAlmostFull
        expr: kvp2p_edge_outbox_bytes > 0.8 * kvp2p_edge_outbox_limit_bytes
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The outbox of {{ $labels.instance }} is almost full"
          description: >-
            At its limit, the edge queues no more writes. Repair its uplink, retry or drop its
            failed writes, or raise `outbox_bytes_max`.

      - alert: Kvp2pEpochsDiffer
        expr: max by (job) (kvp2p_node_other_epoch_peers) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nodes of {{ $labels.job }} are in different epochs, and exchange no data"
          description: >-
            Clients may see different data at different nodes. A node was forced to lead, or a
            backup was restored. `kvp2p status` says which node leads in which epoch. Bring the
            others back with `kvp2p leader rejoin NODE --with NODE`.

      - alert: Kvp2pJournalHasRows
        expr: kvp2p_node_journal_rows > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost writes when it changed its epoch"
          description: >-
            `kvp2p leader journal` lists them. Save them with `--export DIR`, then drop them with
            `--discard`. Export soon: later, deletes are forgotten, and more keys are conflicts.

      - alert: Kvp2pArchiveBehind
        # A member that is cut off knows neither the newest writes nor the newest uploads.
        expr: max by (job) (kvp2p_archive_age_seconds and kvp2p_node_takes_writes == 1) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.job }} lacks the writes of over a minute"
          description: >-
            If all machines are lost now, these writes are lost too. `kvp2p archive status` gives
            the reason: the bucket fails or is slow, or a large snapshot is still being uploaded.

      - alert: Kvp2pArchiveFails
        expr: max by (job) (kvp2p_archive_failing) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to the archive of {{ $labels.job }} fail"
          description: >-
            `kvp2p archive status` shows the error and the next step. Snapshots or retention may
            have stopped, even if new writes are uploaded.

      - alert: Kvp2pBucketWorkStuck
        expr: max by (job) (kvp2p_bucket_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A sweep, a copy or a move in the bucket of {{ $labels.job }} is stuck"
          description: >-
            `kvp2p bucket status` shows the error and the next step. Until then, unused objects are
            not removed, or values do not reach their new place.

      - alert: Kvp2pNotScraped
        expr: absent(up{job=~"kvp2p.*"}) or max by (job) (up{job=~"kvp2p.*"}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus knows or reaches no node of kvp2p
          description: >-
            Most other alerts cannot fire. Check that the name of the job begins with kvp2p, that
            the job finds its targets, and its token and certificate.

  - name: kvp2p-node
    rules:
      - alert: Kvp2pNodeDown
        expr: up{job=~"kvp2p.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: >-
            Start the node: it catches up by itself. If it runs, read its log, and the error on
            the page Targets of Prometheus.

      # The parts that are left out have alerts of their own.
      - alert: Kvp2pPartFails
        expr: |
          kvp2p_node_faults{
            part!~"ready|lag|disk_space|data|master_key|audit_log|values|outbox"
          } == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A part of {{ $labels.instance }} is stuck or unfinished"
          description: >-
            The label `part` names it: a silent process, a log that is not read, a disk that is
            slow or hangs, a program that is paused within a read, a repair, or an encryption.
            `kvp2p status` has the details, and says what to do.

      # A paused program fires Kvp2pPartFails. This is for one that runs, but never ends its read.
      - alert: Kvp2pReadGrowsStore
        expr: |
          kvp2p_node_oldest_read_seconds > 600
          and delta(kvp2p_node_store_bytes[10m]) > 64 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A long read makes the store of {{ $labels.instance }} grow"
          description: >-
            `kvp2p status` names the process. End it, unless it is a backup that will soon finish.
            `kvp2p compact --dir DIR` can shrink the file afterwards.

      - alert: Kvp2pNodeNotReady
        expr: kvp2p_node_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks data that its peers have"
          description: >-
            This is normal while a new node copies a large store. Otherwise, `kvp2p status` and
            `/readyz` of the node give the reason.

      - alert: Kvp2pNodeRefusesWrites
        expr: |
          kvp2p_node_takes_writes == 0
          and on (job) kvp2p_node_takes_writes == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, but other nodes take them"
          description: >-
            Most often, the node cannot reach the leader. `kvp2p status` gives the reason. Send
            writes to another node meanwhile.

      # Without a leader, all nodes lag. A job with only edges cannot know of a leader.
      - alert: Kvp2pNodeLags
        expr: |
          kvp2p_node_lag_seconds >= 10
          unless on (job) max by (job) (kvp2p_node_leads) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been behind the leader for 10 s or more"
          description: >-
            The node answers reads with old data. Check its disk, and its link to the leader, or
            the uplink of an edge. `kvp2p status` shows missing links.

      - alert: Kvp2pLinksMissing
        expr: max by (job) (kvp2p_node_missing_links) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Some nodes of {{ $labels.job }} lack a link that they need"
          description: >-
            `kvp2p status` names them. Start nodes that are down, and remove lost ones with
            `kvp2p member remove NODE`. Of two nodes, one must reach the mesh port of the other.

      - alert: Kvp2pLargeValuesMissing
        expr: |
          kvp2p_node_pending_values > 0
          and rate(kvp2p_node_pulled_chunks_total[5m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} waits for large values, and receives none"
          description: >-
            Readers of this node see the previous values. Check its disk and its links with
            `kvp2p status`, and start the nodes that are down.

      - alert: Kvp2pDiskFull
        expr: kvp2p_node_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            The node stores no new values. If a majority of the voters is full, puts are refused.
            Free some space, or enlarge the disk. The node continues by itself.

      # The forecast counts only when the store is larger than the free space. Otherwise a short
      # import into an empty disk would fire the alert.
      - alert: Kvp2pDiskAlmostFull
        expr: |
          kvp2p_node_disk_free_bytes < 1024 * 1024 * 1024
          or (
            predict_linear(kvp2p_node_disk_free_bytes[6h], 24 * 3600) < 0
            and kvp2p_node_disk_free_bytes < kvp2p_node_store_bytes
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has less than 1 GiB, or one day, left"
          description: >-
            Free some space, or enlarge the disk. Every node stores all data, so check the other
            nodes, too.

      - alert: Kvp2pCertificateExpires
        expr: kvp2p_node_certificate_expiry_timestamp_seconds - time() < 5 * 24 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in less than 5 days"
          description: >-
            If you have set `certificate_file`, replace this file. Otherwise the node has failed
            to renew its own certificate, and its log gives the reason.

      - alert: Kvp2pTokenExpires
        expr: |
          min by (job) (kvp2p_cluster_token_expiry_timestamp_seconds > 0) - time() < 7 * 24 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A token or a trust rule that may be in use expires in less than 7 days"
          description: >-
            `kvp2p status` names it. Give its programs a new token, and revoke the old one. Add a
            rule anew with a token that lives longer.

      - alert: Kvp2pMasterKeyLost
        expr: kvp2p_node_master_key_lost == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The master key of {{ $labels.instance }} is missing or has changed"
          description: >-
            Do not stop the node: it could not start again. Put the right key back. If the key is
            lost, add a new node while this one still runs.

      - alert: Kvp2pClockWrong
        expr: |
          abs(kvp2p_node_clock_skew_seconds) > 1
          or abs(kvp2p_node_leader_clock_ahead_seconds) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is more than 1 s off the cluster's clock"
          description: >-
            Values may expire at the wrong time. Check the time service of all machines.
            `kvp2p status` says whether the nodes must then be restarted.

      - alert: Kvp2pValuesUnavailable
        expr: increase(kvp2p_cache_failed_reads_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot fetch values that are not in its cache"
          description: >-
            Such reads get 503. The log of the node gives the reason. If the bucket answers, run
            `kvp2p scrub --dir DIR --bucket`: it lists the keys whose objects are missing or
            damaged.

      - alert: Kvp2pUploadsFail
        expr: increase(kvp2p_bucket_failed_uploads_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot store values in the bucket"
          description: >-
            Such writes get 503. The log of the node gives the reason: the bucket is gone, slow or
            full, or the credentials of this member are wrong.

      - alert: Kvp2pCacheDiskFails
        expr: increase(kvp2p_cache_disk_errors_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write to its cache"
          description: >-
            Reads still work, but more of them wait for a fetch. Check the disk, free some space,
            or lower `cache_bytes_max`.

      - alert: Kvp2pAuditLogFails
        expr: |
          kvp2p_audit_failing_processes > 0
          or increase(kvp2p_audit_dropped_lines_total[10m]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          description: >-
            Lines are lost, or changes are refused, as the setting `when_full` says. Rotate the
            file, or free some space. The log of the node gives the reason.

      - alert: Kvp2pProblemLogged
        expr: kvp2p_node_logged_problems > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has logged a warning or an error"
          description: >-
            The label `event` and `kvp2p status` name it, and the log of the node has the details.
            For damage, run `kvp2p scrub --dir DIR`. The alert ends an hour after the last such
            line.

      # Any stranger can cause 501 and 505, so they do not count.
      - alert: Kvp2pRequestsFail
        expr: |
          sum by (job, instance) (rate(kvp2p_gateway_requests_total{status=~"50[0347]"}[5m]))
          / sum by (job, instance) (rate(kvp2p_gateway_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers more than 5 % of its requests with 5xx"
          description: >-
            Run `kvp2p status`. 503 means that the node is not ready, busy or without a leader,
            504 that writes are not acknowledged in time, and 507 that a disk is full.

      - alert: Kvp2pWritesSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(kvp2p_gateway_write_duration_seconds_bucket[5m]))
          ) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than 1 % of the writes to {{ $labels.instance }} take over 1 s"
          description: >-
            This is normal for large values. Otherwise check the disks of the voters, and the
            links between them and this node.

      - alert: Kvp2pConnectionsRefused
        expr: rate(kvp2p_gateway_refused_connections_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses connections, because it has too many"
          description: >-
            Look for a client that does not close its connections. Otherwise raise `gateways`,
            or `connections_max` under `[http]`.
