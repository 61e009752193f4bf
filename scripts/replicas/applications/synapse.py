"""Matrix Synapse: messages and logins in the database, media in S3. It does not federate."""

import json
from pathlib import Path
from urllib.parse import quote

from ..cluster import Node
from ..install import pip
from . import s3
from .application import DATABASE, PASSWORD, SECRET, USER, Application, Item, file_content

API = "/_matrix/client/v3"


class Synapse(Application):
    uses_s3 = True
    if_primary = True

    def install(self) -> None:
        self.bin = pip("synapse", "matrix-synapse==1.163.2", "synapse-s3-storage-provider==1.7.0")

    def configure(self, node: Node) -> None:
        listener = {
            "type": "http",
            "bind_addresses": ["127.0.0.1"],
            "port": node.program_port,
            "x_forwarded": True,
            "resources": [{"names": ["client"]}],
        }
        storage = {
            "module": "s3_storage_provider.S3StorageProviderBackend",
            "store_local": True,
            "store_synchronous": True,
            "config": {"bucket": s3.BUCKET, "endpoint_url": self.s3.url, "region_name": s3.REGION},
        }
        config = {
            "server_name": "app.localhost",
            "listeners": [listener],
            "database": {"name": "sqlite3", "args": {"database": str(node.mount / DATABASE)}},
            "media_storage_providers": [storage],
            "signing_key": f"ed25519 a_key {'A' * 43}",
            "macaroon_secret_key": SECRET,
            "enable_registration": True,
            "enable_registration_without_verification": True,
            "rc_message": {"per_second": 100, "burst_count": 100},
            "report_stats": False,
            "trusted_key_servers": [],
            "federation_domain_whitelist": [],
        }
        (node.home / "homeserver.yaml").write_text(json.dumps(config))

    def create(self, primary: Node) -> None:
        """Synapse creates its database when it starts."""

    def server(self, node: Node) -> list[str | Path]:
        return [*s3.ISOLATED, self.bin / "synapse_homeserver", "-c", "homeserver.yaml"]

    def log_in(self) -> None:
        post = self.browser.post_json
        auth = {"type": "m.login.dummy"}
        post(f"{API}/register", {"username": USER, "password": PASSWORD, "auth": auth})
        login = post(
            f"{API}/login", {"type": "m.login.password", "user": USER, "password": PASSWORD}
        )
        self.browser.headers["Authorization"] = f"Bearer {login['access_token']}"
        self.room = f"{API}/rooms/{quote(post(f'{API}/createRoom', {})['room_id'])}"

    def write(self, name: str) -> Item:
        message = {"msgtype": "m.text", "body": name}
        event = self.browser.post_json(f"{self.room}/send/m.room.message", message)["event_id"]
        return Item(f"{self.room}/event/{quote(event)}", name.encode())

    def upload(self, name: str) -> Item:
        content = file_content(name)
        answer = self.browser.send("/_matrix/media/v3/upload", content, "application/zip")
        media = answer.json()["content_uri"].removeprefix("mxc://")
        return Item(f"/_matrix/client/v1/media/download/{media}", content)
