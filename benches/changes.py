#!/usr/bin/env python3
"""Measures the feed of changes."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "scripts"))

from measurements.changes import main

main()
