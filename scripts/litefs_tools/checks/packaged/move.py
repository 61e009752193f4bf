"""Moves one application from its own Compose file to the nodes of `litefs init`."""

from collections.abc import Callable
from typing import Any

from litefs_tools.checks.rollouts.site import REGIONS, Containers
from litefs_tools.checks.starters.visits import Visitor
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.waiting import wait_for

from .package import Package

UNPRIVILEGED: dict[str, Any] = {"environment": {}, "devices": [], "cap_add": [], "security_opt": []}


class Move:
    """One visitor keeps one login through all steps. Each write reads all earlier ones back."""

    def __init__(self, app: Package, site: Containers) -> None:
        self.app, self.site, self.visitor = app, site, Visitor(app, app.port)

    def steps(self) -> list[Callable[[], str | None]]:
        return [
            self.works_without_litefs,
            self.init_needs_only_the_regions,
            self.the_first_deploy_keeps_the_old_data,
            self.a_write_through_a_replica_outlasts_the_kill_of_the_primary,
            self.the_second_deploy_keeps_everything,
        ]

    def works_without_litefs(self) -> str:
        site = self.site
        self.app.create()
        site.read_compose("compose.yml")
        # Each service gets a host of its own, and that with the ports gets the first.
        services = sorted(site.services.values(), key=lambda service: "ports" not in service)
        site.services = {
            host: UNPRIVILEGED | it for host, it in zip(REGIONS, services, strict=False)
        }
        image = self.build()
        for host in site.services:
            site.start_image(host, image, "without litefs")
        with site.network.inside(REGIONS[0]):
            self.visitor.await_page()
            if self.app.owner_command:
                site.engine.podman("exec", REGIONS[0], "sh", "-c", self.app.owner_command)
            self.visitor.sign_up()
            self.visitor.log_in()
            self.visitor.write("the old volume")
        return self.app.versions

    def init_needs_only_the_regions(self) -> None:
        self.site.init(f"--regions={','.join(REGIONS)}", "--image=localhost/base")

    def the_first_deploy_keeps_the_old_data(self) -> None:
        site, image = self.site, self.build()
        site.stop(*site.running)
        for node in site.nodes:
            site.start_image(node, image, "one")
        for node in site.nodes:
            site.await_health(node)
        self.visitor.browser.port = site.services[site.nodes[0]]["ports"][0]["target"]
        self.read_through_all()

    def a_write_through_a_replica_outlasts_the_kill_of_the_primary(self) -> None:
        site, primary = self.site, self.site.primary()
        replicas = [node for node in site.nodes if node != primary]
        for node in replicas:
            self.write(node, "a replica")
        site.engine.podman("kill", primary)
        site.stop(primary)
        wait_for("a new primary", site.primary, despite=Failure)
        for node in replicas:
            site.await_health(node)
        self.read_through_all()
        self.write(replicas[0], "the failover")
        site.start_image(primary, self.image, "one, after the kill")
        site.await_health(primary)

    def the_second_deploy_keeps_everything(self) -> None:
        site = self.site
        self.app.change()
        image = self.build()
        for node in site.nodes:
            site.stop(node)
            site.start_image(node, image, "two")
            site.await_health(node)
            self.write(node, "release two")
        self.read_through_all()

    def build(self) -> str:
        self.image = self.site.engine.build("localhost/shop", self.app.project, self.site.volumes)
        return self.image

    def write(self, node: str, occasion: str) -> None:
        with self.site.network.inside(node):
            self.visitor.write(f"{occasion} in {node}")

    def read_through_all(self) -> None:
        for node in self.site.running:
            with self.site.network.inside(node):
                self.visitor.read()
