"""The commands of the README, the introduction, the guides and the reference."""

from __future__ import annotations

import dataclasses
import re
import shlex
from pathlib import Path

from harness.host import WORK, Host
from harness.lab import Lab, build_once, run
from harness.row import Access, Command, Freed, OnResume, Quote, Rival, Row, WithoutTrials
from harness.sources import block, blocks_by_section, read, replace, shorten_ttl

PAUSE_WARNING = Quote("docs/concepts.md", "If a holder is paused for longer than its TTL")

REBOOT = "docs/reference/named-holders.md#Reboot one machine at a time"
ROLLBACK = "docs/reference/freezes.md#Roll back a release"


def typed(section: str, containing: str) -> Command:
    """Runs a line of a `console` block, with the work in place of the command that only prints."""

    async def command(_host: Host) -> list[str]:
        page, heading = section.split("#")
        lines = "".join(blocks_by_section(page)[heading]).splitlines()
        line = next(line for line in lines if line.startswith("$ ") and containing in line)
        options, _placeholder = line.removeprefix("$ ").split(" -- ", 1)
        if " deploy/" in options or "--once-per" in options:
            options = shorten_ttl(options)
        return ["bash", "-c", f"{options} -- work"]

    return command


def script(section: str, *placeholders: str) -> Command:
    """Runs the only code block of a section, whose placeholders are programs."""

    async def command(host: Host) -> list[str]:
        host.install_work(*placeholders)
        return ["bash", "-c", shorten_ttl(block(section))]

    return command


def demonstration(name: str, section: str, containing: str, lock: str, rival: Rival = Rival.EXITS) -> Row:
    """Returns the row of a command that a reader types to try oarlock."""
    return Row(
        name=name,
        sources=(section,),
        command=typed(section, containing),
        lock=lock,
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=rival,
        skip_message="the command did not run" if rival is Rival.SKIPS_TICK else None,
    )


async def freeze_for_rollback(lab: Lab) -> None:
    output = await lab.oarlock(*shlex.split(block(ROLLBACK).splitlines()[0])[1:])
    lab.values["freeze"] = re.findall(r"--under (\w+)", output)[0]


async def rollback(host: Host) -> list[str]:
    host.install_work("deploy.sh")
    return ["bash", "-c", replace(shorten_ttl(block(ROLLBACK)).splitlines()[1], "LEASE", host.lab.values["freeze"])]


async def reboot(host: Host) -> list[str]:
    """The work is the time from the reboot until the machine is healthy."""
    host.install_work("wait-until-healthy.sh")
    host.write("uname", f"#!/bin/sh\necho {host.name}\n")
    host.write("systemctl", f"#!/bin/sh\n{block(REBOOT, 'oarlock release')}")
    line = block(REBOOT, "oarlock acquire")
    # Nothing renews the lock, so only a holder that is meant to lose it gets a short TTL.
    must_expire = host.number == 1 and host.lab.trial_name in ("pause", "sigterm", "sigkill", "work-fails")
    return ["bash", "-c", replace(line, "--ttl 30m", "--ttl 40s") if must_expire else line]


async def with_sudo(host: Host) -> list[str]:
    host.install_work("deploy.sh")
    host.variables["OARLOCK_ACCESS_TOKEN"] = str(host.lab.access_token)
    # sudo has a PATH of its own, and removes the variables that the work needs.
    line = replace(shorten_ttl(block("docs/reference/run.md#Child processes")), " oarlock run", " ./oarlock run")
    return ["bash", "-c", replace(line, "--preserve-env=", "--preserve-env=TRIAL_COPY,TRIAL_JOURNAL,TRIAL_ORDER,")]


async def start_etcd(lab: Lab) -> None:
    port = lab.reserve_port()
    url, peer_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{lab.reserve_port()}"
    addresses = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
    await lab.serve("etcd", "--unsafe-no-fsync", *addresses, port=port, cwd=lab.directory)
    lab.values["etcd"] = url


async def inside_etcd_lock(host: Host) -> list[str]:
    host.install_work("deploy.sh")
    host.variables["ETCDCTL_ENDPOINTS"] = host.lab.values["etcd"]
    return ["bash", "-c", shorten_ttl(block("docs/guides/migration.md#Switch without an overlap"))]


async def hold_program(host: Host) -> list[str]:
    async def build(directory: Path) -> None:
        placeholder = 'System.out.println("writing the report with fencing token " + token);'
        code = replace(read("docs/recipes/hold/Hold.java"), placeholder, "Work.run(Long.toString(token));")
        (directory / "Hold.java").write_text(code)
        await run("javac", "--release", "11", "-d", directory, directory / "Hold.java", WORK / "Work.java")

    host.variables["NODE"] = host.lab.url
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", str(await build_once("hold", build)), "Hold"]


