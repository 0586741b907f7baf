"""What every process needs: settings, addresses, clocks, logs, files and installed paths."""
