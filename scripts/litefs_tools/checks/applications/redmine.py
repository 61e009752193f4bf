"""Redmine's issues, on Puma and Debian's Rails."""

from pathlib import Path

from litefs_tools.harness.install import debian, run, unpacked

from .application import (
    FIRST_DATABASE,
    PASSWORD,
    SECRET,
    Application,
    Item,
    debian_version,
    text_of,
    write_start,
)
from .browser import Browser, File

GEMS = """actionpack-action-caching actionpack-xml-parser addressable bundler coderay commonmarker
    html-pipeline jquery-rails mini-magick mocha net-ldap rails rails-observers rbpdf redcarpet
    request-store rmagick roadie-rails rotp rouge rqrcode sanitize sqlite3 task-list zip"""
# As in Debian's template, there is no busy timeout.
DATABASE = 'production: {adapter: sqlite3, database: "<%= ENV["DATABASE_PATH"] %>"}\n'
FILES = 'default: {attachments_storage_path: "<%= ENV["LITEFS_DIR"] %>/files"}\n'
SEED = """
Redmine::DefaultData::Loader.load("en")
Setting.self_registration = "3"
Setting.login_required = "1"
Project.create!(name: "Notes", identifier: "notes", is_public: true)
"""


class Redmine(Application):
    language = "Ruby"
    first_path = "/login"

    def install(self) -> None:
        debian("puma", *(f"ruby-{gem}" for gem in GEMS.split()))
        files = unpacked("bookworm", "redmine")
        self.version, self.home = debian_version(files), files / "usr/share/redmine"

    def create(self, project: Path) -> None:
        for link in ("Gemfile.lock", "config/database.yml"):  # they lead to /var and /etc
            (self.home / link).unlink(missing_ok=True)
        (self.home / "Gemfile.local").write_text('gem "puma"\ngem "sqlite3"\n')
        for config in (self.home / "config", self.home / "instances/default/config"):
            config.mkdir(parents=True, exist_ok=True)
            (config / "database.yml").write_text(DATABASE)
            (config / "configuration.yml").write_text(FILES)
        env = {"RAILS_ENV": "production", "SECRET_KEY_BASE": SECRET, "LITEFS_DIR": str(project)}
        env["DATABASE_PATH"] = str(project / FIRST_DATABASE)
        for words in (["db:migrate"], ["runner", SEED]):
            run("/usr/bin/ruby", "bin/rails", *words, cwd=self.home, env=env)
        write_start(
            project,
            f"""
            export RAILS_ENV=production RAILS_LOG_TO_STDOUT=1 SECRET_KEY_BASE={SECRET}
            exec /usr/bin/puma --dir {self.home} --bind tcp://127.0.0.1:$PORT
            """,
        )

    def sign_up(self, browser: Browser) -> None:
        user = dict.fromkeys(("login", "firstname", "lastname"), browser.user)
        user |= dict.fromkeys(("password", "password_confirmation"), PASSWORD)
        user["mail"] = f"{browser.user}@example.com"
        fields = {f"user[{key}]": value for key, value in user.items()}
        browser.submit("/account/register", fields).find("/logout")
        browser.cookies.clear()

    def log_in(self, browser: Browser) -> None:
        browser.submit("/login", {"username": browser.user, "password": PASSWORD}).find("/logout")

    def write(self, browser: Browser, name: str) -> Item:
        fields = {"issue[subject]": name, "issue[description]": text_of(name)}
        page = browser.submit("/projects/notes/issues/new", fields, "/projects/notes/issues")
        page.find("flash_notice")
        return Item(page.path, text_of(name))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        fields: dict[str, str | File] = {"issue[subject]": file.name, "attachments[1][file]": file}
        page = browser.submit("/projects/notes/issues/new", fields, "/projects/notes/issues")
        return page.find(rf"/attachments/download/\d+/{file.name}")
