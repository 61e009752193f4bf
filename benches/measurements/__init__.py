"""The measurements of docs/reference/benchmarks.md. `scripts/bench` runs them.

| module | job |
|---|---|
| `speed`, `peers`, `growth`, `small`, `requests`, `regions`, `instructions` | one part each |
| `backup_rows` | the part `backups`; it uses the S3 server and the relay of scripts/backups |
| `backup_restore`, `backup_writer`, `backup_requests`, `backup_nodes` | its rows; their helpers |
| `options` | the command line |
| `directories`, `systems` | the contenders of `speed` and `requests`; those of `peers` |
| `nodes` | starts litefs nodes and clusters, also for scripts/ |
| `dev`, `checks` | for scripts/: drives `litefs dev`; runs and counts checks |
| `commands` | runs a command to its end |
| `distance`, `sites`, `outages` | for `regions`: the network, nodes on it, and their faults |
| `sqlbench` | runs one workload of benches/sqlbench.c |
| `processes`, `programs` | starts and ends processes; finds and compiles programs |
| `install` | installs the programs of others, for the checks in scripts/ |
| `report` | Markdown |
"""
