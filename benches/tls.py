#!/usr/bin/env python3
"""Measures what TLS between nodes costs."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "scripts"))

from measurements.tls import main

main()
