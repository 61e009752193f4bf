"""The folders of the checkout, and the programs that `make` installs there."""

from pathlib import Path

TOP = Path(__file__).resolve().parents[3]
SCRIPTS = TOP / "scripts"
BENCHES = TOP / "benches"
TARGET = TOP / "target"
LITESTREAM = TARGET / "tools/bin/litestream"
