"""The measurements of docs/benchmarks.md. `scripts/bench` runs them.

| module | job |
|---|---|
| `speed`, `peers`, `growth`, `requests`, `instructions` | one part each, which prints its tables |
| `options` | the command line |
| `directories`, `systems` | the contenders of `speed` and `requests`; those of `peers` |
| `nodes` | starts litefs nodes and clusters |
| `sqlbench` | runs one workload of benches/sqlbench.c |
| `processes`, `programs` | starts and ends processes; finds and compiles programs |
| `report` | Markdown |
"""
