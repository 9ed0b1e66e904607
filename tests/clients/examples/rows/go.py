"""The README and the example service of the Go library."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

from harness import postgres
from harness.host import WORK, Host
from harness.lab import Lab, build_once, run
from harness.row import Freed, OnResume, Quote, Rival, Row, WithoutTrials
from harness.sources import ROOT, block, read, replace
from rows import _libraries

README = "clients/go/README.md"
SERVICE = "clients/go/examples/reports/main.go"
PAUSE_WARNING = Quote(README, "A paused process may not know yet that it has lost its lock.")
DEFAULT_TTL_S = 30
HOLDER_TTL_S = 20

FIRST_PLACEHOLDER = 'fmt.Println("sending invoices with fencing token", lock.Token())\n        return nil'
DRIVER = "github.com/lib/pq"
#: The library's module path, which depends on the URL of the repository.
MODULE = re.findall(r"(?m)^module (\S+)", read("clients/go/go.mod"))[0]
#: The packages that a fragment may use without importing them. Every program imports the library.
PACKAGES = (
    "context",
    "database/sql",
    "errors",
    "fmt",
    "log",
    "net/http",
    f"{MODULE}/fence",
    "os",
    "os/signal",
    "syscall",
    "time",
)

#: What a fragment assumes: a client, a context, the reader's work, and a caller that reports the error.
SURROUNDINGS = """
var migrate, deploy, serve = work, work, work

