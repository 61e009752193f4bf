# shellcheck shell=bash
# `litefs doctor` says what the distance between the voters costs, with either durability.
litefs dev --dir cluster --durability quorum >out &
started 0
eventually grep '^Ready' out
eventually finds far-quorum litefs doctor
{ litefs doctor || true; } | grep -E 'a majority is [0-9]+ ms away, so a database does ([1-9]|10) commits'
litefs cluster durability async --json | grep '"durability": "async"'
eventually finds async-loss litefs doctor
