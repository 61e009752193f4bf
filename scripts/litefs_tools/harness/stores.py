"""Real object stores on loopback, and the environment that keeps their clients there.

    with stores.s3(directory) as store, Relay(store.port) as relay:
        url = stores.url(relay.port, "app")

Litestream's URL of one database is `litestream_url(url, name)`.
"""

import base64
import contextlib
import hashlib
import hmac
import http.client
import os
import re
import shutil
import time
import urllib.parse
from collections.abc import Iterator, Sequence
from pathlib import Path

from .errors import Failure
from .install import pip
from .paths import TOP
from .processes import Process, free_port
from .waiting import LONG_PATIENCE, wait_for

BUCKET, KEY, SECRET, REGION = "backups", "check-backup", "check-backup-secret", "us-east-1"
AZURE_KEY = base64.b64encode(SECRET.encode()).decode()
# A client without credentials would ask its cloud's metadata address for them.
ENVIRONMENT = {
    "AZURE_STORAGE_ACCOUNT_KEY": AZURE_KEY,
    "AWS_ACCESS_KEY_ID": KEY,
    "AWS_SECRET_ACCESS_KEY": SECRET,
    "AWS_REGION": REGION,
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
}


def isolate() -> None:
    """Replaces the cloud and proxy settings of this process, and so of all that it starts."""
    for name in list(os.environ):
        is_cloud = name.startswith(("AWS_", "AZURE_", "GOOGLE_", "LITESTREAM_", "RCLONE_"))
        if is_cloud or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ.update(ENVIRONMENT)


def find(program: str) -> str | None:
    return shutil.which(program, path=f"{TOP}/target/tools/stores/bin:{os.environ['PATH']}")


def url(port: int, path: str, bucket: str = BUCKET) -> str:
    return f"s3://{bucket}/{path}?endpoint=http://127.0.0.1:{port}"


def litestream_url(backup_url: str, db: str) -> str:
    place, mark, query = backup_url.partition("?")
    return f"{place}/{db}{mark}{query}"


class S3:
    """A small client, for looking at the files of a backup and for damaging them."""

    def __init__(self, port: int) -> None:
        self.port = port

    def request(self, method: str, key: str = "", body: bytes = b"", query: str = "") -> bytes:
        """The parameters in `query` must be sorted and encoded."""
        path = urllib.parse.quote(f"/{BUCKET}/{key}".rstrip("/"))
        headers = signed(method, f"127.0.0.1:{self.port}", path, query, body)
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, 60)) as server:
            server.request(method, f"{path}?{query}".rstrip("?"), body, headers)
            response = server.getresponse()
            if response.status >= 300:
                raise OSError(f"{method} {path}: {response.status} {response.read()[:300]!r}")
            return response.read()

    def keys(self, prefix: str) -> list[str]:
        found: list[str] = []
        while True:
            query = [
                ("list-type", "2"),
                ("prefix", prefix),
                *(("start-after", k) for k in found[-1:]),
            ]
            page = self.request("GET", query=urllib.parse.urlencode(query)).decode()
            found += re.findall("<Key>(.*?)</Key>", page)
            if "<IsTruncated>true" not in page:
                return found

    def is_writable(self) -> bool:
        with contextlib.suppress(OSError):
            self.request("PUT")
        with contextlib.suppress(OSError):
            # A new SeaweedFS takes one object, and then stalls for 15 s while it makes volumes.
            for _ in range(2):
                self.request("PUT", "ready", bytes(4096))
            return True
        return False


def signed(method: str, host: str, path: str, query: str, body: bytes) -> dict[str, str]:
    """Returns the headers of a request with Amazon's signature, version 4."""
    now, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body).hexdigest()
    headers = {"host": host, "x-amz-content-sha256": digest, "x-amz-date": now}
    names, lines = ";".join(headers), "".join(f"{n}:{v}\n" for n, v in headers.items())
    request = hashlib.sha256("\n".join([method, path, query, lines, names, digest]).encode())
    scope, key = f"{now[:8]}/{REGION}/s3/aws4_request", f"AWS4{SECRET}".encode()
    for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request.hexdigest()}"]:
        key = hmac.digest(key, part.encode(), "sha256")
    proof = f"Credential={KEY}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
    return headers | {"authorization": f"AWS4-HMAC-SHA256 {proof}"}


@contextlib.contextmanager
def s3(directory: Path) -> Iterator[S3]:
    """Runs SeaweedFS, or else moto. Both honour conditional writes. The bucket exists."""
    store = S3(free_port())
    directory.mkdir(parents=True, exist_ok=True)
    with _serving(store, directory, _command(store.port, directory)):
        yield store


def install() -> str:
    """Returns the S3 server. Installs moto if SeaweedFS is missing."""
    packages = ("moto[s3]==5.0.28", "flask", "flask-cors")
    return find("weed") or str(pip("moto", *packages) / "moto_server")


def _command(port: int, directory: Path) -> list[object]:
    if not (weed := find("weed")):
        return [install(), "--host", "127.0.0.1", "--port", port]
    others = "master.port volume.port filer.port".split()
    others += [f"{name}.grpc" for name in [*others, "s3.port"]]
    return [
        *(weed, "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
        *("-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=100"),
        *("-master.raftHashicorp", "-master.electionTimeout=1s", "-volume.minFreeSpace=0"),
        *("-s3", f"-s3.port={port}", "-s3.ip.bind=127.0.0.1", "-s3.port.iceberg=0"),
        *(f"-{name}.localSocket={directory}/{name}.sock" for name in ["filer", "s3"]),
        *(f"-{name}={free_port()}" for name in others),
    ]


@contextlib.contextmanager
def careless_s3(directory: Path) -> Iterator[S3]:
    """Runs `rclone serve s3`, which ignores conditional writes."""
    if not (rclone := find("rclone")):
        raise Failure("rclone is not installed")
    store = S3(free_port())
    (directory / "files" / BUCKET).mkdir(parents=True)
    options = ["--config=/dev/null", f"--addr=127.0.0.1:{store.port}", f"--auth-key={KEY},{SECRET}"]
    with _serving(store, directory, [rclone, "serve", "s3", *options, directory / "files"]):
        yield store


@contextlib.contextmanager
def _serving(store: S3, directory: Path, command: Sequence[object]) -> Iterator[None]:
    isolate()
    server = Process(command, directory / "server.log", None, directory)
    try:
        wait_for(
            "the S3 server",
            lambda: server.child.poll() is not None or store.is_writable(),
            LONG_PATIENCE,
            pause=0.1,
        )
        server.check_is_running()
        yield
    finally:
        server.child.kill()
        server.child.wait()
        # SeaweedFS has no option for the place of these sockets.
        for name, port in re.findall(r"-(\w+)\.port\.grpc=(\d+)", " ".join(map(str, command))):
            Path(f"/tmp/seaweedfs-{name}-grpc-{port}.sock").unlink(missing_ok=True)
