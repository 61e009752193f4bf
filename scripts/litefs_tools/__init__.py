"""The Python behind the commands in scripts/. scripts/README.md says what is where."""
