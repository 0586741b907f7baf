"""Collects a time range of a cluster into one archive and one timeline (docs/incidents.md).

| module | job |
|---|---|
| `collect` | runs every source in parallel under one deadline, and records what is missing |
| `hosts`, `host_reader` | read a host over SSH; `host_reader` is the part that runs there |
| `local` | reads the logs and settings of a local cluster |
| `live` | reads status, events and metrics from the running processes |
| `log_lines`, `log_buffer` | parse log lines, and keep a bounded number of them |
| `timeline` | merges entries, and finds the key moments and recoveries |
| `redaction`, `known_secrets` | remove secrets from text |
| `archive`, `page`, `scan` | write the archive and the HTML page, and search them for secrets |

`host_reader`, `log_buffer` and `known_secrets` are sent to each host, which may have an older
package. They import only the standard library and each other.
"""
