"""MediaWiki as its installer sets it up: one database for the wiki, three for caches and jobs."""

from pathlib import Path

from litefs_tools.harness.install import debian, run, unpacked

from .application import PASSWORD, Application, Item, debian_version, text_of, write_start
from .browser import SITE, Browser, File


class MediaWiki(Application):
    language = "PHP"
    database = "wiki.sqlite"
    setup = "cp data/*.sqlite {dir}"
    first_path = "/index.php?title=Special:UserLogin"

    def install(self) -> None:
        debian("php-cli", "php-sqlite3", "php-gd", "php-intl", "php-mbstring", "php-xml")
        files = unpacked("bookworm", "mediawiki", "mediawiki-classes")
        self.version, self.home = debian_version(files), files / "usr/share/mediawiki"

    def create(self, project: Path) -> None:
        options = ["--dbtype=sqlite", "--dbname=wiki", f"--dbpath={project}/data"]
        options += [f"--confpath={project}", f"--server={SITE}", "--scriptpath="]
        run(
            "php",
            self.home / "maintenance/install.php",
            *options,
            "--pass",
            PASSWORD,
            "Notes",
            "Owner",
        )
        settings = project / "LocalSettings.php"
        text = settings.read_text()
        for quote in "\"'":
            text = text.replace(f"{quote}{project}/data{quote}", "getenv('LITEFS_DIR')")
        more = "$wgPingback = false;\n$wgGroupPermissions['*']['edit'] = false;\n"
        more += "$wgEnableUploads = true;\n$wgUploadPath = '/img_auth.php';\n"
        more += "$wgUploadDirectory = getenv('LITEFS_DIR') . '/images';\n"
        more += "$wgUseImageMagick = false;\n"
        settings.write_text(text + more)
        write_start(
            project,
            f"""
            export MW_CONFIG_FILE="$PWD/LocalSettings.php"
            exec php -S 127.0.0.1:$PORT -t {self.home}
            """,
        )

    def sign_up(self, browser: Browser) -> None:
        fields = {"wpName": browser.user, "wpPassword": PASSWORD, "retype": PASSWORD}
        browser.submit("/index.php?title=Special:CreateAccount", fields).find("pt-logout")
        browser.cookies.clear()

    def log_in(self, browser: Browser) -> None:
        fields = {"wpName": browser.user, "wpPassword": PASSWORD}
        browser.submit(self.first_path, fields).find("pt-logout")

    def write(self, browser: Browser, name: str) -> Item:
        path = f"/index.php?title={name.title()}"
        fields = {"wpTextbox1": text_of(name), "wpSave": "1"}
        browser.submit(f"{path}&action=edit", fields, f"{path}&action=submit").find("ca-history")
        return Item(path, text_of(name))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        fields: dict[str, str | File] = {"wpUploadFile": file, "wpDestFile": file.name}
        page = browser.submit("/index.php?title=Special:Upload", fields | {"wpUpload": "1"})
        return page.find(rf"/img_auth.php/\w/\w\w/{file.name.capitalize()}")
