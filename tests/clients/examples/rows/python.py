"""The examples of the Python client, and the redis-py example of the Redis protocol."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable

from harness import postgres
from harness.host import WORK, Host
from harness.lab import Lab
from harness.row import Check, Freed, OnResume, Quote, Rival, Row, Violation, WithoutTrials
from harness.sources import ROOT, block, read, replace

README = "clients/python/README.md"
SERVICE = "clients/python/examples/service.py"
REDIS_SECTION = "docs/protocols/redis.md#Connect"

PAUSE_WARNING = Quote(
    README, "A process that is paused for longer than the TTL may resume its work beside the next holder"
)

#: Sends one request to the service, and exits with a failure unless the request has succeeded.
REQUEST_REPORT = """
trap : TERM
"$@" &
until curl --silent --output /dev/null "http://127.0.0.1:$PORT/openapi.json"; do sleep 0.2; done
curl --silent --show-error --fail -X POST "http://127.0.0.1:$PORT/reports/sales"
status=$?
kill $!
wait
exit $status
"""


def write_program(host: Host, name: str, code: str, replacements: dict[str, str]) -> None:
    """Writes an example that can use the client and the module `work`."""
    for placeholder, replacement in replacements.items():
        code = replace(code, placeholder, replacement)
    host.write(name, f"{code}\n".replace("\nfrom oarlock ", "\nimport work\nfrom oarlock ", 1))
    host.variables["PYTHONPATH"] = f"{ROOT}/clients/python/src:{WORK}"


def readme_program(
    heading: str, replacements: dict[str, str], containing: str = ""
) -> Callable[[Host], Awaitable[list[str]]]:
    """Runs one code block of the README."""

    async def command(host: Host) -> list[str]:
        write_program(host, "example.py", "\n" + block(f"{README}#{heading}", containing), replacements)
        return [sys.executable, "example.py"]

    return command


def uvicorn(host: Host) -> list[str]:
    """Returns the command line of one worker of the service."""
    return [sys.executable, "-m", "uvicorn", "service:app", "--port", str(host.port(8000))]


async def service_leader(host: Host) -> list[str]:
    """Runs the service, with the work as its background job."""
    job = {"ELECTION, clean_up_reports": "ELECTION, lambda lock: work.run_async(lock.token)"}
    write_program(host, "service.py", read(SERVICE), job)
    return uvicorn(host)


async def service_request(host: Host) -> list[str]:
    """Runs the service for one request, with the work as the report."""
    placeholder = "await asyncio.sleep(0.1)  # Build the report."
    write_program(host, "service.py", read(SERVICE), {placeholder: "await work.run_async(lock.token)"})
    host.variables["PORT"] = str(host.port(8000))
    return ["bash", "-c", REQUEST_REPORT, "bash", *uvicorn(host)]


async def create_ledger(lab: Lab) -> None:
    """Starts PostgreSQL with the table of the example, but without the fence."""
    await postgres.start(lab)
    await postgres.query(lab, "CREATE TABLE entries (id serial, amount bigint)")


async def ledger(host: Host) -> list[str]:
    """Runs the SQL example. Each amount that it posts is its fencing token."""
    replacements = {
        "dbname=ledger": postgres.url(host.lab),
        "(100, -40)": "work.steps(lock.token)",
        "wait=60": "wait=600",
    }
    return await readme_program("SQL databases", replacements)(host)


async def check_ledger(lab: Lab) -> None:
    """No entry may follow an entry of a later holder."""
    tokens = [int(token) for token in (await postgres.query(lab, "SELECT amount FROM entries ORDER BY id")).split()]
    if tokens != sorted(tokens):
        raise Violation(Check.STALE_WRITE, f"the entries have the tokens {tokens}")
    if lab.journal.entries() and not tokens:
        raise Violation(Check.FALSE_SUCCESS, "no entry was committed")


async def redis_py(host: Host) -> list[str]:
    """Runs the redis-py example against the load balancer."""
    lab = host.lab
    replacements = {
        "import redis\n": "import redis\nimport work\n",
        '"locks.example.com", port=7402': f'"127.0.0.1", port={lab.redis_port}',
        '"ca.crt"': f'"{lab.ca}"',
        'print("writing the report with fencing token", fencing_token)': "work.run(fencing_token)",
    }
    if lab.trial_name not in ("pause", "sigterm", "sigkill"):
        # The page requires work that ends within the timeout. These trials can take longer on a slow machine.
        replacements["timeout=30"] = "timeout=900"
    write_program(host, "example.py", block(REDIS_SECTION, "import redis"), replacements)
    host.variables["OARLOCK_ACCESS_TOKEN"] = str(lab.access_token)
    return [sys.executable, "example.py"]


ROWS = [
    Row(
        name="python-first-lock",
        sources=(f"{README}#Your first lock",),
        command=readme_program(
            "Your first lock", {'print("writing the report with fencing token", lock.token)': "work.run(lock.token)"}
        ),
        lock="reports/daily",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        on_resume=OnResume.FAILS_AFTERWARDS,
        after_sigterm=Freed.BY_EXPIRY,
    ),
    Row(
        name="python-steps",
        sources=(f"{README}#When a lock is lost",),
        command=readme_program(
            "When a lock is lost",
            {
                "range(3)": "work.until_done()",
                'print("writing page", page, "with fencing token", lock.token)': "work.step(lock.token)",
            },
        ),
        lock="reports/monthly",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        after_sigterm=Freed.BY_EXPIRY,
    ),
    Row(
        name="python-asyncio",
        sources=(f"{README}#asyncio",),
        command=readme_program(
            "asyncio",
            {"await asyncio.sleep(0.1)  # Do the work.": "await work.run_async(lock.token)", "wait=60": "wait=600"},
        ),
        lock="imports/active",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
    ),
    Row(
        name="python-election",
        sources=(f"{README}#Leader election",),
        command=readme_program(
            "Leader election",
            {
                'print("scheduling with fencing token", leadership.token)': "work.step(leadership.token)",
                ".wait(1)": ".wait(0.01)",
            },
            containing="campaign",
        ),
        lock="scheduler/leader",
        ttl_s=15,
        pause_warning=PAUSE_WARNING,
        is_service=True,
    ),
    Row(
        name="python-once",
        sources=(f"{README}#Scheduled jobs",),
        command=readme_program(
            "Scheduled jobs",
            # With the period of the page, a trial would sometimes reach the next tick.
            {'print("cleaning up with fencing token", lock.token)': "work.run(lock.token)", ", 600,": ", 366 * 86400,"},
        ),
        lock="cleanup/sessions",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=Rival.SKIPS_TICK,
        skip_message="another machine ran it",
        on_resume=OnResume.FAILS_AFTERWARDS,
        after_sigterm=Freed.BY_EXPIRY,
    ),
    Row(
        name="python-named-holder",
        sources=(f"{README}#Named holders",),
        command=readme_program(
            "Named holders",
            {'print("deploying with fencing token", lock.token)': "work.run(lock.token)", "ttl=900": "ttl=15"},
        ),
        lock="rollout/site",
        # The holder's TTL starts when the lease of the block has expired.
        ttl_s=30 + 15,
        pause_warning=PAUSE_WARNING,
        on_resume=OnResume.FAILS_AFTERWARDS,
        after_sigterm=Freed.BY_EXPIRY,
    ),
    Row(
        name="python-sql",
        sources=(f"{README}#SQL databases",),
        command=ledger,
        lock="ledger",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        set_up=create_ledger,
        check_resource=check_ledger,
        needs=postgres.NEEDS,
    ),
    Row(
        name="python-service",
        sources=(SERVICE,),
        command=service_leader,
        lock="report-service/leader",
        ttl_s=15,
        pause_warning=PAUSE_WARNING,
        is_service=True,
    ),
    Row(
        name="python-service-request",
        sources=(SERVICE,),
        command=service_request,
        lock="report-service/reports/sales",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        sigterm_to_group=True,
        finishes_after_sigterm=True,
        needs=("curl",),
    ),
    Row(
        name="redis-py",
        sources=(REDIS_SECTION,),
        command=redis_py,
        lock="redis/0/reports",
        ttl_s=30,
        pause_warning=Quote("docs/protocols/redis.md", "or is paused for that long, continues beside the next holder"),
        is_renewed=False,
        rival=Rival.POLLS,
        on_resume=OnResume.FAILS_AFTERWARDS,
        after_sigterm=Freed.BY_EXPIRY,
        uses_balancer=True,
    ),
]

WITHOUT_TRIALS = [
    WithoutTrials(f"{README}#Lock options", "It lists options, and acquires none of its lock objects."),
    WithoutTrials(f"{README}#Testing your application", "It is a unit test, which tests/clients/hosts runs."),
]
