# Lets Prometheus scrape a cluster of three nodes, and evaluate the alerts. Put beside this file:
#
#     kvp2p deploy alerts.yml > alerts.yml
#     (umask 077; kvp2p token create prometheus --permission metrics > kvp2p.token)
#     kvp2p cluster ca > kvp2p-ca.pem

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # One job for each cluster. The alerts expect that its name begins with kvp2p.
  - job_name: kvp2p
    scheme: https
    tls_config:
      ca_file: kvp2p-ca.pem
    authorization:
      credentials_file: kvp2p.token
    static_configs:
      # The data port of every node. For kubernetes.yaml in the namespace NS, the first one is
      # kvp2p-0.kvp2p-nodes.NS.svc:8787.
      - targets: ["10.0.0.1:8787", "10.0.0.2:8787", "10.0.0.3:8787"]
