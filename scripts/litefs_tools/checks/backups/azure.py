"""A backup in Azure's Blob Storage, as its emulator Azurite serves it."""

import base64
import contextlib
import email.utils
import hmac
import json
import shutil
import urllib.request

from litefs_tools.harness.commands import run
from litefs_tools.harness.databases import Database, file_digest
from litefs_tools.harness.errors import Failure, Skip, expect
from litefs_tools.harness.install import TOOLS, npm
from litefs_tools.harness.nodes import HTTP
from litefs_tools.harness.paths import LITESTREAM
from litefs_tools.harness.processes import Process, free_port
from litefs_tools.harness.stores import AZURE_KEY, BUCKET

from .fixture import DB, BackupFixture, slow

ACCOUNT = "litefs"
SERVER = TOOLS / "azurite/node_modules/azurite/dist/src/blob/main.js"


def install() -> None:
    if shutil.which("npm"):
        with contextlib.suppress(Failure):  # the check is skipped then
            npm("azurite", "3.35.0")


def start_azurite(fixture: BackupFixture) -> str:
    """Returns the endpoint. The container exists."""
    port, home = free_port(), fixture.top / "azurite"
    home.mkdir()
    command = ["node", SERVER, "--disableTelemetry", "--skipApiVersionCheck", "--silent"]
    command += ["--blobHost", "127.0.0.1", "--blobPort", port, "--location", home]
    env = {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{AZURE_KEY}"}
    server = fixture.enter_context(Process(command, fixture.top / "azurite.log", env, home))
    server.wait_for("Azurite", lambda: "listens" in server.logged())
    endpoint = f"http://127.0.0.1:{port}/{ACCOUNT}"
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
    lines = ["PUT", *[""] * 11, *(f"{name}:{value}" for name, value in headers.items())]
    lines += [f"/{ACCOUNT}/{ACCOUNT}/{BUCKET}", "restype:container"]
    signature = hmac.digest(base64.b64decode(AZURE_KEY), "\n".join(lines).encode(), "sha256")
    headers["authorization"] = f"SharedKey {ACCOUNT}:{base64.b64encode(signature).decode()}"
    url = f"{endpoint}/{BUCKET}?restype=container"
    HTTP.open(urllib.request.Request(url, headers=headers, method="PUT")).close()
    return endpoint


@slow
def a_backup_in_azure_is_restored_by_litefs_and_litestream(fixture: BackupFixture) -> None:
    if not SERVER.exists() or not LITESTREAM.exists():
        raise Skip("this needs Litestream, and Azurite from npm")
    endpoint = start_azurite(fixture)
    fixture.url = fixture.direct_url = f"abs://{ACCOUNT}@{BUCKET}/app?endpoint={endpoint}"
    node, db = fixture.single(memory="32MiB")
    states = [db.insert(), db.insert()]
    node.cli("backup", "now")
    states.append(db.insert(5000, 4000))  # a snapshot in several blocks
    node.cli("backup", "now")
    for _ in range(40):  # enough uploads for a merge
        states.append(db.insert())
        node.cli("backup", "now")
    node.crash()
    node = fixture.start(fixture.cluster(backup={"restore": "if-empty"})).find_primary()
    states.append(Database(node, DB).insert())
    node.cli("backup", "now")
    node.cli("backup", "verify")
    for state in states[:4] + states[-2:]:
        expect(fixture.restore("--txid", state.txid) == state.key(), f"{state} differs")

    # Litestream takes an endpoint for Azure only from its configuration.
    replica = {"type": "abs", "bucket": BUCKET, "path": f"app/{DB}", "endpoint": endpoint}
    replica |= {"account-name": ACCOUNT, "account-key": AZURE_KEY}
    config, copy = fixture.top / "litestream.yml", fixture.top / "litestream.db"
    config.write_text(json.dumps({"dbs": [{"path": str(copy), "replica": replica}]}))
    run(LITESTREAM, "restore", "-config", config, copy)
    expect(file_digest(copy) == states[-1].digest, "Litestream restores another state")