func main() {
    client, err := oarlock.New(oarlock.Options{})
    if err == nil {
        err = example(context.Background(), client)
    }
    if err != nil {
        log.Fatal(err)
    }
}
"""

#: The handler that the example of an HTTP service wraps.
LEDGER = """
var ledger = http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
    appendLine("ledger", request.Header.Get("Oarlock-Token"))
})
"""


def _program(fragment: str, declarations: str = "") -> str:
    """Makes a program from statements of the README."""
    example = f"func example(ctx context.Context, client *oarlock.Client) error {{\n{fragment}\nreturn nil\n}}\n"
    code = declarations + SURROUNDINGS + example
    used = [package for package in PACKAGES if re.search(rf"\b{package.split('/')[-1]}\.[A-Z]", code)]
    return "package main\n" + "".join(f'import "{package}"\n' for package in [MODULE, *used]) + code


async def build(name: str, program: str) -> str:
    """Compiles a program together with the work, once for all trials, and returns the path of its binary."""

    async def compile_in(directory: Path) -> None:
        modules = {MODULE: ROOT / "clients/go"}
        if DRIVER in program:
            modules[DRIVER] = await _libraries.debian_files("golang-github-lib-pq-dev") / "gocode/src" / DRIVER
        requirements = [f"require {module} v0.0.0\nreplace {module} => {path}\n" for module, path in modules.items()]
        (directory / "go.mod").write_text("module example\ngo 1.26\n" + "".join(requirements))
        (directory / "main.go").write_text(program)
        shutil.copy(WORK / "work.go", directory)
        variables = os.environ | {"GOFLAGS": "", "GOPROXY": "off", "GOTOOLCHAIN": "local", "GOWORK": "off"}
        await run("go", "build", "-ldflags=-s", "-o", "example", cwd=directory, env=variables)

    return str(await build_once(f"go-{name}", compile_in) / "example")


def _fragment(
    heading: str, containing: str = "", replacements: dict[str, str] | None = None
) -> Callable[[Host], Awaitable[list[str]]]:
    """Runs a code block of the README that is not a complete program."""

    async def command(host: Host) -> list[str]:
        code = block(f"{README}#{heading}", containing)
        for placeholder, replacement in (replacements or {}).items():
            code = replace(code, placeholder, replacement)
        # A pipeline sets a holder name that is unique to its run.
        if heading == "Named holders":
            host.variables["OARLOCK_AS"] = f"run {host.number}"
        return [await build(host.lab.row.name, _program(code))]

    return command


async def _build_first_example(name: str, work: str) -> str:
    """Builds the first example. Its work cannot be canceled, because the example passes it no context."""
    code = replace(block(f"{README}#The first lock", "package main"), FIRST_PLACEHOLDER, f"return {work}")
    # Only the placeholder used this package.
    return await build(name, replace(code, '"fmt"', ""))


async def _first_command(_host: Host) -> list[str]:
    return [await _build_first_example("first", "work(context.Background(), lock.Token())")]


async def _sql_command(host: Host) -> list[str]:
    # In each step, further replicas start and install the fence.
    work = """workWith(context.Background(), lock.Token(), func(token uint64) error {
        if err := concurrently(3, func() error { return fence.PostgreSQL.Install(ctx, db) }); err != nil {
            return err
        }
        return postEntries(token, func(amount int64) error { return postEntry(db, lock, amount) })
    })"""
    code = replace(block(f"{README}#SQL databases"), "postEntry(db, lock, 100)", work)
    program = _program("return updateLedger(ctx, client)", f'import _ "{DRIVER}"\n{code}')
    _libraries.connect_to_database(host)
    return [await build("sql", program)]


async def _start_http_ledger(lab: Lab) -> None:
    listen = "return http.ListenAndServe(os.Args[1], nil)"
    code = replace(block(f"{README}#HTTP services"), "/var/lib/ledger/", "")
    server = await build("ledger", _program(code + listen, LEDGER))
    port = lab.reserve_port()
    await lab.serve(server, f"127.0.0.1:{port}", port=port, cwd=lab.directory)
    lab.values["ledger_url"] = f"http://127.0.0.1:{port}/ledger"


async def _http_writer_command(host: Host) -> list[str]:
    """The first example is the client of the fenced service."""
    host.variables["TRIAL_LEDGER"] = host.lab.values["ledger_url"]
    return [await _build_first_example("writer", "workWith(context.Background(), lock.Token(), putLedger)")]


async def _service_command(host: Host) -> list[str]:
    placeholder = "\tselect {\n\tcase <-time.After(3 * time.Second):\n\t\treturn nil\n"
    placeholder += "\tcase <-ctx.Done():\n\t\treturn ctx.Err()\n\t}\n"
    service = await build("service", replace(read(SERVICE), placeholder, "return work(ctx, token)\n"))
    address = f"127.0.0.1:{host.port(8080)}"
    return _libraries.service_with_client(f"http://{address}/?report=sales", service, "-listen", address)


ROWS = [
    Row(
        name="go-first",
        sources=(f"{README}#The first lock",),
        command=_first_command,
        lock="go/invoices",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        on_resume=OnResume.FAILS_AFTERWARDS,
        after_sigterm=Freed.BY_EXPIRY,
        needs=("go",),
    ),
    Row(
        name="go-lock",
        sources=(f"{README}#The first lock",),
        command=_fragment("The first lock", "client.Lock("),
        lock="go/schema",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        needs=("go",),
    ),
    Row(
        name="go-locks",
        sources=(f"{README}#Options",),
        command=_fragment("Options"),
        lock="go/orders",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        needs=("go",),
    ),
    Row(
        name="go-election",
        sources=(f"{README}#Leader election",),
        command=_fragment("Leader election", "Campaign"),
        lock="go/leader",
        ttl_s=15,
        pause_warning=PAUSE_WARNING,
        is_service=True,
        needs=("go",),
    ),
    Row(
        name="go-sql",
        sources=(f"{README}#SQL databases",),
        command=_sql_command,
        lock="go/ledger",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        set_up=_libraries.start_database,
        check_resource=_libraries.check_database,
        needs=("go", "apt-get", *postgres.NEEDS),
    ),
    Row(
        name="go-http",
        sources=(f"{README}#HTTP services",),
        command=_http_writer_command,
        lock="go/invoices",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        set_up=_start_http_ledger,
        check_resource=_libraries.check_http_ledger,
        needs=("go",),
    ),
    Row(
        name="go-once",
        sources=(f"{README}#Once per tick",),
        command=_fragment(
            "Once per tick",
            replacements={
                'fmt.Println("cleaning up with fencing token", lock.Token())\n    return nil': (
                    "return work(context.Background(), lock.Token())"
                )
            },
        ),
        lock="go/cleanup",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        rival=Rival.SKIPS_TICK,
        skip_message="another host runs this tick",
        on_resume=OnResume.FAILS_AFTERWARDS,
        after_sigterm=Freed.BY_EXPIRY,
        needs=("go",),
    ),
    Row(
        name="go-deployment",
        sources=(f"{README}#Deployments",),
        command=_fragment("Deployments"),
        lock="go/web",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        needs=("go",),
    ),
    Row(
        name="go-holder",
        sources=(f"{README}#Named holders",),
        command=_fragment("Named holders", replacements={"15*time.Minute": f"{HOLDER_TTL_S}*time.Second"}),
        lock="go/site",
        ttl_s=DEFAULT_TTL_S + HOLDER_TTL_S,
        pause_warning=PAUSE_WARNING,
        after_sigterm=Freed.BY_EXPIRY,
        needs=("go",),
    ),
    Row(
        name="go-service",
        sources=(SERVICE,),
        command=_service_command,
        lock="reports/sales",
        ttl_s=DEFAULT_TTL_S,
        pause_warning=PAUSE_WARNING,
        is_service=True,
        rival=Rival.POLLS,
        finishes_after_sigterm=True,
        check_resource=_libraries.check_responses,
        needs=("go", "curl"),
    ),
]

WITHOUT_TRIALS = [
    WithoutTrials(f"{README}#Testing", "unit tests, which start their own cluster"),
    WithoutTrials("clients/go/examples/reports/main_test.go", "the unit tests of the example service"),
]
