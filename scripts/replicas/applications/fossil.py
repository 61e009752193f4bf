"""Fossil: wiki pages and their attachments, all in the database. Each request is a process."""

from pathlib import Path

from ..cluster import Node
from ..install import debian, run
from .application import DATABASE, PASSWORD, USER, Application, Item, file_content
from .browser import File


class Fossil(Application):
    always_forward = ["/login"]
    page = ""  # the last wiki page that was written

    def install(self) -> None:
        debian("fossil")

    def configure(self, node: Node) -> None:
        """Fossil keeps its settings in the database."""

    def fossil(self, node: Node) -> list[str | Path]:
        return ["env", f"FOSSIL_HOME={node.home}", f"USER={USER}", "fossil"]

    def create(self, primary: Node) -> None:
        fossil, repository = self.fossil(primary), primary.mount / DATABASE
        run(*fossil, "init", "--admin-user", USER, repository)
        run(*fossil, "user", "password", USER, PASSWORD, "-R", repository)
        run(*fossil, "user", "capabilities", "nobody", "", "-R", repository)

    def server(self, node: Node) -> list[str | Path]:
        options = ("--nojail", "--localhost", "--port", str(node.program_port))
        return [*self.fossil(node), "server", *options, node.mount / DATABASE]

    def log_in(self) -> None:
        self.browser.submit("/login", {"u": USER, "p": PASSWORD, "in": "Login"})

    def write(self, name: str) -> Item:
        text = f"The text of {name}"
        fields = {"page": name, "content": text, "mimetype": "text/plain", "isnew": "1"}
        self.browser.submit(f"/wikiedit?name={name}", fields, action="/wikiajax/save")
        self.page = name
        return Item(f"/wiki?name={name}", text.encode())

    def upload(self, name: str) -> Item:
        file = File("f", f"{name}.zip", file_content(name))
        self.browser.submit(f"/attachadd?page={self.page}", {"ok": "Add Attachment"}, file)
        return Item(f"/attachdownload?page={self.page}&file={file.name}", file.content)
