"""What the check needs to know about a packaged application. Nothing in one mentions litefs."""

from litefs_tools.checks.starters.starter import Starter


class Package(Starter):
    """A project with only a Dockerfile and a Compose file. `port` is that of its container."""

    compose: str  # one service has ports; any others are its workers
    dockerignore = ""

    def create(self) -> None:
        self.add_docker_files()
        self.add("compose.yml", self.compose)

    def change(self) -> None:
        """The second release has the same program in a new image, and so needs no migration."""
        self.append("Dockerfile", "LABEL release=two\n")
