"""The alarm exporter, and files for Prometheus, Alertmanager and Grafana (docs/monitoring.md)."""
