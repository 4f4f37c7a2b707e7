# Scrapes every server and agent. Any server can list all targets. Name several so that discovery survives an outage;
# Prometheus drops the duplicates. For a plaintext cluster (--insecure), use http:// and remove tls_config.
# README.md explains how to create the certificate files.
rule_files: [rules.yaml]
scrape_configs:
- job_name: fairlead
  scrape_interval: 15s
  tls_config: &tls
    ca_file: fairlead-ca.pem
    cert_file: fairlead.pem
    key_file: fairlead.key
    server_name: server.fairlead.internal
  http_sd_configs:
  - {url: "https://10.0.0.11:7490/sd/prometheus", refresh_interval: 1m, tls_config: *tls}
  - {url: "https://10.0.0.12:7490/sd/prometheus", refresh_interval: 1m, tls_config: *tls}
  - {url: "https://10.0.0.13:7490/sd/prometheus", refresh_interval: 1m, tls_config: *tls}
  relabel_configs:
  - {source_labels: [__meta_fairlead_role], target_label: role}
  - {source_labels: [__meta_fairlead_node], target_label: node}
