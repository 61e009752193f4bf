"""What the waits cost with a majority 95 ms away. A busy machine fails these checks."""

from statistics import median

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.errors import expect
from litefs_tools.harness.processes import seconds
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

from .cluster import Site
from .mails import Mail, calm
from .workers import Worker

SAMPLE_COUNT = 20
MIN_MAILS_A_SECOND = 8
MAX_REQUEST_MS = 115


def run_alone(site: Site, name: str | None) -> None:
    """Lets one worker run without a pause, and holds all others."""
    site.server.set_pace(lambda mail: 0 if mail.worker == name else LONG_PATIENCE)


def mail_rate(site: Site, worker: Worker) -> str:
    old_count = len(site.server.mails)
    run_alone(site, worker.name)

    def enough_mails() -> list[Mail] | None:
        mails = [mail for mail in site.server.mails[old_count:] if mail.worker == worker.name]
        return mails if len(mails) > SAMPLE_COUNT else None

    mails = wait_for(f"the mails of {worker.name}", enough_mails)
    rate = (len(mails) - 1) / (mails[-1].time - mails[0].time)
    figure = f"{rate:.1f} mails a second"
    expect(rate >= MIN_MAILS_A_SECOND, figure)
    return figure


def request_time(site: Site) -> str:
    run_alone(site, None)
    times = [seconds(lambda: site.visit(site.primary, "/", "POST")) for _ in range(SAMPLE_COUNT)]
    figure = f"median {1000 * median(times):.0f} ms, slowest {1000 * max(times):.0f} ms"
    expect(1000 * median(times) <= MAX_REQUEST_MS, figure)
    return figure


def check_figures(outcomes: Outcomes, site: Site) -> None:
    """Measures the request, and the first worker of each language."""
    with outcomes.check(f"three commits and no call take at most {MAX_REQUEST_MS} ms") as figures:
        figures.append(request_time(site))
    firsts = {tuple(worker.program): worker for worker in reversed(site.workers)}
    for worker in reversed(firsts.values()):
        name = f"{worker.name} alone sends at least {MIN_MAILS_A_SECOND} mails a second"
        with outcomes.check(name) as figures:
            figures.append(mail_rate(site, worker))
    site.server.set_pace(calm)
