"""Kanboard's tasks, with its makers' settings in place of Debian's. Its admin adds the users."""

import re
from pathlib import Path

from litefs_tools.harness.install import debian, unpacked

from .application import PASSWORD, USERS, Application, Item, debian_version, text_of, write_start
from .browser import Browser, File

PACKAGES = """php-cli php-sqlite3 php-gd php-mbstring php-xml composer php-christianriesen-otp
    php-eluceo-ical php-gregwar-captcha php-matthiasmullie-minify php-parsedown php-pimple
    php-psr-log php-swiftmailer php-symfony-console php-symfony-event-dispatcher php-symfony-finder
    php-symfony-string"""


def path(controller: str, action: str, query: str = "") -> str:
    return f"/?controller={controller}Controller&action={action}{query}"


class Kanboard(Application):
    language = "PHP"
    first_path = path("Auth", "login")

    def install(self) -> None:
        debian(*PACKAGES.split())
        files = unpacked("sid", "kanboard")  # no release of Debian has it
        self.version, self.home = debian_version(files), files / "usr/share/kanboard"
        (self.home / "config.php").unlink(missing_ok=True)

    def create(self, project: Path) -> None:
        write_start(
            project,
            f"""
            export DATA_DIR="$LITEFS_DIR" DB_FILENAME="$DATABASE_PATH"
            exec php -S 127.0.0.1:$PORT -t {self.home}
            """,
        )

    def enter(self, browser: Browser, user: str, password: str) -> None:
        fields = {"username": user, "password": password}
        browser.submit(self.first_path, fields, path("Auth", "check")).find("logout")

    def open(self, browser: Browser) -> None:
        self.enter(browser, "admin", "admin")
        for user in USERS:
            fields = {"username": user, "password": PASSWORD, "confirmation": PASSWORD}
            fields["role"] = "app-manager"
            browser.submit(path("UserCreation", "show"), fields, path("UserCreation", "save"))

    def log_in(self, browser: Browser) -> None:
        self.enter(browser, browser.user, PASSWORD)
        form, save = path("ProjectCreation", "create"), path("ProjectCreation", "save")
        fields = {"name": browser.user, "identifier": "", "task_limit": "0"}
        page = browser.submit(form, fields, save)
        browser.place = page.find(r"project_id=(\d+)")

    def write(self, browser: Browser, name: str) -> Item:
        project = f"&project_id={browser.place}"
        form, save = path("TaskCreation", "show", project), path("TaskCreation", "save", project)
        column = browser.get(form).find(r'(?s)name="column_id".*?value="(\d+)"')
        fields = {"title": name, "description": text_of(name), "column_id": column}
        task = browser.submit(form, fields, save).find(rf"task_id=(\d+)[^>]*>{name}<")
        search = path("Search", "index", f"&search={name}")
        return Item(path("TaskView", "show", f"&task_id={task}"), f">{name}<", (search,))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        task = "&task_id=" + last.path.rpartition("=")[2]
        token = browser.get(path("TaskFile", "create", task)).find(r"csrf\W+(?:quot\W+)*(\w{32,})")
        browser.post_form(path("TaskFile", "save", task), {"csrf_token": token, "files[]": file})
        ids = re.findall(r"file_id=(\d+)", browser.get(last.path).body)
        return path("FileViewer", "download", f"{task}&file_id={max(map(int, ids), default=0)}")
