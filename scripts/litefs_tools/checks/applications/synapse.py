"""Matrix Synapse by its API. It does not federate."""

import json
import time
from pathlib import Path
from urllib.parse import quote

from litefs_tools.harness.install import pip

from .application import PASSWORD, SECRET, Application, Item, text_of, write_start
from .browser import HOST, Browser, File

API = "/_matrix/client/v3"
OFTEN = {"per_second": 100, "burst_count": 100}
CONFIG = {
    "server_name": HOST,
    "signing_key": f"ed25519 a_key {'A' * 43}",
    "macaroon_secret_key": SECRET,
    "enable_registration": True,
    "enable_registration_without_verification": True,
    "rc_message": OFTEN,
    "rc_registration": OFTEN,
    "report_stats": False,
    "trusted_key_servers": [],
    "federation_domain_whitelist": [],
}


class Synapse(Application):
    language, version = "Python", "1.163.2"
    lines = ("--if-primary",)  # it keeps caches and the next ids in memory
    first_path = "/health"

    def install(self) -> None:
        self.bin = pip("synapse", f"matrix-synapse=={self.version}")

    def create(self, project: Path) -> None:
        (project / "homeserver.yaml").write_text(json.dumps(CONFIG))
        write_start(
            project,
            f"""
            cat >$LITEFS_REGION.yaml <<END
            database: {{name: sqlite3, args: {{database: "$DATABASE_PATH"}}}}
            media_store_path: $LITEFS_DIR/media_store
            listeners:
            - {{type: http, bind_addresses: [127.0.0.1], port: $PORT, resources: [names: [client]]}}
            END
            exec {self.bin}/synapse_homeserver -c homeserver.yaml -c $LITEFS_REGION.yaml
            """,
        )

    def sign_up(self, browser: Browser) -> None:
        user = {"username": browser.user, "password": PASSWORD, "auth": {"type": "m.login.dummy"}}
        browser.post_json(f"{API}/register", user)

    def log_in(self, browser: Browser) -> None:
        login = {"type": "m.login.password", "user": browser.user, "password": PASSWORD}
        token = browser.post_json(f"{API}/login", login).json()["access_token"]
        browser.headers["Authorization"] = f"Bearer {token}"
        room = browser.post_json(f"{API}/createRoom", {}).json()["room_id"]
        browser.place = f"{API}/rooms/{quote(room)}"

    def show_trap(self, far: Browser, near: Browser) -> None:
        """Logs out. Replicas keep the token in memory."""
        near.headers["Authorization"] = far.headers["Authorization"]

        def visit(count: int) -> None:
            for _ in range(count):
                time.sleep(0.5)
                for browser in (far, near):
                    browser.exchange("GET", f"{API}/account/whoami", None, "")

        visit(60)  # Until the page is local, the primary serves it.
        far.post_json(f"{API}/logout", {})
        visit(24)

    def write(self, browser: Browser, name: str) -> Item:
        message = {"msgtype": "m.text", "body": text_of(name)}
        event = browser.post_json(f"{browser.place}/send/m.room.message", message).json()
        return Item(f"{browser.place}/event/{quote(event['event_id'])}", text_of(name))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        stored = browser.send("POST", "/_matrix/media/v3/upload", file.content, "image/png").json()
        return "/_matrix/client/v1/media/download/" + str(stored["content_uri"]).removeprefix(
            "mxc://"
        )
