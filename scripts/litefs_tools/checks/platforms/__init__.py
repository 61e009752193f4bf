"""Runs the commands that `litefs init` prints, and those of the manual, on real platforms.

| module | job |
|---|---|
| `cli` | gives each platform a sandbox |
| `tools`, `engine`, `images` | installs the programs; serves Docker's API; builds the base image |
| `container_logs` | keeps the output of replaced containers |
| `project`, `visitor`, `scenario` | the application; its visitor; the steps and what must hold |
| `compose`, `kubernetes` | what a user does on each platform |
| `control_plane`, `worker` | the servers of Kubernetes |
| `engine_only` | `dev` and `init` for a user who has only a container engine |
| `quick_start` | the commands of the quick start |
"""
