"""Collects a time range of a cluster into one archive and one timeline (docs/incidents.md).

| module | job |
|---|---|
| `collect` | runs every source in parallel under one deadline, and records what is missing |
| `hosts`, `host_reader`, `host_journal` | read a host over SSH; the last two run there |
| `local` | reads the logs and settings of a local cluster |
| `live` | reads status, events and metrics from the running processes |
| `log_lines`, `log_buffer` | parse log lines, and keep a bounded number of them |
| `timeline` | merges entries, and finds the key moments and recoveries |
| `impact` | adds up the payment counts in the nodes' logs |
| `redaction`, `known_secrets` | remove secrets from text |
| `archive`, `page`, `scan` | write the archive and the HTML page, and search them for secrets |

`host_reader`, `host_journal`, `log_buffer` and `known_secrets` are sent to each host, which may
have an older package. They import only the standard library and each other.
"""
