"""Rolling deploys of real frameworks in containers, for scripts/check-deploys."""
