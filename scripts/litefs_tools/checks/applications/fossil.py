"""Fossil's wiki. Each request is a process. Its sign-up has a captcha, so the owner adds users."""

from pathlib import Path

from litefs_tools.harness.install import debian, run

from .application import FIRST_DATABASE, PASSWORD, USERS, Application, Item, text_of, write_start
from .browser import Browser


class Fossil(Application):
    language = "C"
    first_path = "/login"

    def install(self) -> None:
        debian("fossil")
        self.version = run("fossil", "version").split()[4]

    def create(self, project: Path) -> None:
        fossil = ("env", f"FOSSIL_HOME={project}", "USER=owner", "fossil")
        repository = project / FIRST_DATABASE
        run(*fossil, "init", repository)
        run(*fossil, "user", "capabilities", "nobody", "", "-R", repository)
        for user in USERS:
            run(*fossil, "user", "new", user, user, PASSWORD, "-R", repository)
            run(*fossil, "user", "capabilities", user, "fhjko", "-R", repository)
        write_start(
            project,
            """
            export FOSSIL_HOME="$PWD"
            exec fossil server --nojail --localhost --port $PORT "$DATABASE_PATH"
            """,
        )

    def log_in(self, browser: Browser) -> None:
        browser.submit("/login", {"u": browser.user, "p": PASSWORD, "in": "Login"})

    def write(self, browser: Browser, name: str) -> Item:
        browser.get(f"/wikiedit?name={name}")
        fields = {"page": name, "content": text_of(name), "mimetype": "text/plain", "isnew": "1"}
        browser.post_form("/wikiajax/save", fields).find(f'"name": "{name}"')
        return Item(f"/wiki?name={name}", text_of(name))
