"""Finds Chromium, and has the flags that keep it on this machine."""

import importlib.util
import shutil

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
REBOUND = "rebound.example"  # a site's name that leads to the nodes
FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-proxy-server",
    f"--host-resolver-rules=MAP {REBOUND} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def why_no_browser() -> str | None:
    if CHROMIUM and importlib.util.find_spec("playwright"):
        return None
    return "Chromium or Playwright is missing; `make e2e PART=dashboard` installs them"