ROWS = [
    demonstration("readme", "README.md#oarlock", "deploying 42", "deploy/prod", Rival.QUEUES),
    demonstration("tour-hold", "docs/tour.md#Hold a lock", "Anna works", "report"),
    demonstration("tour-wait", "docs/tour.md#Wait in the queue", "Ben works", "report", Rival.QUEUES),
    demonstration("tour-lose", "docs/tour.md#Lose a lock", "sleep 600", "report"),
    demonstration("concepts", "docs/concepts.md#Lock", "echo", "shop/db"),
    demonstration("try-run", "docs/guides/run.md#Try it locally", "echo", "deploy/web", Rival.QUEUES),
    demonstration("try-cron", "docs/guides/cron.md#Try it locally", "echo", "nightly/report", Rival.SKIPS_TICK),
    demonstration("rerun-cron", "docs/guides/cron.md#Rerun the job by hand", "echo", "nightly/report"),
    dataclasses.replace(
        demonstration("override", "docs/guides/deployments.md#Deploy an urgent fix", "echo", "deploy/web"),
        rights=("acquire", "inspect", "force"),
    ),
    Row(
        name="migration-alone",
        sources=("docs/reference/freezes.md#Run a migration alone",),
        command=script("docs/reference/freezes.md#Run a migration alone", "migrate.sh"),
        lock="migration",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rights=("acquire:migration", "acquire:prod/", "inspect:prod/"),
    ),
    Row(
        name="rollback",
        sources=(ROLLBACK,),
        command=rollback,
        set_up=freeze_for_rollback,
        lock="prod/web",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
    ),
    Row(
        name="reboot",
        sources=(REBOOT,),
        command=reboot,
        lock="reboot",
        ttl_s=40,
        is_renewed=False,
        pause_warning=Quote("docs/reference/named-holders.md", "the next one reboots anyway"),
        on_resume=OnResume.DOES_NOT_NOTICE,
        after_sigterm=Freed.BY_EXPIRY,
        after_failure=Freed.BY_EXPIRY,
        sigterm_to_group=True,
    ),
    Row(
        name="sudo",
        sources=("docs/reference/run.md#Child processes",),
        command=with_sudo,
        needs=("sudo",),
        lock="deploy/prod",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
    ),
    Row(
        name="etcdctl",
        sources=("docs/guides/migration.md#Switch without an overlap",),
        command=inside_etcd_lock,
        set_up=start_etcd,
        needs=("etcd", "etcdctl"),
        lock="deploy/prod",
        ttl_s=30,
        pause_warning=PAUSE_WARNING,
        rival=Rival.POLLS,
        finishes_after_sigterm=True,
    ),
    Row(
        name="hold-java",
        sources=("docs/recipes/hold/Hold.java",),
        command=hold_program,
        needs=("java", "javac"),
        access=Access.OPEN,
        lock="reports/daily",
        ttl_s=30,
        on_resume=OnResume.STILL_HOLDS,
        after_sigterm=Freed.BY_EXPIRY,
        failover_warning=Quote("docs/guides/clients.md", "gives up when that node stops"),
    ),
]

WITHOUT_TRIALS = [
    WithoutTrials("README.md#Locks over HTTP", "shows two requests, with no work between them"),
    WithoutTrials("docs/guides/notifications.md#Set it up", "runs no work of the user; tests/it stops its instances"),
    WithoutTrials("docs/tour.md#Fence a stale writer", "imitates a stale write; the row `fenced-file` has the command"),
    WithoutTrials("docs/concepts.md#Lease", "acquires a lease to show it"),
    WithoutTrials("docs/concepts.md#Queue", "shows a wait that times out"),
    WithoutTrials("docs/concepts.md#Fencing token", "prints two tokens"),
    WithoutTrials("docs/reference/locks.md#Lock names", "shows a rejection"),
    WithoutTrials("docs/reference/locks.md#Sessions", "acquires two locks to show a session"),
    WithoutTrials("docs/guides/deployments.md#Freeze now", "shows a rejection"),
    WithoutTrials("docs/reference/named-holders.md#Reserve an environment for yourself", "a person does the work"),
    WithoutTrials("docs/reference/named-holders.md#Named holders", "shows the commands of the pipeline recipes"),
    WithoutTrials("docs/reference/freezes.md#Freezes", "shows a rejection"),
    WithoutTrials("docs/reference/lock-metrics.md#Metrics for locks", "runs a command to show its metric"),
    WithoutTrials("docs/reference/run.md#`oarlock run`", "prints a token; the row `try-run` has the command"),
    WithoutTrials("docs/reference/run.md#Failed and stopped commands", "shows a lock-delay"),
    WithoutTrials("docs/reference/run.md#Keep the lock after a failure", "shows a failure and its repair"),
    WithoutTrials("docs/reference/run.md#Scheduled jobs", "shows a skipped start; the row `try-cron` has the command"),
    WithoutTrials("docs/reference/run.md#Build order", "shows a rejection"),
    WithoutTrials("docs/reference/run.md#Nested commands", "shows that a nested command joins its parent"),
    WithoutTrials("docs/protocols/lockgate.md#lockgate and werf", "shows one request of a client"),
    WithoutTrials("docs/protocols/tracker.md#Tracker", "shows two requests, with no work between them"),
    WithoutTrials("docs/recipes/jobs/access.toml", "a configuration file, which tests/it applies"),
    WithoutTrials("docs/recipes/jobs/freezes.toml", "a configuration file, which tests/it applies"),
]
