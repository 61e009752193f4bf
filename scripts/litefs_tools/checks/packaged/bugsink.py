"""Bugsink with the user, the settings and the start of its makers' image.

That start migrates, and then runs the web server beside a worker. The worker takes events from a
queue in /tmp, which is outside the volume on purpose. Bugsink keeps no uploads in files.
"""

import json
import secrets
import time
import uuid

from litefs_tools.checks.applications.application import PASSWORD
from litefs_tools.checks.applications.browser import SITE, Browser
from litefs_tools.harness.commands import attempt
from litefs_tools.harness.install import pip
from litefs_tools.harness.waiting import wait_for

from .package import Package

VERSION = "2.6.2"
OWNER = "alice@example.org"
START = """monofy bugsink-show-version && bugsink-manage check --deploy --fail-level WARNING
    && bugsink-manage migrate snappea --database=snappea && bugsink-manage migrate
    && bugsink-manage prestart
    && gunicorn --config gunicorn.docker.conf.py --bind=0.0.0.0:$PORT --access-logfile - bugsink.wsgi
    ||| bugsink-runsnappea"""
SOURCE = "@TOOLS@/../lib/python3*/site-packages/bugsink"


class Bugsink(Package):
    versions, port = f"Bugsink {VERSION}", 8000
    first_path, notes_path = "/accounts/login/", "/issues/1/"
    dockerfile = f"""
        FROM localhost/base
        ENV PATH=@TOOLS@:$PATH PYTHONUNBUFFERED=1 PORT=8000
        WORKDIR /app
        RUN cp {SOURCE}/conf_templates/docker.py.template bugsink_conf.py
        RUN cp {SOURCE}/gunicorn.docker.conf.py .
        RUN echo bugsink:x:14237:14237::/home/bugsink:/bin/sh >>/etc/passwd
        RUN chmod 1777 /tmp && mkdir /data && chown 14237:14237 /data
        USER bugsink
        CMD {json.dumps(START.split())}
    """
    compose = f"""
        services:
          web:
            build: .
            restart: unless-stopped
            environment:
              SECRET_KEY: "{secrets.token_hex(32)}"
              CREATE_SUPERUSER: {OWNER}:{PASSWORD}
              PORT: 8000
              BASE_URL: {SITE}
              PHONEHOME: "false"
            volumes:
              - data:/data
            ports:
              - 8000:8000
        volumes:
          data:
    """

    def install(self) -> None:
        self.tools = pip("bugsink", f"bugsink=={VERSION}")
        # Containers cannot write bytecode there, and each start runs Python seven times.
        # A few files do not compile, and Bugsink does not import those.
        attempt(self.tools / "python", "-m", "compileall", "-q", self.tools.parent / "lib")

    def sign_up(self, browser: Browser) -> None:
        """The start has made the account. Its owner makes a team and a project."""
        self.log_in(browser)
        browser.submit("/teams/new/", {"name": "Team", "visibility": "1"})
        form = browser.get("/projects/new/")
        fields = {"name": "Notes", "visibility": "1", "retention_max_event_count": "1000"}
        for name in "team", "grouping_mechanism":
            fields[name] = form.find(rf'(?s)<select name="{name}".*?value="([^"]+)"')
        self.key = browser.submit(form.path, fields).find(r"http://(\w+)@")

    def log_in(self, browser: Browser) -> None:
        browser.submit(self.first_path, {"username": OWNER, "password": PASSWORD})

    def write(self, browser: Browser, text: str) -> None:
        """Reports an error as an SDK does, and waits until the worker has made an issue of it."""
        event_id = uuid.uuid4().hex
        event = {"event_id": event_id, "platform": "other", "timestamp": time.time()}
        lines = [{"event_id": event_id}, {"type": "event"}, event | {"message": text}]
        envelope = "\n".join(map(json.dumps, lines)).encode()
        path = f"/api/1/envelope/?sentry_key={self.key}"
        browser.send("POST", path, envelope, "application/x-sentry-envelope")
        wait_for(f"the issue {text!r}", lambda: text in browser.get(self.notes_path).body, pause=1)
