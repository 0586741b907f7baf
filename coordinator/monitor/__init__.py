"""The coordinator process: monitors the sites from three locations and triggers failover."""
