# A scrape of three nodes, one job for each cluster. The rules take everything called marble_… and, for NodeDown, the job "marble".
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
- job_name: marble
  scheme: https
  tls_config: {ca_file: ca.pem}
  # Any token is good for metrics:
  # marble token tokens.toml prometheus --access read --table none > marble.token
  authorization: {credentials_file: marble.token}
  static_configs:
  - targets: ["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"]
