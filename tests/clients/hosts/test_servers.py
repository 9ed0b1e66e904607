"""The client inside application servers and task queues."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from oarlock import lock_name
from oarlock.testing import DevCluster

#: The timeout of every wait, in seconds. It is generous, for slow hosts.
TIMEOUT = 120
BIN = Path(sys.executable).parent

GUNICORN = f"{BIN}/gunicorn django_site --bind fd://{{fd}} --timeout {TIMEOUT} --no-control-socket"
UWSGI = "--master --module django_site --http-socket fd://{fd} --die-on-term --need-app"
OLD_UWSGI = f"/usr/bin/uwsgi-core --plugin python3 --pythonpath {sysconfig.get_path('purelib')}"
DJANGO_SERVERS = {
    "gunicorn-sync": f"{GUNICORN} --preload",
    "gunicorn-gthread": f"{GUNICORN} --preload --threads 4",
    "gunicorn-gevent": f"{GUNICORN} --worker-class gevent",
    "gunicorn-gevent-preload": f"{GUNICORN} --config python:gunicorn_gevent",
    "uwsgi": f"{BIN}/pyuwsgi {UWSGI} --py-call-uwsgi-fork-hooks",
    "uwsgi-without-threads": f"{OLD_UWSGI} {UWSGI} --lazy-apps",
}


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def running(command: str, *descriptors: int) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command, and kills it with its workers at the end."""
    process = subprocess.Popen(command.split(), pass_fds=descriptors, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Server:
    """An HTTP server that inherits its listening socket, so requests wait until it is ready."""

    def __init__(self, command: str, stack: contextlib.ExitStack) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._port, descriptor = listener.getsockname()[1], listener.fileno()
            self.process = stack.enter_context(running(command.format(fd=descriptor), descriptor))

    def request(self, path: str, method: str = "GET") -> tuple[int, str]:
        """Returns the status and the body of the response."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT)
        with contextlib.closing(connection):
            connection.request(method, path, headers={"Accept": "text/plain"})
            response = connection.getresponse()
            return response.status, response.read().decode()


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def assert_renews(cluster: DevCluster, hold: Callable[[int], str]) -> None:
    """Checks that a worker that runs `hold_until_lost` detects a force release by a renewal."""
    client = cluster.client(timeout=TIMEOUT)
    # On a stalled host, a lock with a short TTL is lost before its renewal.
    for ttl in (3, 12, 48):
        with client.watch(f"held/{ttl}") as events, ThreadPoolExecutor() as threads:
            reason = threads.submit(hold, ttl)
            assert events.next(TIMEOUT).kind == "granted"
            client.force_release(f"held/{ttl}", reason="maintenance", all=True)
        if reason.result() != "None":
            break
    assert reason.result() == "maintenance"


@pytest.mark.parametrize("name", DJANGO_SERVERS)
def test_django_queries_and_locks_work(name: str, oarlock_cluster: DevCluster, stack: contextlib.ExitStack) -> None:
    server = Server(DJANGO_SERVERS[name], stack)
    for path in ("/query", "/write", "/query"):
        assert server.request(path) == (200, "queried")
    assert_renews(oarlock_cluster, lambda ttl: server.request(f"/hold/{ttl}")[1])
    assert oarlock_cluster.held() == {}


@pytest.mark.usefixtures("oarlock_cluster")
@pytest.mark.parametrize("option", ["", "--py-call-uwsgi-fork-hooks"])
def test_use_before_unsafe_uwsgi_fork_logs_a_warning(option: str) -> None:
    # `--import` loads the application in the master, and `--pyrun` exits instead of serving.
    Path("empty.py").touch()
    command = f"{BIN}/pyuwsgi --import django_site --pyrun empty.py {option}"
    done = subprocess.run(command.split(), capture_output=True, timeout=TIMEOUT, check=False)
    assert Path("site.db").exists(), done.stderr
    assert (b"can make a worker hang" in done.stderr) == (not option)


def test_waiting_request_does_not_block_a_gevent_worker(
    oarlock_cluster: DevCluster, stack: contextlib.ExitStack
) -> None:
    server = Server(DJANGO_SERVERS["gunicorn-gevent"], stack)
    release = oarlock_cluster.hold("site/ledger")
    with oarlock_cluster.client().watch("site/ledger") as events, ThreadPoolExecutor() as threads:
        waiting = threads.submit(server.request, "/write")
        assert events.next(TIMEOUT).kind == "queued"
        assert server.request("/query") == (200, "queried")
        release()
        assert waiting.result() == (200, "queried")


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_celery_task_renews_its_lock(pool: str, oarlock_cluster: DevCluster) -> None:
    def hold(ttl: int) -> str:
        call = f"print(hold.delay({ttl}).get({TIMEOUT}, interval=0.05), end='')"
        command = [sys.executable, "-c", f"from celery_tasks import hold; {call}"]
        return subprocess.check_output(command, text=True)

    options = f"--pool {pool} --concurrency 2 --without-mingle --without-gossip"
    with running(f"{BIN}/celery --app celery_tasks worker {options}"):
        assert_renews(oarlock_cluster, hold)


def test_example_service_hands_over_leadership_at_shutdown(
    oarlock_cluster: DevCluster, stack: contextlib.ExitStack
) -> None:
    command = f"{BIN}/uvicorn service:app --fd {{fd}}"
    events = stack.enter_context(oarlock_cluster.client().watch("report-service/leader"))
    first = Server(command, stack)
    assert events.next(TIMEOUT).kind == "granted"
    second = Server(command, stack)
    assert events.next(TIMEOUT).kind == "queued"
    assert json.loads(second.request("/leader")[1])["leader"].endswith(f":{first.process.pid}")

    assert second.request("/reports/sales//2026", "POST")[0] == 200
    oarlock_cluster.hold(lock_name("report-service/reports/", "sales//2026"), "anna")
    status, body = second.request("/reports/sales//2026", "POST")
    assert (status, json.loads(body)) == (409, {"detail": "being built by anna"})

    first.process.terminate()
    assert [events.next(TIMEOUT).kind for _ in range(2)] == ["released", "granted"]
    assert json.loads(second.request("/leader")[1])["leader"].endswith(f":{second.process.pid}")
