"""`scripts/test`: builds once, runs the parts of the tests, and adds up their results.

| module | job |
|---|---|
| `cli` | the command line, and which parts run beside others |
| `parts` | what each part runs |
| `rust` | the build, and the Rust tests under nextest |
| `jobs` | runs a command, and keeps its output |
| `results` | reads the reports of commands, and prints their sum |
"""
