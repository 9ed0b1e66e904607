"""The configuration classes of the Java guide, in a Spring Boot application.

OARLOCK_JAVA_CLASSPATH names the jars of all the guide's dependencies. In a Spring Boot project that has
them, `mvn dependency:build-classpath` prints the value.
"""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

from harness.host import WORK, Host
from harness.lab import build_once, run
from harness.row import Freed, OnResume, Quote, Rival, Row
from harness.sources import block, replace

PAGE = "docs/guides/java.md"
CONNECT = f"{PAGE}#Connect"
SHEDLOCK = f"{PAGE}#Scheduled jobs with ShedLock"
SPRING_INTEGRATION = f"{PAGE}#General locks with Spring Integration"
REDISSON = f"{PAGE}#General locks with Redisson"

PACKAGE = "com.example.shop"
PLACEHOLDER = "// Your work."
LIBRARIES = os.environ.get("OARLOCK_JAVA_CLASSPATH", "")
#: These options shorten the start of a JVM on a small machine.
JVM_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto")


def shedlock_class(cron: str) -> str:
    """Returns the ShedLock class with the shortest durations that it accepts, and another schedule."""
    code = replace(block(SHEDLOCK, "class "), PLACEHOLDER, 'TrialApplication.work("-");')
    code = replace(replace(code, '"2h"', '"30s"'), '"5m"', '"1s"')
    return replace(code, "0 0 3 * * *", cron)


def fenced_class(section: str) -> str:
    """Returns a class that passes its fencing token to the work."""
    return replace(block(section, "class "), PLACEHOLDER, "TrialApplication.work(fencingToken.toString());")


async def compile_application(classes: list[str], directory: Path) -> None:
    """Compiles classes of the guide together with the application and the work."""
    work = f"package {PACKAGE};\n" + (WORK / "Work.java").read_text()
    for code in [*classes, work, (WORK / "TrialApplication.java").read_text()]:
        (name,) = re.findall(r"(?m)^public class (\w+)", code)
        (directory / f"{name}.java").write_text(code)
    options = [f"-J{option}" for option in JVM_OPTIONS]
    await run("javac", *options, "-proc:none", "-cp", LIBRARIES, "-d", directory, *directory.glob("*.java"))


def application(classes: Callable[[], list[str]], *arguments: str) -> Callable[[Host], Awaitable[list[str]]]:
    """Runs an application that consists of the classes and of the guide's properties."""

    async def command(host: Host) -> list[str]:
        directory = await build_once(host.lab.row.name, lambda output: compile_application(classes(), output))

        properties = replace(block(CONNECT, "spring.data.redis.host"), "locks.example.com", "127.0.0.1")
        properties = replace(properties, "7402", str(host.lab.redis_port))
        host.write("application.properties", host.localize(properties))
        assert host.lab.access_token is not None
        host.variables["OARLOCK_ACCESS_TOKEN"] = host.lab.access_token

        # The work outlasts the time that Spring Boot gives it after SIGTERM, which is 30 s by default.
        shutdown_timeout = "--spring.lifecycle.timeout-per-shutdown-phase=3s"
        main_class = f"{PACKAGE}.TrialApplication"
        return ["java", *JVM_OPTIONS, "-cp", f"{directory}:{LIBRARIES}", main_class, shutdown_timeout, *arguments]

    return command


SHEDLOCK_ROW = Row(
    name="java-shedlock",
    sources=(SHEDLOCK,),
    command=application(lambda: [shedlock_class(cron="* * * * * *")]),
    lock="redis/0/job-lock:default:report",
    ttl_s=30,
    pause_warning=Quote(PAGE, "keeps working beside the next holder"),
    rival=Rival.POLLS,
    polling_message="Started TrialApplication",
    on_resume=OnResume.DOES_NOT_NOTICE,
    after_sigterm=Freed.BY_EXPIRY,
    rights=tuple(re.findall(r"--permission (\S+)", block(CONNECT, "tokens create"))),
    uses_balancer=True,
    needs=("java", "javac", "$OARLOCK_JAVA_CLASSPATH"),
    only_on_request=None if LIBRARIES else "OARLOCK_JAVA_CLASSPATH does not name the Java libraries",
)

ROWS = [
    SHEDLOCK_ROW,
    dataclasses.replace(
        SHEDLOCK_ROW,
        name="java-spring-integration",
        sources=(SPRING_INTEGRATION,),
        # Both classes must work in one application. The schedule "-" turns the report off.
        command=application(
            lambda: [fenced_class(SPRING_INTEGRATION), shedlock_class(cron="-")],
            f"--trial.class={PACKAGE}.LockRegistryConfiguration$OrderImporter",
            "--trial.method=importOrders",
        ),
        lock="redis/0/shop:import",
        on_resume=OnResume.FAILS_AFTERWARDS,
    ),
    dataclasses.replace(
        SHEDLOCK_ROW,
        name="java-redisson",
        sources=(REDISSON,),
        command=application(
            lambda: [fenced_class(REDISSON)],
            f"--trial.class={PACKAGE}.RedissonConfiguration$InvoiceSender",
            "--trial.method=sendInvoices",
        ),
        lock="redis/0/invoices",
        on_resume=OnResume.FAILS_AFTERWARDS,
    ),
]
