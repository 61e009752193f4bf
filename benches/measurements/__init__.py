"""The measurements of docs/reference/benchmarks.md. `scripts/bench` runs them.

| module | job |
|---|---|
| `speed`, `peers`, `growth`, `small`, `requests`, `regions`, `instructions` | one part each |
| `backup_rows` | the part `backups` |
| `backup_restore`, `backup_writer`, `backup_requests`, `backup_nodes` | its rows; their helpers |
| `cli`, `options` | the list of all parts; the command line |
| `proxy`, `tls`, `changes`, `slow_failover` | one command each: see benches/README.md |
| `directories`, `systems` | the contenders of `speed` and `requests`; those of `peers` |
| `sites`, `outages` | for `regions`: nodes far apart, and their faults |
| `clients` | nodes with benches/busy-app.c, and their HTTP clients |
| `sqlbench` | runs one workload of benches/sqlbench.c |
"""
