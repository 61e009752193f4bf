# shellcheck shell=bash
# The scene of state.sh, with a node that is one process among others.
# shellcheck source=/dev/null
launcher=launch . "$TOP/litefs/tests/it/manual/state.sh"
