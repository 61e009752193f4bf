"""An S3 server on this machine, for uploads."""

import contextlib
import subprocess
import urllib.request
from collections.abc import Iterator

from ..cluster import DIRECT, PATIENCE, free_port, get, wait_until
from ..install import pip

BUCKET, KEY, REGION = "uploads", "conformance", "us-east-1"
# Starts a command whose S3 client does not look for the machine's own credentials.
ISOLATED = (
    "env",
    "AWS_EC2_METADATA_DISABLED=true",
    "AWS_CONFIG_FILE=/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE=/dev/null",
    f"AWS_ACCESS_KEY_ID={KEY}",
    f"AWS_SECRET_ACCESS_KEY={KEY}",
    "no_proxy=127.0.0.1",
)


class S3:
    def __init__(self) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        # Gitea cannot read what moto 5.2 says about a bucket's versioning.
        moto = pip("moto", "moto[s3]==5.0.28", "flask", "flask-cors") / "moto_server"
        argv = [*ISOLATED, str(moto), "--host", "127.0.0.1", "--port", str(self.port)]
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                wait_until("moto listens", lambda: get(self.url))
                request = urllib.request.Request(f"{self.url}/{BUCKET}", method="PUT")
                urllib.request.build_opener(DIRECT).open(request, timeout=PATIENCE).close()
                yield
            finally:
                server.kill()
